"""The check of a log that is in use, and the removal of a damaged segment."""

import asyncio
from contextlib import closing, nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.node.replica.log_compaction import compact_log
from raftstorage.node.wal import WalCorrupt
from raftstorage.node.wal.check import check_segment

from tests.unit.node.wal.log_directory import filled


@pytest.fixture
def wal(tmp_path):
    with closing(filled(tmp_path, 3)) as wal:
        yield wal


@pytest.mark.parametrize("is_active", [False, True])
@pytest.mark.parametrize("damage", ["", "truncated", "other segment", "zeroed records", "bytes after the records"])
def test_only_an_append_in_progress_is_no_damage(wal, damage, is_active):
    segments = wal.list_segments()
    segment, other = segments[::-1] if is_active else segments
    data = segment.path.read_bytes()
    data = {
        "truncated": data[:-1],
        "other segment": other.path.read_bytes(),
        "zeroed records": data[: segment.end - 100].ljust(len(data), b"\0"),
        "bytes after the records": data[:-1] + b"x",
    }.get(damage, data)
    is_intact = not damage or (is_active and damage == "bytes after the records")
    with nullcontext() if is_intact else pytest.raises(WalCorrupt):
        check_segment(segment, data)


def test_a_segment_can_be_ended_once_and_then_compacted(wal):
    for _ in range(2):
        wal.end_segment(2)
        assert [number for number in range(5) if wal.has_segment(number)] == [1, 2, 3]
    wal.write_base(index := wal.last_index_of(2))
    wal.compact(index)
    assert [number for number in range(5) if wal.has_segment(number)] == [3]


def test_a_compaction_up_to_the_base_deletes_a_segment_without_entries(wal):
    driver = Mock(in_writer=asyncio.to_thread, in_thread=asyncio.to_thread)
    for sequence in (2, 3):
        wal.end_segment(sequence)
        asyncio.run(compact_log(driver, wal, wal.last_index_of(sequence)))
        assert not wal.has_segment(sequence)


def test_an_entry_that_is_appended_during_the_call_has_no_fingerprint_yet(wal):
    wal.entries = Mock(return_value=[Entry(1, 4, EntryKind.NOOP, b"")])  # the writer thread wins the race
    assert wal.read_fingerprint(4) is None
