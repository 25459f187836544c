"""A directory that has lost data is refused, keeps its files, and gets advice that works."""

import errno
import re
import shlex
import shutil
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.errors import EmbeddedError
from raftstorage.node.datadir.force_new_cluster import open_for_recovery
from raftstorage.node.datadir.identity import DirectoryError, NodeDirectory, NodeIdentity, NodeMetadata
from raftstorage.node.datadir.segment_record import FILE, SegmentRecord
from raftstorage.node.datadir.startup import open_durable_state
from raftstorage.node.engine.types import EngineError
from raftstorage.node.main import main
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind, HardState
from raftstorage.node.wal import Wal, WalError
from ZODB import DB

pytestmark = pytest.mark.integration

ALONE, THREE = {1: "n1:1"}, {1: "n1:1", 2: "n2:1", 3: "n3:1"}
SEGMENT_BYTES = 1024


@contextmanager
def opened(path, members=ALONE):
    with closing(NodeDirectory.open(path)) as directory:
        identity = directory.claim(NodeIdentity("c" * 32, 1, members))
        with open_durable_state(directory, identity, max_segment_bytes=SEGMENT_BYTES) as durable:
            yield durable


def append(wal, index, term=1):
    """Write an entry that leaves no room for another in its segment."""
    wal.write(HardState(term, 1), [entry := Entry(term, index, EntryKind.NOOP, b"x" * 600)])
    return entry


def build(path, members=ALONE, applied=3):
    """Create a node with entry N in segment N up to 6, which has flushed twice and has compacted two entries."""
    with opened(path, members) as durable:
        entries = [append(durable.wal, index) for index in range(1, 7)]
        for batch in (entries[:1], entries[1:applied]):
            durable.databases.apply(batch)
            durable.databases.flush()
        durable.wal.write_base(2)  # only the newest segment records this
        durable.wal.compact(2)
        durable.wal.remove_obsolete_segments()


def refusal(path):
    with pytest.raises((EngineError, WalError)) as refused, opened(path):
        pass
    return str(refused.value)


def newest(path, pattern="log/*.segment"):
    return max(path.glob(pattern))


def read_files(path, pattern="**/*"):
    return {file: file.read_bytes() for file in path.glob(pattern) if file.is_file()}


def cut_end(file, count=5):
    file.write_bytes(file.read_bytes()[:-count])


DAMAGE = {
    "newest segment": (lambda path: newest(path).unlink(), "segment 6 is missing"),
    "whole log": (lambda path: shutil.rmtree(path / "log"), "segment 6 is missing"),
    "end of a segment": (lambda path: cut_end(newest(path)), "corrupt log"),
    "end of the manifest": (lambda path: cut_end(newest(path, "db/MANIFEST-*"), 100), "has lost data"),
    "manifest": (lambda path: newest(path, "db/MANIFEST-*").unlink(), "cannot open the database"),
    "CURRENT": (lambda path: (path / "db/CURRENT").unlink(), "has lost data"),
    "table": (lambda path: newest(path, "db/*.sst").unlink(), "cannot open the database"),
    "database": (lambda path: shutil.rmtree(path / "db"), "has lost data"),
}


@pytest.mark.parametrize(("damage", "message"), DAMAGE.values(), ids=DAMAGE)
def test_a_refused_start_changes_no_file(tmp_path, damage, message):
    build(tmp_path)
    # An accepted start would remove a torn write, a temporary segment and a disposable database.
    newest(tmp_path).write_bytes(newest(tmp_path).read_bytes()[:-4] + b"torn")
    (tmp_path / "log/0000000000000007.new").write_bytes(b"temporary")
    damage(tmp_path)
    if (tmp_path / "db").exists():
        shutil.copytree(tmp_path / "db", tmp_path / "db-9-1")
        (tmp_path / "disposable-db-9-1").touch()
    before = read_files(tmp_path)
    assert message in refusal(tmp_path)
    with pytest.raises(EmbeddedError, match=message):
        ClientStorage(f"embedded:{tmp_path}")
    assert read_files(tmp_path) == before
    assert main(["recover", "--dir", str(tmp_path), "--yes"]) == 3
    assert read_files(tmp_path) == before


def use_without_record(path):
    """Truncate, reset and compact the log without updating the record, as an older release does."""
    with closing(Wal.open(path / "log", segment_bytes=SEGMENT_BYTES)) as wal:
        append(wal, 3, term=2)
        wal.reset(3, 1)
        wal.shorten()


