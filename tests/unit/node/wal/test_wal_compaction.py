"""Log compaction: durability, visibility to readers, deletion of segments, and recovery."""

from __future__ import annotations

import itertools
import os
import struct
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from raftstorage.node.raft.types import Entry, EntryKind, HardState
from raftstorage.node.wal import Wal, WalCorrupt, WalError
from raftstorage.node.wal import format as fmt
from raftstorage.node.wal.index import EntryIndex, RecordLocation

from tests.unit.node.wal.log_directory import SEGMENT, cut, entries, entry, filled, opened, reopened, sequences
from tests.unit.node.wal.log_model import State, observed


def test_compaction_removes_entries_for_readers_and_from_disk(tmp_path: Path) -> None:
    wal = filled(tmp_path, 10)
    assert (wal.base, sequences(tmp_path)) == ((0, 0), [1, 2, 3, 4, 5])
    before = wal.bytes_on_disk()
    assert cut(wal, 5) == 2 * SEGMENT
    assert wal.bytes_on_disk() == before - 2 * SEGMENT
    assert sequences(tmp_path) == [3, 4, 5]
    assert observed(wal) == State((5, 1), entries(6, 10), HardState(1, 2))
    assert (wal.first_index(), wal.term(5), wal.term(0)) == (6, 1, 0)
    for below in (1, 4):
        with pytest.raises(IndexError):
            wal.term(below)
    with pytest.raises(IndexError):
        wal.entries(5, 7, 1000)
    assert [index for index in range(12) if wal.locate_entry(index)] == [6, 7, 8, 9, 10]
    wal.close()
    assert reopened(tmp_path) == State((5, 1), entries(6, 10), HardState(1, 2))


def test_bytes_after_an_entry(tmp_path: Path) -> None:
    wal = filled(tmp_path, 10)
    behind = [wal.bytes_after(index) for index in range(11)]
    sizes = [before - after for before, after in itertools.pairwise(behind)]
    assert behind[10] == 0
    assert all(size > len(entry.data) for size, entry in zip(sizes, entries(1, 10), strict=True))
    assert behind[0] <= wal.bytes_on_disk()
    cut(wal, 5)
    assert wal.bytes_after(0) == wal.bytes_after(5) > wal.bytes_after(6)
    wal.close()


def test_a_fully_compacted_log_accepts_new_entries(tmp_path: Path) -> None:
    wal = filled(tmp_path, 4)
    cut(wal, 4)
    assert observed(wal) == State((4, 1), (), HardState(1, 2))
    wal.write(None, [entry(5, 2)])
    wal.close()
    assert reopened(tmp_path) == State((4, 1), (entry(5, 2),), HardState(1, 2))


