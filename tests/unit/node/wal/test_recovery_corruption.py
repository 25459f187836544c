"""Corruption anywhere in a log is either detected or harmless. After the last mark, it is truncated."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import event, given
from hypothesis import strategies as st
from raftstorage.node.raft.types import HardState
from raftstorage.node.wal import Wal, WalCorrupt, WalError
from raftstorage.node.wal import format as fmt
from raftstorage.node.wal.segment import Segment

from tests.simulation.disk import LOG, SECTOR, SimFiles
from tests.support.fuzzing import explore
from tests.unit.node.wal.log_directory import entry, filled, opened, reopened
from tests.unit.node.wal.log_model import SEGMENT, State, batches, observed, outcomes, writes_of


def quiet(name: str) -> None: ...


class Disk:
    """The files of a log that was written, compacted and abandoned, and the offset of its last batch.

    In `made`, a list is a batch, a non-negative number compacts the log down to that many entries, and a negative
    number installs a snapshot that far ahead. `possible` holds the states with some or all of the last batch lost.
    """

    def __init__(self, made: list[Any], closed: bool, seed: int) -> None:
        self.files = SimFiles(random.Random(seed), quiet)
        wal = Wal.open(LOG, segment_bytes=SEGMENT, files=self.files)
        self.possible = [observed(wal)]
        for term, step in enumerate(made, 1):
            before, end = observed(wal), (wal._current.sequence, wal._current.end)
            possible = self.make(wal, step, term)
            if end != (wal._current.sequence, wal._current.end):
                self.possible = possible or list(
                    outcomes(before, writes_of(step, before.base[0], before.last, term))
                )
                if not possible:
                    # the base that covers the deleted segments is no longer in the last batch
                    wal.remove_obsolete_segments()
        self.state = observed(wal)
        if closed:
            self.possible = [self.state]
            wal.close()
        self.last = wal._current.path
        self.mark = max(fmt.PREAMBLE_BYTES, *self.records(self.last, fmt.MARK), 0)
        self.files.kill()

    def make(self, wal: Wal, step: Any, term: int) -> list[State]:
        """Return the states that result if part of the write is lost, or nothing if the batch determines them."""
        before = observed(wal)
        if not isinstance(step, int):
            wal.write_many(writes_of(step, before.base[0], before.last, term))
            return []
        if step < 0:
            wal.reset(before.last - step, term, HardState(term, 1))
            wal.compact(before.last - step)
            return [observed(wal)]  # not a batch: the segment gets its name only when it is durable
        index = max(before.base[0], before.last - step)
        wal.write_base(index)
        wal.compact(index)
        return [before, observed(wal)]

    def paths(self) -> list[Path]:
        return sorted(self.files._files)

    def records(self, path: Path, kind: int = 0) -> list[int]:
        """Return the offsets of a segment's records of type `kind`, or of all records if `kind` is 0."""
        data = bytes(self.files._files[path].content)
        seed = fmt.seed(fmt.Header.unpack(data, path).salt)
        return [at for at, each, _ in fmt.records(data, fmt.HEADER_BYTES, seed) if kind in (0, each)]

    def durable(self, path: Path) -> int:
        """Return the number of bytes of a segment that precede the last mark."""
        return self.mark if path == self.last else len(self.files._files[path].content)

    def change(self, path: Path, alter: Callable[[bytearray], None]) -> bool:
        """Alters what the disk holds; False when that changed nothing."""
        file = self.files._files[path]
        before = bytes(file.content)
        alter(file.content)
        file.durable[:] = file.content
        return bytes(file.content) != before

    def holders(self) -> set[Path]:
        """Segments that hold an entry."""
        wal = Wal.open(LOG, segment_bytes=SEGMENT, cache_bytes=0, files=copy.deepcopy(self.files))
        located = (wal._index._packed_position(entry.index) >> 40 for entry in self.state.entries)
        return {LOG / Segment.name(sequence) for sequence in located}

    def reopen(self) -> State:
        wal = Wal.open(LOG, segment_bytes=SEGMENT, cache_bytes=0, files=self.files)
        found = observed(wal)
        wal.close()
        return found