@pytest.mark.parametrize(
    "change",
    [
        use_without_record,
        lambda path: (path / FILE).unlink(),
        lambda path: (path / FILE).write_bytes(b""),
        lambda path: (path / FILE).write_bytes(b"\1" + (path / FILE).read_bytes()[1:]),
        lambda path: SegmentRecord(path, "f" * 32).write(99),
        lambda path: main(["recover", "--dir", str(path), "--yes"]),
    ],
    ids=["older release", "missing", "empty", "corrupt", "another directory", "recover"],
)
def test_an_outdated_record_refuses_nothing_and_is_renewed(tmp_path, change):
    build(tmp_path)
    change(tmp_path)
    with opened(tmp_path):
        pass
    newest(tmp_path).unlink()
    assert "is missing from" in refusal(tmp_path)


def test_a_full_disk_does_not_fail_the_write_that_begins_a_segment(tmp_path, monkeypatch):
    def fail(record, sequence):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(SegmentRecord, "write", fail)
    build(tmp_path)
    with opened(tmp_path) as durable:
        assert durable.wal.last_index() == 6


@pytest.mark.parametrize(
    ("initial", "later", "may_accept"),
    [(ALONE, None, True), (THREE, None, False), ({}, None, False), (ALONE, THREE, False), (THREE, ALONE, True)],
)
def test_only_a_sole_voter_is_offered_to_accept_the_loss(tmp_path, initial, later, may_accept):
    build(tmp_path, initial)
    if later:
        with opened(tmp_path) as durable:
            durable.wal.write(None, [Entry(1, 7, EntryKind.MEMBERSHIP, Membership.initial(later).encode())])
            append(durable.wal, 8)
            append(durable.wal, 9)
    newest(tmp_path).unlink()
    message = refusal(tmp_path)
    assert ("--accept-log-loss" in message, "Replace this node" in message) == (may_accept, not may_accept)


@pytest.mark.parametrize(("applied", "lost", "kept"), [(2, 1, 5), (3, 1, 5), (5, 1, 5), (6, 1, 6), (3, 4, 3)])
def test_only_a_finished_recovery_ends_the_refusal(tmp_path, monkeypatch, capsys, applied, lost, kept):
    def fail(*arguments):
        raise OSError("the power fails")

    build(tmp_path, THREE, applied)
    for _ in range(lost):
        newest(tmp_path).unlink()
    command = ["recover", "--dir", str(tmp_path), "--yes"]
    assert (main(command), "--accept-log-loss" in capsys.readouterr().err) == (3, True)
    command.append("--accept-log-loss")
    assert main([*command, "--dry-run"]) == 0
    with open_for_recovery(tmp_path, accepts_loss=True) as recovery:
        assert recovery.stopped.last_index == kept
    assert "lost its tail" in refusal(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(Wal, "write", fail)
        assert main(command) == 70
    assert "lost its tail" in refusal(tmp_path)
    assert main(command) == 0
    with opened(tmp_path) as durable:
        (entry,) = durable.wal.entries(kept + 1, durable.wal.last_index() + 1, 1 << 20)
    assert (entry.term, Membership.decode(entry.data).ids) == (2, {1})


def test_the_printed_command_makes_an_embedded_database_usable(tmp_path):
    def increment():
        with closing(DB(ClientStorage(f"embedded:{tmp_path}"))) as db, db.transaction() as connection:
            connection.root.count = connection.root().get("count", 0) + 1
            return connection.root.count

    increment()
    newest(tmp_path).unlink()
    with pytest.raises(EmbeddedError) as refused:
        increment()
    assert main([*shlex.split(re.search("`raftstorage (.*)`", str(refused.value))[1]), "--yes"]) == 0
    assert [increment(), increment()] == [2, 3]


def test_a_member_that_is_refused_as_an_embedded_database_keeps_its_log(tmp_path):
    build(tmp_path, THREE, applied=6)
    with pytest.raises(EmbeddedError, match="other members"):
        ClientStorage(f"embedded:{tmp_path}")
    with opened(tmp_path) as durable:
        assert durable.wal.first_index() == 3


def test_a_node_without_an_id_cannot_become_the_only_member(tmp_path):
    build(tmp_path)
    with closing(NodeDirectory.open(tmp_path)) as directory:
        directory.write(NodeMetadata(replace(directory.metadata.identity, node_id=0, members={})))
    with pytest.raises(DirectoryError, match="cannot recover"), open_for_recovery(tmp_path):
        pass
