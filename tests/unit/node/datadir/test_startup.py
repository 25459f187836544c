"""Startup resets or compacts the log only where the database covers it."""

from contextlib import closing

import pytest
from raftstorage.node.datadir.identity import NodeIdentity
from raftstorage.node.datadir.log_check import FlushedState, check_log
from raftstorage.node.datadir.segment_record import SegmentRecord
from raftstorage.node.datadir.startup import compact_file_entries, recover_state
from raftstorage.node.engine.types import EngineError
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.node.snapshots.install import InstalledDatabase
from raftstorage.node.wal import Wal

from tests.support.engine_commands import feed
from tests.support.engines import MemoryEngine
from tests.unit.node.wal.log_directory import cut, entries, filled, reopened


def reconcile(directory, applied, installed):
    """Reconcile a log that has the entries 5 to 8 with a database."""
    engine = MemoryEngine()
    feed(engine, *[b""] * applied)
    with closing(filled(directory, 8)) as wal:
        cut(wal, 4)
        identity, record = NodeIdentity("", 1, {}), SegmentRecord(directory, "")
        check_log(wal, FlushedState(applied), installed, identity, record)
        recover_state(wal, engine.databases, installed, identity, record)


@pytest.mark.parametrize(
    ("applied", "installed", "message"),
    [
        (6, InstalledDatabase("db-20-1", 20, 1), "is incomplete"),
        (9, InstalledDatabase(), "lost its tail"),
        (3, InstalledDatabase(), "has lost data"),
    ],
)
def test_mismatch_is_refused_and_the_log_is_kept(tmp_path, applied, installed, message):
    with pytest.raises(EngineError, match=message):
        reconcile(tmp_path, applied, installed)
    assert tuple(reopened(tmp_path).entries) == entries(5, 8)


def test_log_that_was_compacted_past_the_snapshot_is_not_reset(tmp_path):
    reconcile(tmp_path, 6, InstalledDatabase("db-2-1", 2, 1))
    assert tuple(reopened(tmp_path).entries) == entries(5, 8)


@pytest.mark.parametrize(("members", "applied", "base"), [({1: "a:1"}, 3, 3), ({1: "a:1", 2: "b:1"}, 1, 0)])
def test_a_single_node_applies_its_log_only_until_another_node_is_admitted(tmp_path, members, applied, base):
    databases, change = MemoryEngine().databases, Membership.initial(members).encode()
    log = [Entry(1, 1, EntryKind.NOOP), Entry(1, 2, EntryKind.MEMBERSHIP, change), Entry(1, 3, EntryKind.NOOP)]
    with closing(Wal.open(tmp_path)) as wal:
        wal.write_many([(None, log)])
        compact_file_entries(wal, databases, 1)
    with closing(Wal.open(tmp_path)) as wal:
        assert (databases.applied_index, wal.base[0], wal.last_index()) == (applied, base, 3)
    assert databases.durable_index >= base