steps = st.one_of(batches, batches, st.integers(-3, 6))
disks = st.builds(Disk, st.lists(steps, min_size=1, max_size=8), st.booleans(), st.integers(0, 1 << 16))


def damage(draw: st.DrawFn | Any, disk: Disk, path: Path, low: int, high: int) -> str:
    """Corrupt the bytes low .. high - 1. Returns a description, or "" if nothing changed."""
    kind = draw(st.sampled_from(["flip", "flip", "bytes", "zeros", "sector", "tail", "copy"]))
    at = draw(st.integers(low, high - 1))
    size = min(draw(st.integers(1, SECTOR)), high - at)
    source = disk.files._files[draw(st.sampled_from(disk.paths()))].content
    new = bytes(size)
    if kind == "flip":
        size, new = 1, bytes([disk.files._files[path].content[at] ^ 1 << draw(st.integers(0, 7))])
    elif kind == "bytes":
        new = draw(st.binary(min_size=1, max_size=min(size, 16)))
    elif kind == "sector":
        at = max(low, at - at % SECTOR)
        new = bytes(min(SECTOR, high - at))
    elif kind == "tail":  # zeros from a record's first byte on look like a clean end
        at = draw(st.sampled_from([start for start in disk.records(path) if low <= start < high] or [low]))
        new = bytes(high - at)
    elif kind == "copy":  # a misdirected write
        begin = draw(st.integers(0, len(source) - size))
        new = bytes(source[begin : begin + size])

    def alter(content: bytearray) -> None:
        content[at : at + len(new)] = new

    return f"{kind} at {at}" if disk.change(path, alter) else ""


@given(disk=disks, data=st.data())
def damage_before_the_last_mark(disk: Disk, data: st.DataObject) -> None:
    path = data.draw(st.sampled_from(disk.paths()))
    how = damage(data.draw, disk, path, 0, disk.durable(path))
    try:
        found = disk.reopen()
    except WalError as error:
        event("refused")
        assert how
        assert str(path) in str(error)
        assert not disk.files._open
        if isinstance(error, WalCorrupt):
            assert (error.file, f"offset {error.offset}" in str(error)) == (path, True)
        else:
            assert "has log format" in str(error)
    else:
        event("changed nothing")
        assert found == disk.state


def test_corruption_before_the_last_mark_is_detected_or_harmless() -> None:
    explore(damage_before_the_last_mark, 250)


@given(disk=disks, data=st.data())
def damage_behind_the_last_mark(disk: Disk, data: st.DataObject) -> None:
    damage(data.draw, disk, disk.last, disk.mark, len(disk.files._files[disk.last].content))
    found = disk.reopen()
    assert found in disk.possible
    assert disk.reopen() == found


def test_corruption_of_the_last_batch_only_truncates_it() -> None:
    explore(damage_behind_the_last_mark, 100)


@given(disk=disks, data=st.data())
def another_length(disk: Disk, data: st.DataObject) -> None:
    path = data.draw(st.sampled_from(disk.paths()))
    size = len(disk.files._files[path].content)
    new = data.draw(st.integers(0, size - 1) | st.integers(size + 1, 2 * size))
    file = disk.files._files[path]
    for each in (file.content, file.durable):
        each[new:] = bytes(max(0, new - size))
    with pytest.raises(WalCorrupt) as refused:
        disk.reopen()
    assert refused.value.file == path


def test_a_segment_of_another_length_is_refused() -> None:
    explore(another_length, 50)


