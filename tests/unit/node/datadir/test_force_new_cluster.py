"""Recovery turns one stopped node into a new cluster, whatever state its directory is in."""

from __future__ import annotations

import io
import json
import os
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from raftstorage.client import ClientStorage
from raftstorage.node.datadir.force_new_cluster import open_for_recovery
from raftstorage.node.datadir.identity import (
    DirectoryError,
    NodeDirectory,
    NodeIdentity,
    NodeMetadata,
    PendingPromotion,
)
from raftstorage.node.datadir.startup import open_durable_state
from raftstorage.node.main import main
from raftstorage.node.raft.log import Configurations, RaftLog
from raftstorage.node.raft.membership import Change, Member, MemberRole, Membership, apply_change
from raftstorage.node.raft.types import Entry, EntryKind, HardState
from raftstorage.node.snapshots.install import database_name, switch_database
from raftstorage.node.versions import VERSIONS
from raftstorage.proto import OID_SKIP_LEVEL
from ZODB.utils import maxtid

from tests.support.engine_commands import change, in_fragments, p64
from tests.support.engines import RocksEngine

CLUSTER, HISTORY, INSTANCE = "c" * 32, "a" * 32, "1" * 32
VOTERS = Membership(
    tuple(Member(node, address=f"n{node}:1", instance=str(node) * 32, max_level=4) for node in (1, 2, 3)),
    highest_id=5,
    level=4,
    timeline_id=HISTORY,
    past_timeline_ids=("b" * 32,),
)
JOINT = apply_change(VOTERS, Change(remove=frozenset({1}), add=(Member(6, address="n6:1", max_level=4),)))
LEARNING = replace(VOTERS, members=(replace(VOTERS.members[0], role=MemberRole.LEARNER), *VOTERS.members[1:]))
INITIAL_MEMBERS = {1: "n1:1", 2: "n2:1", 3: "n3:1"}


def commit(index: int) -> Entry:
    """Return a commit of object `index` with tid `index`."""
    (command,) = in_fragments(p64(index) * 2, index, change(index))
    return Entry(2, index, EntryKind.COMMAND, command)


def log_of(membership: Membership | None, last: int) -> list[Entry]:
    """Return commit entries up to index `last`, with `membership` as the second entry."""
    entries = [commit(index) for index in range(1, last + 1)]
    if membership is not None:
        entries[1] = Entry(2, 2, EntryKind.MEMBERSHIP, membership.encode())
    return entries


def stopped(
    path: Path, entries: Sequence[Entry], applied: int = 0, promotion: PendingPromotion | None = None
) -> Path:
    """Create node 1's directory with a partly applied log."""
    directory = NodeDirectory.open(path)
    identity = NodeIdentity(CLUSTER, 1, INITIAL_MEMBERS, INSTANCE)
    directory.write(NodeMetadata(identity, promotion or PendingPromotion()))
    with open_durable_state(directory, identity) as durable:
        durable.wal.write(HardState(7, 3), entries)
        for entry in entries[:applied]:
            durable.databases.apply([entry])
    directory.close()
    return path


def latest_membership(path: Path) -> Membership:
    """Return the state of a directory's log as the next start would find it."""
    directory = NodeDirectory.open(path)
    try:
        assert directory.metadata is not None
        with open_durable_state(directory, directory.metadata.identity) as durable:
            log = RaftLog(durable.wal)
            assert log.last_term <= durable.wal.hard_state.term
            return Configurations(durable.membership, durable.databases.applied_index, log, 1 << 20).latest
    finally:
        directory.close()


def head(segment: Path) -> bytes:
    """Return the written part of a segment, most of which is empty."""
    with segment.open("rb") as file:
        return file.read(1 << 14)


