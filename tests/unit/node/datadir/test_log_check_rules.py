"""The bounds at which a log and a database still fit together."""

import errno
import random
from contextlib import closing, nullcontext

import pytest
from raftstorage.node.datadir.identity import NodeIdentity
from raftstorage.node.datadir.log_check import FlushedState, LogTailLost, check_log, is_reset_pending
from raftstorage.node.datadir.segment_record import SegmentRecord
from raftstorage.node.engine.schema import MEMBERSHIP_KEY, seal
from raftstorage.node.engine.types import EngineError
from raftstorage.node.raft.membership import Membership
from raftstorage.node.snapshots.install import InstalledDatabase
from raftstorage.node.wal import WalCorrupt
from raftstorage.node.wal.recovery import RecordedPosition

from tests.unit.node.snapshots.sources import NODE, new_disk
from tests.unit.node.wal.log_directory import cut, filled, opened, sequences

ALONE = NodeIdentity("c" * 32, 1, {1: "n1:1"})


@pytest.fixture
def disk():
    return new_disk(random.Random(0))


@pytest.fixture
def record(disk):
    return SegmentRecord(NODE, "id", disk)


@pytest.fixture
def wal(tmp_path):
    """A log of term 1 that is compacted up to entry 2, and ends with entry 4."""
    with closing(filled(tmp_path, 4)) as wal:
        cut(wal, 2)
        yield wal


@pytest.mark.parametrize(("term", "indexes"), [(1, [5]), (2, [2, 3, 4, 5])])
def test_the_log_is_reset_for_a_snapshot_that_it_does_not_continue(wal, term, indexes):
    assert [index for index in range(6) if is_reset_pending(wal, InstalledDatabase("db", index, term))] == indexes


@pytest.mark.parametrize(
    ("applied", "snapshot", "refusal"),
    [
        (1, 0, "has lost data"),
        (2, 0, ""),
        (4, 0, ""),
        (5, 0, "lost its tail"),
        (5, 5, ""),
        (3, 4, "is incomplete"),
        (6, 5, "lost its tail"),
    ],
)
def test_the_database_must_be_within_the_log_or_at_its_snapshot(wal, record, applied, snapshot, refusal):
    with pytest.raises(EngineError, match=refusal) if refusal else nullcontext():
        assert not check_log(wal, FlushedState(applied, 1), InstalledDatabase("db", snapshot, 1), ALONE, record)


@pytest.mark.parametrize(
    ("applied", "logged", "voters", "is_offered"),
    [(0, 0, 1, False), (1, 0, 1, True), (0, 1, 1, True), (1, 1, 2, False)],
)
def test_accepting_a_loss_needs_remaining_data_and_no_other_voter(
    tmp_path, record, applied, logged, voters, is_offered
):
    membership = Membership.initial({number: f"n{number}:1" for number in range(1, voters + 1)})
    flushed = FlushedState.read({MEMBERSHIP_KEY: seal(membership.encode())}.get)._replace(applied_index=applied)
    record.write(9)
    with closing(filled(tmp_path, logged)) as wal, pytest.raises(LogTailLost) as refused:
        check_log(wal, flushed, InstalledDatabase("db", 0, 0), ALONE, record)
    assert ("--accept-log-loss" in str(refused.value)) == is_offered


@pytest.mark.parametrize("is_learner", [False, True])
def test_the_advice_for_a_lost_tail_keeps_the_role(tmp_path, record, is_learner):
    membership = Membership.initial([2], [1]) if is_learner else Membership.initial([1, 2], [3])
    record.write(9)
    with closing(filled(tmp_path, 1)) as wal, pytest.raises(LogTailLost, match="--join") as refused:
        check_log(wal, FlushedState(1, 1, membership.encode()), InstalledDatabase("db", 0, 0), ALONE, record)
    assert ("--learner" in str(refused.value)) == is_learner


def test_a_failing_disk_fails_the_record_of_a_new_segment(record, disk):
    record.advance(1)
    disk.fails = lambda step: errno.EIO * step.startswith("sync")
    record.advance(1)
    with pytest.raises(OSError, match="Input/output"):
        record.advance(2)


@pytest.mark.parametrize(
    ("is_tail_lost", "applied", "base"), [(False, 3, None), (True, 1, None), (True, 2, (2, 7)), (True, 3, (2, 0))]
)
def test_only_a_lost_tail_and_the_database_explain_missing_first_entries(tmp_path, is_tail_lost, applied, base):
    filled(tmp_path, 6).close()
    min(tmp_path.glob("*.segment")).unlink()
    recorded = RecordedPosition(sequences(tmp_path)[-1] + is_tail_lost, applied, 7)
    with (
        nullcontext() if base else pytest.raises(WalCorrupt, match="entries 1 to 2 are missing"),
        closing(opened(tmp_path, read_only=True, recorded=recorded)) as wal,
    ):
        assert wal.base == base


def test_a_base_that_has_survived_keeps_its_term(wal, tmp_path):
    wal.close()
    with closing(opened(tmp_path, read_only=True, recorded=RecordedPosition(99, 3, 7))) as again:
        assert again.base == (2, 1)
