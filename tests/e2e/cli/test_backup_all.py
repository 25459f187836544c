"""`backup --all`, the other `backup` commands on its result, and `restore` with --all, --storage and --cluster."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from itertools import takewhile
from pathlib import Path

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import Unavailable
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.backups import cluster_restore, restore, set_job
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.restore import restore_transactions
from raftstorage.ops.backups.restore_targets import select_all
from raftstorage.ops.local import LocalCluster, NodeProcess, free_ports
from raftstorage.ops.sites.pairing import SiteCatalog
from raftstorage.proto.tids import format_tid_time

from tests.support.command_helpers import read_until
from tests.support.commands import COMMAND, ForkedProcess
from tests.support.ledger import open_ledgers, read_entries, run, run_json


@pytest.fixture
def addresses(start_cluster: Callable[..., LocalCluster]) -> str:
    """A node with an empty default database, and with the transfer "first" in `shop` and `blog`."""
    nodes = start_cluster(1).addresses
    Catalog(nodes).create(["shop", "blog"])
    with open_ledgers(nodes, "shop", "blog") as ledgers:
        ledgers.transfer("first", "shop", "blog")
    return nodes


def transfer(nodes: str, entry: str, *names: str) -> bytes:
    with open_ledgers(nodes, *names) as ledgers:
        return ledgers.transfer(entry, *names)


def read_all(nodes: str) -> dict[str, tuple[str, ...]]:
    return {each.name: read_entries(f"{nodes}/{each.name}") for each in Catalog(nodes).list().databases}


def test_a_test_restore_with_all_fails_for_a_copy_without_cuts(addresses: str, tmp_path: Path) -> None:
    run("backup", location := tmp_path / "backup", "--cluster", addresses, "--all")
    for cut in location.glob("CUT-*"):
        cut.unlink()
    assert "no point in time" in run("restore", location, "--all", "--dir", tmp_path / "all", status=1)
    assert "no point in time" in run("backup", "try", location, "--all", status=1)
    assert "with --storage" in run("backup", "try", location)


def test_a_single_backup_is_continued_with_all_and_restored_into_a_directory(
    addresses: str, tmp_path: Path
) -> None:
    location = tmp_path / "backup"
    transfer(addresses, "second", "1", "shop")
    run("backup", location, "--cluster", f"{addresses}/1")
    run("database", "rename", "1", "main", "--cluster", addresses)
    tid = transfer(addresses, "third", "main", "blog")
    transfer(addresses, "fourth", "shop", "blog")
    assert run_json("backup", location, "--cluster", addresses, "--all")["databases"]["main"]["transactions"] == 1
    assert "Add --all" in run("backup", location, "--cluster", f"{addresses}/1", "--keep", "0d")
    assert "consistent up to" in run("backup", "verify", location)
    run("backup", "try", location, "--cluster", addresses, "--all")
    assert all(each.subscribers[0].tested_at for each in Catalog(addresses).list().databases)

    run("restore", location, "--all", "--at", format_tid_time(tid), "--dir", tmp_path / "all")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    node = ForkedProcess(
        "raftstorage.node", ["--dir", str(tmp_path / "all"), "--listen", address], tmp_path / "log"
    )
    try:
        assert NodeProcess(node).wait_ready(60), (tmp_path / "log").read_text()
        expected = {"main": ("second", "third"), "shop": ("first", "second"), "blog": ("first", "third")}
        assert read_all(address) == expected
        assert transfer(address, "new", "shop", "blog") > tid
    finally:
        node.kill()
        node.wait()
    run("restore", location, "--storage", "blog", "--dir", tmp_path / "blog")
    assert read_entries(f"embedded:{tmp_path / 'blog'}") == ("first", "third", "fourth")
    assert "--storage" in run("restore", location, "--dir", tmp_path / "default", status=1)
    run("restore", location, "--storage", "1", "--dir", tmp_path / "default")
    assert "It has: main, blog, shop" in run(
        "restore", location, "--storage", "x", "--dir", tmp_path / "x", status=2
    )


def test_a_restore_into_a_cluster_resumes_and_never_overwrites(
    addresses: str, start_cluster: Callable[..., LocalCluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = start_cluster(1).addresses
    with open_ledgers(addresses, "shop", "blog") as ledgers:
        ledgers.transfer("own", "shop")
        middle = ledgers.transfer("second", "shop", "blog")
        ledgers.transfer("third", "shop", "blog")
    run("backup", tmp_path, "--cluster", addresses, "--all")

    def interrupt(archive, point, *rest, **options):
        restore_transactions(archive, min(point, middle), *rest, **options)
        if archive.manifest.name == "blog":
            raise Unavailable("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(cluster_restore, "restore_transactions", interrupt)
        run("restore", tmp_path, "--all", "--cluster", target, status=1)
    # The last transaction of `blog` is also in the backup of `shop`, with the same tid.
    assert "other data" in run("restore", tmp_path, "--storage", "shop", "--cluster", f"{target}/blog", status=1)
    run("restore", tmp_path, "--all", "--cluster", target)
    assert read_all(target) == read_all(addresses)
    transfer(target, "later", "shop")
    assert "other data" in run("restore", tmp_path, "--all", "--cluster", target, status=1)

    run("backup", tmp_path / "one", "--cluster", f"{addresses}/shop")
    run("restore", tmp_path / "one", "--cluster", target)
    assert read_entries(target) == read_entries(f"{addresses}/shop")
    assert "another database" in run("backup", tmp_path, "--cluster", target, "--all", status=1)


def test_an_interrupted_restore_is_not_resumed_to_a_time_whose_records_it_skipped(
    addresses: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_ledgers(addresses, "shop") as ledgers:
        with ledgers.databases["shop"].transaction() as connection:
            connection.root()["busy"] = PersistentMapping()
        middle = ledgers.transfer("second", "shop")
        for _ in range(10):
            with ledgers.databases["shop"].transaction() as connection:
                connection.root()["busy"]["value"] = os.urandom(20_000)
        run("backup", tmp_path, "--cluster", addresses, "--all")
        ledgers.databases["shop"].pack()  # the next run adds a shortcut segment without the replaced revisions
        with ledgers.databases["shop"].transaction() as connection:
            connection.root()["busy"].clear()
    run("backup", tmp_path, "--cluster", addresses, "--all")

    iterator = restore._Source.iterator

    def stop_in_the_middle(source):
        yield from takewhile(lambda each: each.tid <= middle, iterator(source))
        raise Unavailable("interrupted")

    args = "restore", tmp_path, "--storage", "shop", "--cluster", addresses
    with monkeypatch.context() as patch:
        patch.setattr(restore._Source, "iterator", stop_in_the_middle)
        run(*args, status=1)
    assert "missing earlier records" in run(*args, "--at", middle.hex(), status=1)
    run(*args)
    assert read_entries(addresses) == ("first", "second")


def test_databases_are_created_renamed_and_dropped_during_a_continuous_backup(
    addresses: str, tmp_path: Path
) -> None:
    catalog, location = Catalog(addresses), tmp_path / "backup"
    with set_job.BackupSetJob(BackupSet(open_store(str(location))), addresses, 30.0, stays_connected=True) as job:
        job.run()
        tid = transfer(addresses, "second", "shop", "blog")
        assert job.run().saved.keys() == {"shop", "blog"}, "an idle database must be skipped"
        catalog.rename("shop", "store")
        catalog.drop("blog", force=True)
        catalog.create("blog")
        transfer(addresses, "third", "store", "blog")
        result = job.run()
        assert not result.errors
        assert result.saved["store"].transactions == 1
        assert "blog was dropped" in result.warnings[0]

        location.rename(tmp_path / "unmounted")
        catalog.create("late")
        with pytest.raises(Unavailable):
            job.run()
    assert "--require-existing" in run(
        "backup", location, "--cluster", addresses, "--all", "--require-existing", status=1
    )
    assert not location.exists()
    (tmp_path / "unmounted").rename(location)

    run("backup", location, "--cluster", addresses, "--all", "--require-existing", "--keep", "0d")
    run("backup", "prune", location, "--keep", "0d")
    listed = run_json("backup", "list", location)
    assert listed["databases"].keys() == {"1", "blog", "late", "store"}
    ((dropped_id, dropped),) = listed["dropped"].items()
    assert dropped["moments"][0]["all"], "a dropped database must not be pruned"
    run("restore", location, "--storage", dropped_id, "--dir", tmp_path / "old")
    assert read_entries(f"embedded:{tmp_path / 'old'}") == ("first", "second")
    refusal = run("restore", location, "--all", "--at", tid.hex(), "--dir", tmp_path / "all", status=2)
    assert listed["moments"][-1]["from"] in refusal

    shutil.rmtree(dropped["location"])
    run("backup", "verify", location)
    shutil.rmtree(listed["databases"]["store"]["location"])
    assert "store is missing" in run("backup", "verify", location, status=1)


def test_follow_saves_a_new_database(addresses: str, tmp_path: Path) -> None:
    args = ["backup", str(tmp_path / "backup"), "--cluster", addresses, "--all", "--follow", "--every", "0.1"]
    process = ForkedProcess(COMMAND, args, tmp_path / "errors")
    try:
        read_until(process.stdout, "restored together")
        Catalog(addresses).create("wiki")
        transfer(addresses, "second", "shop", "wiki")
        read_until(process.stdout, "database wiki")
        process.terminate()
        assert (process.wait(60), (tmp_path / "errors").read_text()) == (143, "")
    finally:
        process.kill()
    assert "wiki" in BackupSet(open_store(str(tmp_path / "backup"))).require_latest_cut().names.values()


def test_a_failed_database_leaves_the_previous_cut_and_a_prune_keeps_that_cut(
    addresses: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run("backup", tmp_path, "--cluster", addresses, "--all")
    backups = BackupSet(open_store(str(tmp_path)))
    before = [each.point for each in backups.resolve(None)]
    Catalog(addresses).create("wiki")
    transfer(addresses, "second", "shop", "blog", "wiki")
    segments = Path(backups.find("blog").store.name) / "segments"
    segments.rename(tmp_path / "aside")
    segments.touch()
    assert "database blog failed" in run("backup", tmp_path, "--cluster", addresses, "--all", status=1)
    segments.unlink()
    (tmp_path / "aside").rename(segments)
    run("backup", "prune", tmp_path, "--keep", "0d")
    shop = backups.find("shop").store.name
    assert "Prune " in run("backup", "prune", f"{shop}/", "--keep", "0d", status=2)
    assert "--keep is not applied" in run("backup", shop, "--cluster", f"{addresses}/shop", "--keep", "0d")
    backups = BackupSet(open_store(str(tmp_path)))
    assert backups.find("shop").manifest.last > backups.find("blog").manifest.last
    assert [each.point for each in backups.resolve(None)] == before
    select_all(str(tmp_path), format_tid_time(max(before)))
    assert not capsys.readouterr().err
    select_all(str(tmp_path), "")
    left_out = re.findall(r"leaves out (\w+) transactions .*of the database (\w+)", capsys.readouterr().err)
    assert left_out == [("the", "shop"), ("all", "wiki")]
    as_source = SiteCatalog(f"backup:{tmp_path}", nullcontext, 30.0)
    assert [each.name for each in as_source.list_databases()] == ["1", "blog", "shop", "wiki"]

    latest = min(tmp_path.glob("CUT-*"))
    latest.write_bytes(latest.read_bytes().replace(b"shop", b"shoq"))
    assert "corrupt" in run("restore", tmp_path, "--all", "--dir", tmp_path / "all", status=1)
    assert latest.name in run("backup", tmp_path, "--cluster", addresses, "--all", status=1)
    assert latest.name in run("backup", "verify", tmp_path, status=1)
    latest.unlink()
    run("backup", "verify", tmp_path)


@pytest.mark.parametrize(
    "args",
    [
        "backup ./b --cluster NODE/shop --all",
        "backup ./b --cluster embedded:./d --all",
        "restore ./b",
        "restore ./b --dir ./d --cluster NODE",
        "restore ./b --dir ./d --all --storage shop",
        "restore ./b --cluster NODE/shop --all",
        "follow NODE/shop --cluster NODE --all",
        "promote --cluster NODE/shop --all",
    ],
)
def test_contradictory_options_are_refused(
    args: str, nobody: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert "--" in run(*args.replace("NODE", nobody).split(), status=2)
    assert not list(tmp_path.iterdir())
