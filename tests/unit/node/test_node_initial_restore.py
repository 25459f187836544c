"""A cluster with --await-restore lets clients in only after `restore --initial`, and is restored only once."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftstorage.client import ClientDisconnected, NoSuchDatabase
from raftstorage.client.cluster.calls.admin import subscribe
from raftstorage.ops.commands.restore import begin_initial_restore
from raftstorage.proto import storage_pb2 as pb

from tests.support.in_process import start_nodes
from tests.support.ledger import run
from tests.unit.node.databases import Hosting, read, write

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("initial")
    with start_nodes(directory, 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["shop"])
        write(hosting.database("shop"), state="saved")
        run("backup", directory / "backup", "--cluster", nodes.addresses, "--all")
    return directory / "backup"


def test_clients_wait_for_the_restore_which_runs_once(backup: Path, tmp_path: Path) -> None:
    with start_nodes(tmp_path, 1, await_restore=True) as nodes, Hosting(nodes) as hosting:

        def list_admitted() -> list[str]:
            names = ("application", "backup", "restore")
            return [name for name in names if hosting.handshake(name=name, database="1").HasField("welcome")]

        def restart() -> None:
            nodes.stop(1)
            nodes.start(1)

        restore = ("restore", backup, "--initial", "--cluster", nodes.addresses)
        assert list_admitted() == []
        for name in ("", "shop"):  # the restore has not created `shop` yet
            with pytest.raises(ClientDisconnected, match="until it has been restored"):
                hosting.storage(name, wait_timeout=1)
        assert "until it has been restored" in run("status", f"{nodes.addresses}/shop", status=1)

        # An attempt that restores everything, but ends before it has recorded that.
        assert begin_initial_restore(hosting.catalog)
        run("restore", backup, "--all", "--cluster", nodes.addresses)
        restart()
        assert list_admitted() == ["restore"]
        report = run("status", nodes.addresses, status=1)
        assert report.startswith("unavailable") and "until it has been restored" in report
        assert "no backup" not in report

        assert "database shop" in run(*restore)
        assert list_admitted() == ["application", "backup", "restore"]
        assert run("status", nodes.addresses).startswith("healthy")
        with pytest.raises(NoSuchDatabase):
            hosting.storage("unknown")
        shop = hosting.database("shop")
        assert read(shop) == {"state": "saved"}
        write(shop, state="changed")
        restart()
        assert "already been restored" in run(*restore)
        assert hosting.catalog.advance_initial_restore(pb.RESTORE_STARTED).initial_restore == pb.RESTORE_COMPLETE
        assert read(shop) == {"state": "changed"}


def test_a_restore_needs_the_option(backup: Path, tmp_path: Path) -> None:
    with start_nodes(tmp_path, 1) as nodes:
        assert "do not have --await-restore" in run(
            "restore", backup, "--initial", "--cluster", nodes.addresses, status=1
        )


FAILING = "raftstorage_node_job_failing"
FIRST, LATER, OWN = "s3://old/site at 10:41", "s3://old/site at 10:42", "s3://own/site"


@pytest.mark.parametrize(
    ("recorded", "is_refused_by_source"),
    [
        pytest.param(None, {"": True, FIRST: True}, id="never restored"),
        pytest.param(FIRST, {"": False, FIRST: False, LATER: True, OWN: True}, id="restored"),
        pytest.param(f"{FIRST} ", {FIRST: False}, id="restored with a trailing space, which nodes remove"),
        pytest.param("", {FIRST: False, "/backup": False, f"{OWN}-2": False, OWN: True}, id="restored by 0.5.0"),
    ],
)
def test_a_refused_restore_is_reported_and_holds_back_only_new_backups(
    backup: Path, tmp_path: Path, recorded: str | None, is_refused_by_source: dict[str, bool]
) -> None:
    with start_nodes(tmp_path, 1, await_restore=recorded is not None) as nodes:
        restore = ("restore", backup, "--initial", "--cluster", nodes.addresses)
        recurring = ("--cluster", nodes.addresses, "--expect-every=1h")
        if recorded is not None:
            run(*restore, f"--source={recorded}")
        with Hosting(nodes) as hosting:
            write(hosting.database(), state="own")
            cluster = hosting.storage().cluster
            for location in (OWN, "/backup"):
                subscribe(cluster, f"{location} 0123abcd", cluster.read_point())
        run("backup", tmp_path / "existing", *recurring, "--all")

        for number, (source, is_refused) in enumerate(is_refused_by_source.items()):
            nodes.stop(1)
            nodes.start(1, await_restore=True, restore_source=source)
            nodes.wait_for_leader()
            result = run(*restore, f"--source={source}", status=is_refused)
            assert ("was refused" if is_refused else "already been restored") in result
            report = run("status", nodes.addresses)
            assert report.startswith("degraded" if is_refused else "healthy"), (source, report)
            assert ("the restore was refused" in report) == is_refused
            assert nodes.nodes[1].metrics.registry.get_sample_value(FAILING, {"task": "restore"}) == is_refused
            with Hosting(nodes) as hosting:
                assert read(hosting.database())["state"] == "own"
                write(hosting.database(), number=number)
            run("backup", tmp_path / "existing", *recurring, "--all")
            for kind, options in (("one", ("--cluster", f"{nodes.addresses}/1")), ("all", ("--all",))):
                new = tmp_path / f"{kind}-{number}"
                run("backup", new, *recurring, *options, status=is_refused)
                assert any(each.is_file() for each in new.rglob("*")) != is_refused
        run("backup", tmp_path / "by-hand", "--cluster", nodes.addresses, "--all")


@pytest.mark.parametrize("has_data", [False, True])
def test_the_charts_restore_creates_empty_databases(tmp_path: Path, has_data: bool) -> None:
    with start_nodes(tmp_path / "old", 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["empty", "shop"])
        if has_data:
            write(hosting.database("shop"), state="saved")
        run("backup", tmp_path / "backup", "--cluster", nodes.addresses, "--all")
    with start_nodes(tmp_path / "new", 1, await_restore=True) as nodes, Hosting(nodes) as hosting:
        options = [] if has_data else ["--allow-empty"]
        run("restore", tmp_path / "backup", "--initial", "--cluster", nodes.addresses, *options)
        assert read(hosting.database("empty")) == {}
        assert read(hosting.database("shop")) == ({"state": "saved"} if has_data else {})