def test_several_writes_and_a_base_are_one_synced_write_each(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wal = filled(tmp_path, 9)
    events: list[int | str] = []
    pwrite, fdatasync = os.pwrite, os.fdatasync

    def counted(fd: int, data: bytes, offset: int) -> int:
        events.append(len(data))
        return pwrite(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", counted)
    monkeypatch.setattr(os, "fdatasync", lambda fd: (events.append("sync"), fdatasync(fd)))
    wal.write_base(8)
    assert events == [fmt.MARK_BYTES + fmt.BASE_BYTES, "sync"]
    wal.write_base(8)
    wal.write_base(3)
    assert len(events) == 2, "a base that is not newer must not be written"
    wal.write_many([(HardState(1, 0), [entry(10, size=9)]), (None, [entry(11, size=9)]), (HardState(2, 1), [])])
    assert len(events) == 4


def test_a_new_base_takes_effect_only_after_compact(tmp_path: Path) -> None:
    wal = filled(tmp_path, 10)
    with pytest.raises(WalError, match="cannot compact up to"):
        wal.compact(6)
    wal.write_base(6)
    assert (wal.base, wal.remove_obsolete_segments()) == ((0, 0), 0)
    assert observed(wal).entries == entries(1, 10), "entries were removed while a reader may be using them"
    wal.compact(3)
    assert (wal.base, wal.remove_obsolete_segments()) == ((3, 1), SEGMENT)
    assert observed(wal).entries == entries(4, 10)
    wal._release()
    assert reopened(tmp_path).base == (6, 1)


def test_entries_at_or_below_the_base_are_rejected(tmp_path: Path) -> None:
    wal = filled(tmp_path, 6)
    wal.write_base(4)
    with pytest.raises(WalError, match="entry 4 cannot follow entry 6 in a log with base 4"):
        wal.write(None, [entry(4, 2)])
    wal.write(None, [entry(5, 2)])
    with pytest.raises(WalError, match="cannot be the base of a log that ends at 5"):
        wal.write_base(6)
    assert observed(wal).entries == (*entries(1, 4), entry(5, 2))


@pytest.mark.parametrize(("size", "sequence"), [(1 << 10, 1), (8 << 10, 2)])
def test_shorten_replaces_a_large_segment(tmp_path: Path, size: int, sequence: int) -> None:
    wal = Wal.open(tmp_path)
    wal.write(HardState(1, 2), [Entry(1, 1, EntryKind.NOOP, bytes(size))])
    wal.shorten()
    wal.close()
    assert sequences(tmp_path) == [sequence]


def test_shorten_leaves_a_log_as_short_as_a_new_one(tmp_path: Path) -> None:
    wal = filled(tmp_path, 10)
    wal.shorten()
    assert sequences(tmp_path) == [6]
    assert observed(wal) == State((10, 1), (), HardState(1, 2))
    wal.shorten()
    assert sequences(tmp_path) == [6], "a log that is already short must not be rewritten"
    wal.close()
    assert reopened(tmp_path) == State((10, 1), (), HardState(1, 2))


# ---- reset --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("index", "term"),
    [(20, 3), (6, 3), (4, 3)],
    ids=["after the last entry", "at the last entry", "before the last entry"],
)
def test_a_reset_to_a_missing_entry_empties_the_log(tmp_path: Path, index: int, term: int) -> None:
    wal = filled(tmp_path, 6)
    wal.reset(index, term)
    empty = State((index, term), (), HardState(1, 2))
    assert observed(wal) == empty
    assert wal.remove_obsolete_segments() == 0, "old segments must remain until readers have left them"
    with pytest.raises(WalError):
        wal.write(None, [entry(index, term)])
    wal.write(HardState(4, 1), [entry(index + 1, 4)])
    wal._release()
    full = State((index, term), (entry(index + 1, 4),), HardState(4, 1))
    assert len(sequences(tmp_path)) == 4
    assert reopened(tmp_path) == full
    wal = opened(tmp_path)
    assert wal.remove_obsolete_segments() == 3 * SEGMENT
    wal.close()
    assert reopened(tmp_path) == full


@pytest.mark.parametrize("last", [4, 6])
def test_a_reset_to_an_existing_entry_keeps_later_entries(tmp_path: Path, last: int) -> None:
    wal = filled(tmp_path, last)
    wal.reset(4, 1, HardState(5, 3))
    assert observed(wal) == State((0, 0), entries(1, last), HardState(5, 3)), (
        "the new base must take effect only after compact"
    )
    wal.compact(4)
    assert observed(wal) == State((4, 1), entries(5, last), HardState(5, 3))
    wal._release()
    assert reopened(tmp_path) == State((4, 1), entries(5, last), HardState(5, 3))


def test_a_reset_makes_its_hard_state_durable(tmp_path: Path) -> None:
    wal = filled(tmp_path, 3)
    wal.reset(9, 4, HardState(6, 1))
    assert wal.hard_state == HardState(6, 1)
    wal._release()
    assert reopened(tmp_path) == State((9, 4), (), HardState(6, 1))


def test_a_reset_never_goes_back(tmp_path: Path) -> None:
    wal = filled(tmp_path, 6)
    wal.write_base(4)
    for index, term in [(3, 1), (3, 2), (4, 2), (0, 0)]:
        with pytest.raises(WalError, match="the base is"):
            wal.reset(index, term)
    assert observed(wal).entries == entries(1, 6)


def test_a_corrupt_preamble_is_not_treated_as_a_torn_tail(tmp_path: Path) -> None:
    """After a reset, the preamble is durable even if no mark follows it."""
    wal = filled(tmp_path, 3)
    wal.reset(9, 4, HardState(6, 1))
    path = wal._current.path
    wal._release()
    whole = path.read_bytes()
    for offset in range(fmt.PREAMBLE_BYTES):
        path.write_bytes(whole[:offset] + bytes([whole[offset] ^ 4]) + whole[offset + 1 :])
        with pytest.raises(WalError, match=str(path)):
            opened(tmp_path)
    path.write_bytes(whole)
    assert reopened(tmp_path) == State((9, 4), (), HardState(6, 1))


# ---- what a start accepts -----------------------------------------------------------------------------------


@pytest.mark.parametrize("gone", [set(c) for n in range(4) for c in itertools.combinations([1, 2, 3], n)])
def test_any_segments_below_the_base_may_be_missing(tmp_path: Path, gone: set[int]) -> None:
    """A power cut may leave some removals and lose others, in any order."""
    wal = filled(tmp_path, 10)
    wal.write_base(6)
    wal.close()
    for path in list(tmp_path.glob("*.segment")):
        if int(path.stem) in gone:
            path.unlink()
    assert reopened(tmp_path) == State((6, 1), entries(7, 10), HardState(1, 2))
    wal = opened(tmp_path)
    assert wal.remove_obsolete_segments() == (3 - len(gone)) * SEGMENT
    assert sequences(tmp_path) == [4, 5]


@pytest.mark.parametrize(
    ("base", "gone", "missing"), [(5, [3], "6 to 6"), (0, [1], "1 to 2"), (6, [1, 4], "7 to 8")]
)
def test_an_entry_above_the_base_must_not_be_missing(
    tmp_path: Path, base: int, gone: list[int], missing: str
) -> None:
    wal = filled(tmp_path, 10)
    wal.write_base(base)
    wal.close()
    for sequence in gone:
        (tmp_path / f"{sequence:016d}.segment").unlink()
    with pytest.raises(WalCorrupt, match=f"was expected: entries {missing} are missing") as refused:
        opened(tmp_path)
    assert refused.value.file == tmp_path / f"{gone[-1] + 1:016d}.segment"


def test_a_segment_may_begin_with_entries_that_replace_those_of_segments_that_are_gone(tmp_path: Path) -> None:
    wal = filled(tmp_path, 6)
    wal.write(None, [entry(7, size=10)])
    new = tuple(entry(index, 2, 100) for index in range(4, 7))
    wal.write(None, new)
    assert fmt.Header.unpack(wal._current.path.read_bytes(), tmp_path).first_index == 8
    cut(wal, 3)
    assert sequences(tmp_path) == [4]
    wal.close()
    assert reopened(tmp_path) == State((3, 1), new, HardState(1, 2))


def test_a_segment_that_starts_at_the_wrong_index_is_refused(tmp_path: Path) -> None:
    wal = filled(tmp_path, 4)
    path = wal._current.path
    wal.close()
    header = fmt.Header.unpack(path.read_bytes(), path)
    with path.open("r+b") as file:
        file.write(replace(header, first_index=9).pack())
    with pytest.raises(WalCorrupt, match="starts at entry 9, but the previous entry is 2"):
        opened(tmp_path)


def base_of(index: int, term: int) -> Callable[[int, int], bytes]:
    return lambda seed, offset: fmt.base(seed, offset, index, term)


def record_of(kind: int, payload: bytes) -> Callable[[int, int], bytes]:
    return lambda seed, offset: fmt._record(seed, offset, kind, payload)


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (base_of(9, 1), "in a log that ends at entry 6"),
        (base_of(2, 1), "cannot follow base"),
        (base_of(3, 2), "cannot follow base"),
        (base_of(5, 2), "cannot follow base"),
        (base_of(6, 2), "base 6 of term 2"),
        (lambda seed, offset: b"".join(fmt.entry(seed, offset, entry(3, 2, 9))), "in a log with base 3"),
        (record_of(fmt.BASE, b"short"), "requires a buffer"),
        (record_of(fmt.STATE, b"short"), "requires a buffer"),
        (record_of(7, b""), "unknown type"),
        (record_of(fmt.ENTRY, struct.pack(">QQB", 1, 7, 99)), "99 is not a valid EntryKind"),
        (record_of(fmt.ENTRY, struct.pack(">QQB", 1, 8, 1)), "entry 8 cannot follow entry 6"),
    ],
)
def test_an_invalid_record_with_a_valid_checksum_is_refused(
    tmp_path: Path, record: Callable[[int, int], bytes], message: str
) -> None:
    wal = filled(tmp_path, 6)
    wal.write_base(3)
    segment = wal._current
    wal._release()
    with segment.path.open("r+b") as file:
        file.seek(segment.end)
        file.write(record(segment.seed, segment.end))
    with pytest.raises(WalCorrupt, match=message) as refused:
        opened(tmp_path)
    assert (refused.value.file, refused.value.offset) == (segment.path, segment.end)