def transactions(path: Path) -> list[int]:
    """Start a node on the directory, return its contents, and check that it accepts another commit."""
    storage = ClientStorage(f"embedded:{path}")
    try:
        found = [int.from_bytes(each.tid) for each in storage.iterator()]
        assert [storage.loadBefore(p64(tid), maxtid)[1] for tid in found] == [p64(tid) for tid in found]
        assert storage.new_oid()
        return found
    finally:
        storage.close()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("membership", "applied", "promotion"),
    [
        (VOTERS, 9, None),
        (VOTERS, 4, None),
        (VOTERS, 0, None),
        (JOINT, 1, None),
        (JOINT, 9, None),
        (LEARNING, 5, PendingPromotion(vote=True, replaces=2)),
    ],
    ids=[
        "all applied",
        "unapplied tail",
        "nothing applied",
        "joint membership in the tail",
        "joint membership",
        "learner",
    ],
)
def test_all_of_the_nodes_data_is_recovered(
    tmp_path: Path, membership: Membership, applied: int, promotion: PendingPromotion | None
) -> None:
    path = stopped(tmp_path / "n", log_of(membership, 9), applied, promotion)
    with open_for_recovery(path) as recovery:
        node = recovery.stopped
        assert (node.membership, node.last_tid, node.uncertain) == (membership, p64(9), 9 - applied)
        name = recovery.recover()
    after = latest_membership(path)
    assert after == Membership(
        (Member(1, address="n1:1", max_level=VERSIONS.level),),
        highest_id=membership.highest_id,
        level=OID_SKIP_LEVEL,
        timeline_id=name,
        past_timeline_ids=("b" * 32, HISTORY),
        abandoned_timeline_ids=("b" * 32, HISTORY),
    )
    assert name not in after.past_timeline_ids
    assert transactions(path) == [1, 3, 4, 5, 6, 7, 8, 9]
    kept = json.loads((path / "node.json").read_text())
    assert (kept["node_id"], kept["members"], kept["wants_vote"], kept["replaces"]) == (1, {}, False, 0)
    assert kept["instance"] != INSTANCE, "the recovered directory must get a new directory id"


@pytest.mark.integration
def test_initial_members_without_a_membership_entry_do_not_come_back(tmp_path: Path) -> None:
    """The cluster predates timeline ids, so its cluster id stands in for the timeline id."""
    path = stopped(tmp_path / "n", log_of(None, 4), 2)
    with open_for_recovery(path) as recovery:
        assert recovery.stopped.membership == Membership.initial(INITIAL_MEMBERS)
        recovery.recover()
    after = latest_membership(path)
    assert (after.ids, after.highest_id, after.past_timeline_ids) == ({1}, 3, (CLUSTER,))
    assert transactions(path) == [1, 2, 3, 4]


@pytest.mark.integration
def test_a_half_installed_snapshot_is_recovered(tmp_path: Path) -> None:
    path = stopped(tmp_path / "n", log_of(VOTERS, 3), 3)
    engine = RocksEngine(path / database_name(7, 2))
    for entry in log_of(VOTERS, 7):
        engine.apply(entry)
    engine.flush()
    engine.close()
    switch_database(path, database_name(7, 2), 7, 2)
    with open_for_recovery(path) as recovery:
        assert (recovery.stopped.last_tid, recovery.stopped.uncertain) == (p64(7), 0)
        recovery.recover()
    assert latest_membership(path).ids == {1}
    assert transactions(path) == [1, 3, 4, 5, 6, 7]


