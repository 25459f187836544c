"""After two of three nodes are lost, the survivor is exported, recovered and grown, and the lost nodes return."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import transaction
from persistent.TimeStamp import TimeStamp
from raftstorage.client import ClientStorage
from raftstorage.node.datadir.commit_hint import CommitHint
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.node.wal import Wal
from raftstorage.ops.local import free_ports
from ZODB.DB import DB

from tests.support.commands import ForkedCluster
from tests.support.membership import SECONDS, ServeProcess, eventually, raftstorage
from tests.support.node_process import admin_status


def commit(db: DB, *names: str) -> None:
    """Commit each name in its own transaction, with retries as in an application."""
    manager = transaction.TransactionManager()
    connection = db.open(manager)
    for name in names:
        for attempt in manager.attempts(3):
            with attempt:
                connection.root()[name] = name
    connection.close()


def names_in(addresses: str) -> set[str]:
    db = DB(ClientStorage(addresses, wait_timeout=SECONDS))
    try:
        with db.transaction() as connection:
            return set(connection.root())
    finally:
        db.close()


def test_node_without_a_majority_can_be_inspected_and_exported(tmp_path: Path) -> None:
    with ForkedCluster(3) as cluster:
        db = DB(ClientStorage(cluster.addresses))
        commit(db, "a", "b")
        latest = db.lastTransaction().hex()
        db.close()
        eventually(lambda: cluster.status(2).last_tid.hex() == latest, "the third node to catch up")
        for lost in (0, 1):
            cluster.kill(lost)
        args = ("export", str(tmp_path / "Data.fs"), "--cluster", cluster.address(2), "--timeout", "2")
        read_options = ("--cluster", cluster.address(2), "--timeout", "2")
        with ThreadPoolExecutor() as threads:  # each command spends its time waiting for a leader
            reads = [
                threads.submit(raftstorage, *each, *read_options)
                for each in (("log", "-n", "1"), ("show", latest))
            ]
            status, _, err = raftstorage(*args)
            assert (status, "use --without-majority to export from the reachable nodes" in err) == (1, True)
            status, out, err = raftstorage(*args, "--without-majority")
            assert (status, f"up to {latest}" in out) == (0, True), err
        for read in reads:
            status, out, err = read.result()
            assert (status, latest in out, "may be missing from this output" in err) == (0, True, True), err


def test_after_a_crash_an_export_has_the_applied_commits_and_counts_the_other_entries(tmp_path: Path) -> None:
    with ForkedCluster(3) as cluster:
        with closing(DB(ClientStorage(cluster.addresses))) as db:
            commit(db, "a", "b")
            latest = db.lastTransaction()
        directory = cluster.node_directory(2)

        def is_hint_current() -> bool:
            status = cluster.status(2)
            with closing(Wal.open(directory / "log", read_only=True)) as wal:
                return (status.last_tid, status.applied_index) == (latest, CommitHint(directory, wal).index)

        eventually(is_hint_current, "the third node to save its hint")
        for node in (2, 1, 0):
            cluster.kill(node)
        with closing(Wal.open(directory / "log")) as wal:  # three entries that no majority has received
            first = CommitHint(directory, wal).index + 1
            wal.write(None, [Entry(wal.hard_state.term, first + n, EntryKind.NOOP) for n in range(3)])
        cluster.start(2)
        args = ("export", str(tmp_path / "Data.fs"), "--cluster", cluster.address(2), "--timeout", "2")
        status, out, err = raftstorage(*args, "--without-majority")
        assert (status, "omitted: 3 log entries" in out) == (0, True), out + err
        assert f"last transaction: {str(TimeStamp(latest))[:16].replace(' ', 'T')}" in out
        result = json.loads(raftstorage(*args, "--without-majority", "--json")[1])
        assert (result["last"], result["omitted_entries"]) == (latest.hex(), 3)
    with closing(DB(str(tmp_path / "Data.fs"))) as db, db.transaction() as connection:
        assert set(connection.root()) == {"a", "b"}


@pytest.fixture(scope="module")
def survivor() -> Iterator[str]:
    """The address of node 3, after the other two nodes were killed."""
    with ForkedCluster(3) as cluster:
        with closing(DB(ClientStorage(cluster.addresses))) as db:
            eventually(lambda: cluster.status(2).last_tid == db.lastTransaction(), "the third node to catch up")
        for lost in (0, 1):
            cluster.kill(lost)
        yield cluster.address(2)


@pytest.mark.parametrize(
    "command",
    [
        "status {node}",
        "top {node}",
        "database list {node}",
        "log --cluster {node} --timeout 1",
        "show 0x0 --cluster {node} --timeout 1",
        "shell raftstorage://{node}?wait_timeout=1 -c len(root)",
        "export {file} --cluster {node} --timeout 1 --without-majority",
    ],
)
def test_without_a_leader_a_command_names_the_node_whose_view_it_shows(survivor, tmp_path, command) -> None:
    _, out, err = raftstorage(*command.format(node=survivor, file=tmp_path / "Data.fs").split())
    assert re.search(f"(view|state) of node 3 at {survivor}", out + err), out + err


@pytest.mark.parametrize("command", ["status", "database list"])
def test_json_output_says_that_a_view_is_not_confirmed(survivor, command) -> None:
    view = json.loads(raftstorage(*command.split(), survivor, "--json")[1])["view"]
    assert view == {"node_id": 3, "address": survivor, "confirmed": False}


@pytest.mark.parametrize("command", ["member list", "verify"])
def test_without_a_leader_a_command_that_needs_the_clusters_view_has_no_result(survivor, command) -> None:
    status, out, err = raftstorage(*command.split(), survivor, "--timeout", "1")
    assert (status, out, "no leader was found" in err) == (1, "", True), err


def test_a_majority_is_lost_and_one_node_recovered(tmp_path: Path) -> None:
    with ForkedCluster(3, tmp_path / "cluster") as cluster:
        db = DB(ClientStorage(cluster.addresses, wait_timeout=2 * SECONDS))
        # A joining node receives the log in batches of 1,024 entries, and the first batch has the membership from
        # before the recovery.
        commit(db, *"a" * 1100)
        commit(db, *"abcdef")
        eventually(lambda: cluster.status(2).last_tid == db.lastTransaction(), "the third node to catch up")
        old = eventually(lambda: cluster.status(2).timeline_id, "a timeline id")
        cluster.kill(2)
        commit(db, "only the lost ones have it")
        for lost in (0, 1):
            cluster.kill(lost)

        path = cluster.node_directory(2)
        status, out, err = raftstorage("recover", "--dir", str(path))
        assert (status, "Pass --yes" in err, old in out) == (2, True, True)
        status, out, err = raftstorage("recover", "--dir", str(path), "--yes")
        assert status == 0, err
        cluster.start(2)
        new = cluster.status(2).timeline_id
        assert new in out
        # The application stayed connected throughout.
        commit(db, "g")
        with db.transaction() as connection:
            assert set(connection.root()) == {*"abcdefg"}

        joined = [tmp_path / "four", tmp_path / "five"]
        ports = [f"127.0.0.1:{port}" for port in free_ports(2)]
        with (
            ServeProcess(joined[0], "--listen", ports[0], "--join", cluster.address(2)) as four,
            ServeProcess(joined[1], "--listen", ports[1], "--join", cluster.address(2)) as five,
        ):
            four.wait_until_ready()
            five.wait_until_ready()
            assert {four.node_id, five.node_id} == {4, 5}
            voting = {3: "", 4: "voter", 5: "voter"}

            def all_vote() -> bool:
                peers = admin_status(cluster.address(2)).peers
                return {3: ""} | {peer.node_id: peer.member_role for peer in peers} == voting

            eventually(all_vote, "three voters")

            # Together, the lost nodes are a majority of the old cluster. They must not resume serving it.
            for lost in (0, 1):
                cluster._spawn(lost)
            for lost in (0, 1):
                assert cluster.wait_exit(lost, SECONDS) == 5
                last = cluster.log_path(lost).read_text().splitlines()[-1]
                assert f"on timeline {old}, but the cluster was recovered without it as timeline {new}" in last
                assert "keep the old directory until you are sure that its data is not needed" in last
                assert cluster.node_directory(lost).is_dir()
            commit(db, "h")
            db.close()
            assert names_in(cluster.addresses) == {*"abcdefgh"}
            status, out, _ = raftstorage("status", "--json", "--cluster", cluster.address(2))
            report = json.loads(out)
            assert (status, {node["history"] for node in report["nodes"]}) == (0, {new})
            assert len(report["nodes"]) == 3
            four.stop()
            five.stop()


def test_a_copy_of_one_directory_is_a_backup(tmp_path: Path) -> None:
    """The copy is recovered and opened embedded or served, while the original cluster keeps running."""
    with ForkedCluster(3) as cluster:
        db = DB(ClientStorage(cluster.addresses))
        commit(db, "a", "b")
        eventually(lambda: cluster.status(1).last_tid == db.lastTransaction(), "the second node to catch up")
        cluster.stop(1)
        shutil.copytree(cluster.node_directory(1), tmp_path / "backup")
        cluster.start(1)
        commit(db, "c")
        status, recovered, _ = raftstorage("recover", "--dir", str(tmp_path / "backup"), "--yes")
        assert status == 0
        assert names_in(f"embedded:{tmp_path / 'backup'}") == {"a", "b"}
        (port,) = free_ports(1)
        with ServeProcess(tmp_path / "backup", "--listen", f"127.0.0.1:{port}") as node:
            node.wait_until_ready()
            assert names_in(f"127.0.0.1:{port}") == {"a", "b"}
            commit(db, "d")
            addresses = f"{cluster.addresses},127.0.0.1:{port}"
            _, out, _ = raftstorage("status", "--json", "--cluster", addresses)
            finding = json.loads(out)["findings"][0]
            assert finding["grave"]
            assert admin_status(f"127.0.0.1:{port}").timeline_id in recovered
            assert finding["text"].startswith("2 databases have the same cluster id")
            assert node.stop() == 0
        db.close()
        assert names_in(cluster.addresses) == {*"abcd"}