# ---- where to cut -------------------------------------------------------------------------------------------


def test_compaction_point_by_size(tmp_path: Path) -> None:
    wal = filled(tmp_path, 10)
    batch = fmt.MARK_BYTES + fmt.RECORD_HEADER_BYTES + fmt.ENTRY_HEADER_BYTES + 300
    assert wal.compaction_point(max_bytes=1 << 20) == 0
    assert wal.compaction_point(max_bytes=0) == 10
    assert wal.compaction_point(max_bytes=batch) == 9
    assert wal.compaction_point(max_bytes=3 * batch + 20) == 7
    cut(wal, 7)
    assert wal.compaction_point(max_bytes=1 << 20) == 7
    assert wal.compaction_point(max_bytes=10) == 10
    assert wal.compaction_point() == 7


def test_compaction_point_by_age(tmp_path: Path) -> None:
    now = 100.0
    wal = opened(tmp_path, clock=lambda: now)
    for index in range(1, 7):
        wal.write(None, [entry(index)])
        now += 10
    # Segments got their last entries at 110, 130 and 150.
    assert now == 160
    assert [wal.compaction_point(max_seconds=seconds) for seconds in (60, 50, 49, 30, 29, 9)] == [0, 0, 2, 2, 4, 6]
    assert wal.compaction_point(max_seconds=49, max_bytes=0) == 6
    wal.write_base(3)
    assert wal.compaction_point(max_seconds=9) == 6, "writing a base must not change the age of the entries"
    wal.write(None, [entry(6, 2)])
    assert wal.compaction_point(max_seconds=9) == 5, "an overwritten entry must count as new"
    wal.close()
    wal = opened(tmp_path, clock=lambda: now)
    now += 20
    assert (wal.compaction_point(max_seconds=30), wal.compaction_point(max_seconds=10)) == (3, 6), (
        "recovered entries must count as written at startup"
    )


