"""The manual's commands for a three-machine cluster and for point-in-time restores work as documented."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from prometheus_client.parser import text_string_to_metric_families
from ZODB.blob import Blob

from tests.campaigns.systemd import failover, procedures, replica
from tests.campaigns.systemd.local import SFTP_SERVER, LocalMachines, ZodbSite
from tests.campaigns.systemd.machines import ALL_NODES, REPLICA
from tests.campaigns.systemd.manual import HOSTING, MOVING, OPERATIONS, PRODUCTION
from tests.support.commands import install_forking_command
from tests.support.manual import read_blocks, read_page

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster


@pytest.fixture(autouse=True)
def _fork_commands(disk_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", install_forking_command(disk_directory / "bin"))


def sh(commands: str, directory: Path) -> str:
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", commands],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[LocalMachines]:
    """Machines with mocks of ssh and systemd. `tests.campaigns.systemd` runs the procedures on real ones."""
    if not SFTP_SERVER.exists():
        pytest.skip("OpenSSH's sftp-server is not installed")
    with LocalMachines(tmp_path) as machines:
        yield machines


def rehearse_with_mounted_databases(machines: LocalMachines) -> None:
    recipe = read_page(MOVING, "Sites with mounted databases")
    (issue,) = re.findall(r"`(raftstorage certs issue .*)`", recipe)
    names = set(re.findall(r"`(\w+-rehearsal)`", recipe))
    assert len(names) == 2
    ZODB.DB(str(machines.directory / "old.fs")).close()
    machines.run_as_admin(f"{issue}; raftstorage database create {' '.join(names)} --cluster $nodes")
    for name in names:
        machines.run_as_admin(f"raftstorage import old.fs --cluster $nodes/{name} --tls certs/site")


def move_in_beside_a_backup(machines: LocalMachines) -> None:
    site = ZodbSite(machines)
    site.upload()
    procedures.create_database(site)
    procedures.rehearse_move(site)
    procedures.move_in(site)
    machines.run_as_admin("wait_until_healthy")


def back_up_one_customer(machines: LocalMachines) -> None:
    """Run the crontab's commands, in a shell without the operator's certificate and the cluster's key."""
    (keys,) = read_blocks(HOSTING, "Back up one customer")
    (crontab,) = read_blocks(HOSTING, "Back up one customer", "")
    machines.run_as_admin(f"{keys}mkdir shop-tls && cp certs/shop-backup/* shop-tls")
    crontab = crontab.replace("/mnt/backups", str(machines.directory))
    (arguments,) = re.findall(r"(?m)^shop=(.*)", crontab)
    backup, test_restore = re.findall(r"(?m)^\d.*?(raftstorage .*)", crontab)
    machines.run(f"shop='{arguments}'\n{backup}\n{backup}\n{test_restore}")
    machines.run_as_admin("wait_until_healthy")

    def read_gauge(name: str) -> set[float]:
        families = text_string_to_metric_families(machines.fetch_metrics(1))
        samples = [sample for family in families if family.name == name for sample in family.samples]
        # A subscriber's name has only the end of a long path.
        return {each.value for each in samples if f"{machines.directory.name}/shop " in each.labels["copy"]}

    machines.wait_for(lambda: read_gauge("raftstorage_copy_restored") == {1}, "the report of the test restore")
    assert read_gauge("raftstorage_copy_overdue") == read_gauge("raftstorage_copy_incomplete") == {0}
    machines.run("raftstorage restore shop --key-file shop.key --dir customer")
    assert machines.run("raftstorage shell embedded:customer -c 'print(list(root))'") == "['Application']"
    list_cluster_backup = "raftstorage backup list /mnt/raftstorage/site --key-file"
    machines.run(f"{list_cluster_backup} backup.key")
    status, output = machines.call(f"{list_cluster_backup} shop.key")
    assert status and "key" in output, output


@pytest.mark.timeout(300)
def test_the_production_page_leads_to_a_restored_commit(machines: LocalMachines, tmp_path: Path) -> None:
    procedures.deploy(machines, with_upkeep=True)
    machines.run_as_admin(*read_blocks(PRODUCTION, "Connect the application"))
    machines.save("example.py", *read_blocks(PRODUCTION, "Connect the application", "python"))
    machines.run("python example.py")
    (rehearsal,) = read_blocks(PRODUCTION, "Rehearse a restore")
    attempt = f"rm -rf restored; ({rehearsal}) || true"
    machines.wait_for(lambda: "['greeting']" in machines.run_as_admin(attempt), "the commit in a restored backup")

    move_in_beside_a_backup(machines)
    back_up_one_customer(machines)
    rehearse_with_mounted_databases(machines)

    pid, variable = (tmp_path / "node-1/pid").read_text(), "RAFTSTORAGE_BACKUP_AWS_ENDPOINT_URL"
    procedures.set_option(machines, "backup", '"s3://backups/site"')
    machines.save("store.env", f"{variable}=127.0.0.1:1\nAWS_ACCESS_KEY_ID=dummy\nAWS_SECRET_ACCESS_KEY=dummy\n")
    assert variable in machines.run_as_admin("copy_files 1; start_node 1 || true")
    assert (tmp_path / "node-1/pid").read_text() == pid, "an endpoint without a scheme has restarted the node"