def test_recovery_is_atomic_across_a_crash(tmp_path: Path) -> None:
    """This holds whichever part of the write reached the disk."""
    path = stopped(tmp_path / "n", log_of(VOTERS, 5), 5)
    with open_for_recovery(path) as found:
        shutil.copytree(path, tmp_path / "before")
        name = found.recover()
        shutil.copytree(path, tmp_path / "after")
    (segment,) = (tmp_path / "before" / "log").glob("*.segment")
    before, after = (head(tmp_path / name / "log" / segment.name) for name in ("before", "after"))
    differs = [offset for offset, pair in enumerate(zip(before, after, strict=True)) if pair[0] != pair[1]]
    first, end = differs[0], differs[-1] + 1
    seen = []
    for cut in (first + 20, first + 60, (first + end) // 2, end - 1, end):
        crashed = tmp_path / "crashed"
        shutil.copytree(tmp_path / "before", crashed)
        with (crashed / "log" / segment.name).open("r+b") as file:
            file.write(after[:cut])
        seen.append(latest_membership(crashed))
        shutil.rmtree(crashed)
    assert seen[:-1] == [VOTERS] * (len(seen) - 1)
    assert (seen[-1].ids, seen[-1].timeline_id) == ({1}, name)


@pytest.mark.integration
def test_a_crash_after_the_log_write_leaves_the_node_recovered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = stopped(tmp_path / "n", log_of(VOTERS, 5), 5)

    def crash(*arguments: object) -> None:
        raise OSError("the power is gone")

    with monkeypatch.context() as patch, pytest.raises(OSError, match="power"), open_for_recovery(path) as found:
        patch.setattr(NodeDirectory, "write", crash)
        found.recover()
    assert latest_membership(path).ids == {1}
    assert transactions(path) == [1, 3, 4, 5]


def test_a_directory_without_a_database_is_rejected_and_not_created(tmp_path: Path) -> None:
    with pytest.raises(DirectoryError, match="no database in"), open_for_recovery(tmp_path / "none"):
        pass
    assert not (tmp_path / "none").exists()
    (tmp_path / "empty").mkdir()
    with pytest.raises(DirectoryError, match="no database in"), open_for_recovery(tmp_path / "empty"):
        pass
    with (
        pytest.raises(DirectoryError, match="has not received any data"),
        open_for_recovery(stopped(tmp_path / "new", [])),
    ):
        pass
    newer = replace(VOTERS, level=VERSIONS.level + 1)
    with (
        pytest.raises(DirectoryError, match="feature level"),
        open_for_recovery(stopped(tmp_path / "n", log_of(newer, 3))),
    ):
        pass


def test_nothing_changes_without_confirmation(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Standard input is not a terminal here."""
    path = stopped(tmp_path / "n", log_of(VOTERS, 4), 2)
    assert main(["recover", "--dir", str(path)]) == 2
    captured = capsys.readouterr()
    assert "Pass --yes" in captured.err
    others = "node 2 at n2:1, node 3 at n3:1"
    for expected_text in (f"node 1 of cluster {CLUSTER}", HISTORY, p64(4).hex(), "term 2, entry 4", others):
        assert expected_text in captured.out
    assert "2 entries at the end of the log" in captured.out
    assert latest_membership(path) == VOTERS
    assert main(["recover", "--dir", str(path), "--yes"]) == 0
    assert latest_membership(path).timeline_id in capsys.readouterr().out


def test_a_dry_run_and_a_recovery_report_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = stopped(tmp_path / "n", log_of(VOTERS, 4), 2)
    assert main(["recover", "--dir", str(path), "--dry-run", "--yes", "--json"]) == 0
    preview = json.loads(capsys.readouterr().out)
    assert (preview["last_term"], preview["last_index"], preview["history"]) == (2, 4, HISTORY)
    assert (preview["new_history"], latest_membership(path)) == (None, VOTERS)
    assert main(["recover", "--dir", str(path), "--yes", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == preview | {
        "dry_run": False,
        "new_history": latest_membership(path).timeline_id,
    }


@pytest.mark.parametrize(("answer", "status"), [("n\n", 1), ("", 1), ("y\n", 0)])
def test_confirmation_is_requested_on_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str, status: int
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    path = stopped(tmp_path / "n", log_of(VOTERS, 4), 2)
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    assert main(["recover", "--dir", str(path)]) == status
    assert (latest_membership(path) == VOTERS) is (status != 0)


def test_a_directory_in_use_is_left_alone(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = stopped(tmp_path / "n", log_of(VOTERS, 4), 2)
    directory = NodeDirectory.open(path)
    assert main(["recover", "--dir", str(path), "--yes"]) == 5
    directory.close()
    assert "in use" in capsys.readouterr().err
    assert latest_membership(path) == VOTERS


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create files that belong to another user")
def test_files_recovered_by_root_belong_to_the_directory_owner(tmp_path: Path) -> None:
    path = stopped(tmp_path / "node", log_of(VOTERS, 5))
    for each in (path, *path.rglob("*")):
        os.chown(each, 65534, 65534)
    assert main(["recover", "--dir", str(path), "--yes"]) == 0
    assert {each.stat().st_uid for each in path.rglob("*")} == {65534}
    wrong = tmp_path / "home"
    wrong.mkdir()
    (wrong / "roots").touch()
    os.chown(wrong, 65534, 65534)
    assert main(["recover", "--dir", str(wrong), "--yes"]) == 5
    assert (wrong / "roots").stat().st_uid == 0


@pytest.mark.integration
def test_a_malformed_command_does_not_hide_the_commits_around_it(tmp_path: Path) -> None:
    path = stopped(tmp_path / "node", [*log_of(VOTERS, 3), Entry(2, 4, EntryKind.COMMAND, b"\xff"), commit(5)])
    with open_for_recovery(path) as recovery:
        assert recovery.stopped.last_tid == p64(5)
        recovery.recover()
    assert transactions(path) == [1, 3, 5]