def test_compacted_entries_are_evicted_as_new_entries_arrive() -> None:
    index = EntryIndex(1 << 20)
    location = RecordLocation(1, 0, 100)
    index.publish([(entry(at, 1, 100), location) for at in range(1, 101)])
    whole = index._recent_bytes
    index.compact(90)
    for at in range(101, 120):
        index.publish([(entry(at, 1, 100), location)])
    assert index._recent_bytes == pytest.approx(whole * 29 / 100)  # 91 to 119
    assert [found for _, found in index.locate(91, 120, 1 << 20)] == [entry(at, 1, 100) for at in range(91, 120)]
    index.publish([(entry(95, 2, 100), location)])  # a leader of a new term replaces the rest
    assert [found.term for _, found in index.locate(94, 96, 1 << 20)] == [1, 2]


# ---- threads ------------------------------------------------------------------------------------------------


def test_readers_see_nothing_before_the_sync_and_do_not_wait_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wal = filled(tmp_path, 3)
    syncing, resume = threading.Event(), threading.Event()
    real = os.fdatasync

    def slow(fd: int) -> None:
        syncing.set()
        assert resume.wait(30)
        real(fd)

    monkeypatch.setattr(os, "fdatasync", slow)
    writer = threading.Thread(target=wal.write, args=(HardState(2, 2), [entry(3, 2), entry(4, 2)]))
    writer.start()
    assert syncing.wait(30)
    seen = observed(wal)
    resume.set()
    writer.join()
    assert seen == State((0, 0), entries(1, 3), HardState(1, 2))
    assert observed(wal) == State((0, 0), (*entries(1, 2), *entries(3, 4, 2)), HardState(2, 2))


def test_reading_concurrently_with_compactions_and_resets(tmp_path: Path) -> None:
    """While the writer appends, compacts and resets, each read returns an intact entry or raises IndexError."""
    wal = Wal.open(tmp_path, segment_bytes=8 << 10, cache_bytes=2 << 10)
    failures: list[BaseException] = []
    durable, forgotten = [0], threading.Event()

    def write() -> None:
        try:
            term = 1
            for round_ in range(60):
                last = wal.last_index()
                wal.write(None, [entry(last + at, term, 100) for at in range(1, 40)])
                if round_ % 7 == 3:
                    term += 1
                    wal.reset(wal.last_index() + 5, term)
                    durable[0] = wal._base[0]
                elif round_ % 3 == 1:
                    wal.write(None, [entry(last + 20, term, 100)])
                    wal.write_base(last + 10)
                    durable[0] = last + 10
                wal.remove_obsolete_segments()
        except BaseException as error:
            failures.append(error)
        finally:
            forgotten.set()

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    writer = threading.Thread(target=write)
    read = missed = 0
    try:
        writer.start()
        while not forgotten.is_set():
            wal.compact(durable[0])
            first, last = wal.first_index(), wal.last_index()
            for index in (first - 1, first, (first + last) // 2, last):
                try:
                    found = wal.entries(index, index + 1, 0)
                    assert found == [entry(index, found[0].term, 100)]
                    read += 1
                except IndexError:
                    missed += 1
    finally:
        sys.setswitchinterval(interval)
        writer.join()
    assert failures == []
    assert read and missed
    final = observed(wal)
    wal.close()
    assert observed(Wal.open(tmp_path)).cut(final.base[0]) == final