def renew_certificates(machines: LocalMachines) -> None:
    def read_certificates(directory: str) -> list[str]:
        return [(machines.directory / directory.format(number) / "tls.crt").read_text() for number in ALL_NODES]

    old = read_certificates("certs/node-{}")
    (renewal,) = read_blocks(OPERATIONS, "Renew the certificates")
    report = machines.run_as_admin(renewal.replace("certs issue --all", "certs issue node-2 --role writer"))
    assert "node-2 does not present" in report and "cannot load the new certificate" in report, report
    machines.run_as_admin("raftstorage certs issue node-2 --role peer")
    assert "does not present" not in machines.run_as_admin(renewal)
    installed = read_certificates("node-{}/etc/raftstorage/tls")
    assert installed == read_certificates("certs/node-{}") and set(installed).isdisjoint(old)


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_a_site_in_a_named_database_survives_all_procedures(machines: LocalMachines) -> None:
    site = ZodbSite(machines)
    site.upload()
    procedures.deploy(machines, with_upkeep=False)
    procedures.create_database(site)
    procedures.rehearse_move(site)
    procedures.move_in(site)
    replica.add_replica(site)
    procedures.turn_on_upkeep(site)
    renew_certificates(machines)
    _, restart = read_blocks(OPERATIONS, "Upgrade")  # the mock machines have no installation to upgrade
    machines.run_as_admin(restart.replace("start_node 1", f"start_node {REPLICA}"))
    replica.count_reads(site)
    failover.rehearse_failover(site)
    procedures.replace_machine(site)
    procedures.recover(site)
    procedures.restore(site)
    replica.count_reads(site)
    replica.remove_replica(site)
    procedures.pack(site)


def test_restore_to_a_point_in_time(
    start_cluster: Callable[..., LocalCluster], open_storage: Callable[..., Any], tmp_path: Path
) -> None:
    address = start_cluster(1).addresses
    db = ZODB.DB(open_storage(address, blob_dir=tmp_path / "cache", consistency="linearizable"))

    def change(blob: bytes, **values: Any) -> datetime:
        """Commit the values, and return the time after the commit."""
        with db.transaction("POST /reprice") as connection:
            connection.root().update(values, blob=Blob(blob))
        return datetime.now(UTC)

    def state() -> tuple[Any, ...]:
        with db.transaction() as connection:
            root = connection.root()
            with root["blob"].open() as blob:
                return dict(root["reports"]["2026"]), root["other"], blob.read()

    def localize(text: str, when: datetime) -> str:
        """Substitute this cluster's address and the time `when` into the manual's commands."""
        text = text.replace("node-1:7441,node-2:7441", address)
        text = text.replace("s3://bucket/site", str(tmp_path / "backup"))
        return text.replace("2026-12-22T10:41", when.isoformat().removesuffix("+00:00"))

    def reports(**values: int) -> PersistentMapping:
        return PersistentMapping({"2026": PersistentMapping(values)})

    _repair, copy, read_backup = read_blocks("operations/restore.md", language="python")
    without_plone = [block for block in read_blocks("operations/restore.md") if not block.startswith("zconsole")]
    in_place, whole_database, everything, find, folder, out_of_backup, *_ = without_plone
    good = change(b"one", reports=reports(a=1), other=1)
    change(b"two", reports=reports(), other=2)
    assert "['other'] 1 → 2" in sh(localize(find, good), tmp_path)
    sh(localize(folder, good), tmp_path)
    assert state() == ({"a": 1}, 2, b"two")
    (tmp_path / "beside.py").write_text(localize(copy, good))
    sh("python beside.py", tmp_path)
    with db.transaction() as connection:
        assert dict(connection.root()["reports, old"]["2026"]) == {"a": 1}
    sh(localize(everything, good), tmp_path)
    assert state() == ({"a": 1}, 1, b"one")
    sh(f"raftstorage backup backup --cluster {address}", tmp_path)
    change(b"three", reports=reports(), other=3)
    sh(f"raftstorage pack --days 0 --cluster {address}", tmp_path)
    sh(localize(out_of_backup, good), tmp_path)
    assert state() == ({"a": 1}, 3, b"three")
    (tmp_path / "read_backup.py").write_text(localize(read_backup, good))
    assert "{'a': 1}" in sh("python read_backup.py", tmp_path)
    sh(localize(whole_database, good), tmp_path)
    assert sh("""raftstorage shell embedded:restored --command='print(root["other"])'""", tmp_path) == "1\n"
    in_place = in_place.replace("node-1:7441/shop", address).replace("s3://bucket/all", "backup")
    sh(f"echo yes | {localize(in_place, good)}", tmp_path)
    assert state() == ({"a": 1}, 1, b"one")
