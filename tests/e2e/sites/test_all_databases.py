"""`follow --all` and `promote --all`, and the move of one database to another cluster, with writers running."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import ZODB
from raftstorage.client import ClientDisconnected, ClientStorage
from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.connect.storages import ClusterConnections
from raftstorage.ops.local import LocalCluster, free_ports
from raftstorage.ops.sites.promote import Switchover
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.proto.tids import parse_point_in_time
from transaction.interfaces import TransientError

from tests.e2e.sites.helpers import BackgroundWorker
from tests.support.commands import COMMAND, ForkedProcess
from tests.support.ledger import Ledgers, open_ledgers, read_entries, run, run_json


@pytest.fixture
def primary(start_cluster: Callable[..., LocalCluster]) -> LocalCluster:
    """A node with an empty default database, and with the transfer "first" in `shop` and `blog`."""
    cluster = start_cluster(1)
    Catalog(cluster.addresses).create(["shop", "blog"])
    with open_ledgers(cluster.addresses, "shop", "blog") as ledgers:
        ledgers.transfer("first", "shop", "blog")
    return cluster


@pytest.fixture
def south(start_cluster: Callable[..., LocalCluster]) -> str:
    return start_cluster(1).addresses


@contextmanager
def following(errors: Path, *args: str) -> Iterator[None]:
    process = ForkedProcess(COMMAND, ["follow", *args], errors)
    try:
        yield
    finally:
        process.kill()
        process.wait()
    assert "Traceback" not in errors.read_text()


def last_tids(nodes: str) -> dict[str, bytes]:
    return {each.name: each.last_tid for each in Catalog(nodes).list().databases}


def is_replicated(north: str, south: str) -> bool:
    complete = {each.name: each.last_tid for each in Catalog(south).list().databases if each.followed.caught_up_at}
    return last_tids(north).items() <= complete.items()


class Writer(BackgroundWorker):
    """Transfers between all databases of `ledgers`, and retries only what is safe to retry."""

    def __init__(self, ledgers: Ledgers) -> None:
        super().__init__()
        self.acknowledged: list[int] = []
        self._ledgers = ledgers

    def _work(self) -> None:
        for entry in itertools.count():
            if self._enough.wait(0.01):
                return
            try:
                self._ledgers.transfer(entry, *self._ledgers.databases)
            except TransientError:
                continue
            self.acknowledged.append(entry)

    def wait_for_commits(self, wait_for: Callable[..., Any]) -> None:
        count = len(self.acknowledged)
        wait_for(lambda: len(self.acknowledged) > count + 2, "the writer to commit")


def test_follow_all_tracks_the_catalog_and_promote_all_resumes(
    primary: LocalCluster,
    south: str,
    tmp_path: Path,
    wait_for: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    north, catalog = primary.addresses, Catalog(primary.addresses)
    catalog.create("doomed")
    run("backup", tmp_path / "backup", "--cluster", north, "--all")
    assert "has data" in run("follow", south, "--cluster", north, "--all", status=1)
    with following(tmp_path / "errors", north, "--cluster", south, "--all"):
        wait_for(lambda: is_replicated(north, south), "the databases to be replicated")
        catalog.rename("blog", "news")
        catalog.drop("doomed", force=True)
        catalog.create("wiki")
        wait_for(lambda: is_replicated(north, south), "the changes to be replicated")
    assert last_tids(south).keys() == {"1", "doomed", "news", "shop", "wiki"}

    def swap_names() -> None:
        for name, new_name in (("shop", "swap"), ("wiki", "shop"), ("swap", "wiki")):
            catalog.rename(name, new_name)

    swap_names()
    assert "shop is named wiki here" in run("promote", "--cluster", south, "--all", status=1)
    swap_names()
    catalog.create("late")
    assert "Nothing was fenced" in run("promote", "--cluster", south, "--all", status=1)
    catalog.drop("late")

    complete, completed = Switchover.complete, []

    def complete_only_two(switchover: Switchover) -> None:
        assert all(each.followed.is_fenced for each in catalog.list().databases)
        assert last_tids(south)["news"] >= last_tids(north)["news"]
        if len(completed) == 2:
            raise ClientDisconnected("interrupted")
        complete(switchover)
        completed.append(switchover)

    with open_ledgers(north, "shop", "news", other_site=south) as ledgers, Writer(ledgers) as writer:
        writer.wait_for_commits(wait_for)
        with monkeypatch.context() as patch:
            patch.setattr(Switchover, "complete", complete_only_two)
            assert "Run this command again" in run("promote", "--cluster", south, "--all", status=1)
        result = run_json("promote", "--cluster", south, "--all")
        writer.wait_for_commits(wait_for)
    assert (result["databases"].keys(), result["forced"]) == ({"1", "news", "shop", "wiki"}, False)
    assert read_entries(f"{south}/shop") == read_entries(f"{south}/news") == ("first", *writer.acknowledged)

    assert "this site is fenced" in run("backup", tmp_path / "backup", "--cluster", north, "--all", status=1)
    Catalog(south).drop("doomed", force=True)
    directories = set((tmp_path / "backup" / "databases").iterdir())
    run("backup", tmp_path / "backup", "--cluster", south, "--all")
    assert set((tmp_path / "backup" / "databases").iterdir()) == directories, (
        "the new primary must continue the same backup"
    )
    swap_names()
    with following(tmp_path / "errors", south, "--cluster", north, "--all"):
        wait_for(lambda: is_replicated(south, north), "the old primary replicates, and has the right names")
    run("promote", "--cluster", north, "--all")
    assert last_tids(north) == last_tids(south)


def test_serve_replicates_all_databases_with_follow_all(
    primary: LocalCluster, tmp_path: Path, wait_for: Callable[..., Any]
) -> None:
    north, south = primary.addresses, f"127.0.0.1:{free_ports(1)[0]}"
    args = ["serve", "--dir", str(tmp_path / "node"), "--listen", south, "--follow-all"]
    assert "add --follow" in run(*args, status=2)
    assert "database name 'shop'" in run(*args, "--follow", f"{north}/shop", status=2)
    node = ForkedProcess(COMMAND, [*args, "--follow", north], tmp_path / "errors")
    try:
        wait_for(lambda: is_replicated(north, south), "the databases to be replicated")
    finally:
        node.kill()
        node.wait()


def test_a_backup_of_a_secondary_site_splits_a_transaction_only_on_request(
    primary: LocalCluster, south: str, tmp_path: Path
) -> None:
    north, location = primary.addresses, tmp_path / "backup"
    Catalog(south).create(["shop", "blog"])

    def replicate(name: str, *, catch_up: bool = True) -> None:
        with ClusterConnections("test", 30.0, 30.0) as clusters:
            source, target = (clusters.open_cluster(f"{nodes}/{name}") for nodes in (north, south))
            replicator = Replicator(source, target, source.location)
            replicator.begin()
            if catch_up:
                replicator.catch_up(refresh=True)

    replicate("shop")
    replicate("blog", catch_up=False)
    assert "no consistent state yet" in run("backup", location, "--cluster", south, "--all", status=1)
    replicate("blog")
    with open_ledgers(north, "shop", "blog") as ledgers:
        ledgers.transfer("split", "shop", "blog")
    replicate("shop")
    consistent = run_json("backup", location, "--cluster", south, "--all", "--keep", "0d")["consistent_at"]
    assert parse_point_in_time(consistent) == last_tids(south)["blog"]
    assert f"consistent up to {consistent}" in run("backup", "verify", location)
    assert run_json("backup", "list", location)["moments"][-1]["to"] == consistent

    refusal = run("restore", location, "--all", "--dir", tmp_path / "all", status=2)
    safe, everything = re.findall(r"--at (\S+Z)", refusal)
    backups = BackupSet(open_store(str(location)))
    for at, expected in ((safe, {"shop": last_tids(south)["blog"]}), (everything, {})):
        assert {each.name: each.point for each in backups.resolve(at)} == last_tids(south) | expected


def test_a_forced_promotion_from_a_backup_names_the_time_from_which_transactions_may_be_split(
    primary: LocalCluster, south: str, tmp_path: Path, wait_for: Callable[..., Any]
) -> None:
    north, location = primary.addresses, tmp_path / "backup"
    run("backup", location, "--cluster", north, "--all")
    with following(tmp_path / "errors", str(location), "--cluster", south, "--all"):
        wait_for(lambda: is_replicated(north, south), "the databases to be replicated")
    locations = {
        name: each["location"] for name, each in run_json("backup", "list", location)["databases"].items()
    }
    assert "different database" in run("follow", locations["blog"], "--cluster", f"{south}/shop", status=1)
    with open_ledgers(north, "shop", "blog") as ledgers:
        tid = ledgers.transfer("split", "shop", "blog")
    run("backup", locations["shop"], "--cluster", f"{north}/shop")

    assert "--force" in run("promote", "--cluster", south, "--all", status=3)
    result = run_json("promote", "--cluster", south, "--all", "--force")
    assert (read_entries(f"{south}/shop"), read_entries(f"{south}/blog")) == (("first", "split"), ("first",))
    assert last_tids(south)["blog"] <= parse_point_in_time(result["may_be_split_from"]) < tid
    run("promote", "--cluster", south, "--all", "--site", north)
    assert all(each.followed.is_fenced for each in Catalog(north).list().databases)
    assert "already accepts writes" in run("promote", "--cluster", south, "--all", status=1)


def test_a_forced_promotion_reports_a_database_that_was_empty_when_the_command_started(
    primary: LocalCluster,
    south: str,
    tmp_path: Path,
    wait_for: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    north = primary.addresses
    with following(tmp_path / "errors", north, "--cluster", south, "--all"):
        wait_for(lambda: is_replicated(north, south), "the databases to be replicated")
    with open_ledgers(north, "1", "shop") as ledgers:
        ledgers.transfer("second", "1", "shop")

    def lose_the_primary(_: Switchover) -> None:
        raise ClientDisconnected("the primary is unreachable")

    monkeypatch.setattr(Switchover, "fence", lose_the_primary)
    result = run_json("promote", "--cluster", south, "--all", "--force")
    assert (result["databases"].keys(), result["forced"]) == ({"1", "blog", "shop"}, True)


@pytest.mark.parametrize("name", [pytest.param("shop", marks=pytest.mark.thorough), "1"])
def test_a_database_moves_to_another_cluster_and_back_while_a_writer_runs(
    primary: LocalCluster, south: str, tmp_path: Path, wait_for: Callable[..., Any], name: str
) -> None:
    north = primary.addresses
    old, new = f"{north}/shop", f"{south}/{name}"
    run("database", "create", "other", *{name} - {"1"}, "--cluster", south)

    def move(source: str, target: str) -> None:
        with following(tmp_path / "errors", source, "--cluster", target):
            nodes, _, database = target.partition("/")
            wait_for(
                lambda: any(
                    each.name == database and each.followed.caught_up_at
                    for each in Catalog(nodes).list().databases
                ),
                "the database to be replicated",
            )
            run("promote", "--cluster", target)
        writer.wait_for_commits(wait_for)

    db = ZODB.DB(ClientStorage(old, other_site=new))
    try:
        with Writer(Ledgers({"shop": db})) as writer:
            move(old, new)
            assert last_tids(south)[name] > last_tids(north)["shop"]
            with open_ledgers(north, "blog") as ledgers:
                ledgers.transfer("stays", "blog")
            assert "shop has moved" in run("backup", tmp_path / "backup", "--cluster", north, "--all")
            move(new, old)
    finally:
        db.close()
    assert read_entries(old) == ("first", *writer.acknowledged)
    assert read_entries(f"{north}/blog") == ("first", "stays")
