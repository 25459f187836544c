"""The log on a disk that has some free space, but not enough for a full segment."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from raftstorage.node.datadir.disk_space import default_reserve
from raftstorage.node.raft.types import Entry, EntryKind, HardState
from raftstorage.node.wal import Wal
from raftstorage.node.wal.wal import MIN_SEGMENT_BYTES, SEGMENT_BYTES

MIB = 1 << 20
WHOLE = 4 * MIB


def entry(index: int, size: int) -> Entry:
    return Entry(1, index, EntryKind.COMMAND, bytes(size))


def leave(free: int, monkeypatch: pytest.MonkeyPatch, number: int = errno.ENOSPC) -> None:
    """Limit the size of each new file."""
    real = os.posix_fallocate

    def allocate(descriptor: int, offset: int, length: int) -> None:
        if length > free:
            real(descriptor, offset, free)  # the allocation may succeed partially
            raise OSError(number, os.strerror(number))
        real(descriptor, offset, length)

    monkeypatch.setattr(os, "posix_fallocate", allocate)


def sizes(directory: Path) -> list[int]:
    return [path.stat().st_size for path in sorted(directory.glob("*.segment"))]


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
def test_a_smaller_segment_is_created_when_space_is_low(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    wal = Wal.open(tmp_path, segment_bytes=WHOLE)
    wal.write(HardState(1, 1), [entry(1, WHOLE - 220)])
    with monkeypatch.context() as patched:
        leave(2 * MIB, patched, number)
        wal.write(HardState(2, 2), [])
        wal.write(None, [entry(2, MIB * 3 // 2)])
        wal.close()
        assert sizes(tmp_path)[1:3] == [WHOLE, MIN_SEGMENT_BYTES]
        wal = Wal.open(tmp_path, segment_bytes=WHOLE)
        assert (wal.last_index(), wal.hard_state) == (2, HardState(2, 2))
        with pytest.raises(OSError, match=os.strerror(number)):
            wal.write(None, [entry(3, 2 * MIB)])
        wal.close()
    wal = Wal.open(tmp_path, segment_bytes=WHOLE)
    wal.write(None, [entry(3, 2 * MIB)])
    wal.close()
    assert sizes(tmp_path)[-1] == WHOLE
    wal = Wal.open(tmp_path)
    assert [each.index for each in wal.entries(1, 4, 64 * MIB)] == [1, 2, 3]
    wal.close()


def test_a_log_that_had_no_space_for_its_first_segment_opens_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        leave(MIB // 2, patched)
        with pytest.raises(OSError, match="No space"):
            Wal.open(tmp_path)
    Wal.open(tmp_path).close()
    assert sizes(tmp_path) == [MIN_SEGMENT_BYTES]


def test_segments_grow_with_their_log(tmp_path: Path) -> None:
    wal = Wal.open(tmp_path, segment_bytes=WHOLE * 3)
    for index in range(1, 20):
        wal.write(None, [entry(index, MIB - 200)])
    wal.close()
    assert sizes(tmp_path) == [MIB, 4 * MIB, 12 * MIB, 12 * MIB]
    wal = Wal.open(tmp_path)
    assert wal.last_index() == 19
    wal.close()


def test_the_reserve_of_a_small_disk_is_less_than_a_segment() -> None:
    assert MIN_SEGMENT_BYTES < default_reserve(512 * MIB) // 4 < SEGMENT_BYTES