@given(disk=disks, data=st.data())
def missing_segments(disk: Disk, data: st.DataObject) -> None:
    """Check that a missing segment is detected if it held an entry.

    Without any other segment, the log is either unchanged or refused: recovery cannot know that a missing segment
    held only entries that were later replaced.
    """
    older = [path for path in disk.paths() if path != disk.last]
    gone = data.draw(st.sets(st.sampled_from(older))) if older else set()
    needed = disk.holders()
    for path in gone:
        del disk.files._files[path]
    if gone & needed:
        event("refused")
        with pytest.raises(WalCorrupt):
            disk.reopen()
        return
    event("not needed" if gone else "nothing was missing")
    with suppress(WalCorrupt) if gone else nullcontext():
        assert disk.reopen() == disk.state


def test_a_missing_segment_is_refused_if_it_held_an_entry() -> None:
    explore(missing_segments, 100)


@given(disk=disks, data=st.data())
def damage_under_an_open_log(disk: Disk, data: st.DataObject) -> None:
    wal = Wal.open(LOG, segment_bytes=SEGMENT, cache_bytes=0, files=disk.files)
    path = data.draw(st.sampled_from(disk.paths()))
    damage(data.draw, disk, path, 0, len(disk.files._files[path].content))
    for written in disk.state.entries:
        index = written.index
        try:
            assert wal.entries(index, index + 1, 0) == [written]
        except WalCorrupt as error:
            event("refused")
            assert error.file == path and f"entry {index}" in str(error)


def test_corruption_of_an_open_log_never_returns_wrong_data() -> None:
    explore(damage_under_an_open_log, 50)


@pytest.mark.parametrize("kind", ["entry", "vote"])
def test_a_stale_record_with_a_valid_checksum_is_not_returned_as_the_entry(tmp_path: Path, kind: str) -> None:
    """A disk that loses a write may return a record of a torn batch that had the same offset."""
    with closing(filled(tmp_path, 2)) as wal:
        path, name, offset = wal.locate_entry(2)
        seed, start = fmt.seed(bytes.fromhex(name)), offset - fmt.RECORD_HEADER_BYTES - fmt.ENTRY_HEADER_BYTES
        stale = {"entry": fmt.entry(seed, start, entry(3)), "vote": [fmt.state(seed, start, HardState(1, 2))]}
        with path.open("r+b") as file:
            file.seek(start)
            file.writelines(stale[kind])
        with pytest.raises(WalCorrupt, match="entry 2"):
            wal.entries(2, 3, 0)


def test_zeroed_tail_of_an_earlier_segment_is_refused_and_nothing_is_truncated(tmp_path: Path) -> None:
    with closing(filled(tmp_path, 6)) as wal:
        path, _, offset = wal.locate_entry(2)
        start = offset - fmt.RECORD_HEADER_BYTES - fmt.ENTRY_HEADER_BYTES
        data = path.read_bytes()
        path.write_bytes(data[:start].ljust(len(data), b"\0"))
        with pytest.raises(WalCorrupt, match="entry 2"):
            wal.entries(2, 3, 1 << 20)
    before = {each: each.read_bytes() for each in tmp_path.glob("*.segment")}
    with pytest.raises(WalCorrupt, match="the records end here"):
        reopened(tmp_path)
    assert {each: each.read_bytes() for each in before} == before


@pytest.mark.parametrize("place", ["last record", "unused space"])
def test_damage_after_the_last_mark_of_an_earlier_segment_is_no_torn_write(tmp_path: Path, place: str) -> None:
    with closing(filled(tmp_path, 6)) as wal:
        path, _, offset = wal.locate_entry(2)
    data = bytearray(path.read_bytes())
    data[offset if place == "last record" else -1] ^= 1
    path.write_bytes(data)
    with pytest.raises(WalCorrupt, match="has a successor") as refused:
        reopened(tmp_path)
    assert refused.value.file == path and path.read_bytes() == data


def test_damage_to_an_entry_that_a_restart_has_recovered_is_no_torn_write(tmp_path: Path) -> None:
    filled(tmp_path, 1)._release()  # like a crash, this writes no final mark
    wal = opened(tmp_path)
    path, _, offset = wal.locate_entry(1)
    wal._release()
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)
    with pytest.raises(WalCorrupt):
        reopened(tmp_path)
    assert path.read_bytes() == data
