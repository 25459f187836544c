"""The log works on file systems and Python builds that are missing optional features."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.node.wal import Wal
from raftstorage.node.wal.files import SYSTEM

from tests.unit.node.wal.log_directory import entries, filled, reopened

SIZE = (2 << 20) + 4096


@pytest.mark.parametrize("number", [None, errno.EOPNOTSUPP, errno.EINVAL], ids=["macOS", "musl", "musl on NFS"])
def test_a_new_file_is_preallocated_without_posix_fallocate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int | None
) -> None:
    def refuse(*_: object) -> None:
        assert number is not None
        raise OSError(number, os.strerror(number))

    if number is None:
        monkeypatch.delattr(os, "posix_fallocate")
    else:
        monkeypatch.setattr(os, "posix_fallocate", refuse)
    descriptor = SYSTEM.create(tmp_path / "segment", SIZE)
    SYSTEM.sync(descriptor)
    found = os.fstat(descriptor)
    SYSTEM.close(descriptor)
    assert found.st_size == SIZE
    assert found.st_blocks * 512 >= SIZE


def test_no_descriptor_leaks_and_directories_are_synced_like_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done: list[str] = []
    for name in ("close", "fsync", "fdatasync"):
        real = getattr(os, name)
        monkeypatch.setattr(os, name, lambda fd, name=name, real=real: (done.append(name), real(fd)))
    descriptor = SYSTEM.create(tmp_path / "segment", 4096)
    SYSTEM.sync(descriptor)
    SYSTEM.close(descriptor)
    assert done == ["fdatasync", "close"]
    SYSTEM.sync_directory(tmp_path)
    assert done[2:] == ["fsync", "close"]

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "posix_fallocate", full)
    with pytest.raises(OSError, match="No space"):
        SYSTEM.create(tmp_path / "next", 4096)
    assert done[4:] == ["close"]


@pytest.mark.parametrize("has_room", [True, False])
def test_zeros_are_written_ahead_of_small_entries_if_there_is_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_room: bool
) -> None:
    zeroed: list[int] = []
    real = os.pwrite

    def pwrite(descriptor: int, data: bytes, offset: int) -> int:
        if not any(data):
            zeroed.append(offset + len(data))
            if not has_room:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real(descriptor, data, offset)

    wal = Wal.open(tmp_path, segment_bytes=300_000, min_segment_bytes=300_000)
    sizes = [50_000, 50_000, *[1000] * 180]
    entries = [Entry(1, index, EntryKind.COMMAND, b"x" * size) for index, size in enumerate(sizes, 1)]
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", pwrite)
        for entry in entries:
            wal.write(None, [entry])
            assert bool(zeroed) is (entry.index > 2), "zeroing ahead of large entries would write them twice"
    wal.close()
    assert len(zeroed) == 3
    assert zeroed[-1] <= 300_000 == next(tmp_path.glob("*.segment")).stat().st_size
    wal = Wal.open(tmp_path)
    assert list(wal.entries(1, len(entries) + 1, 1 << 20)) == entries
    wal.close()


def test_short_writes_continue_at_the_right_offset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:50], offset))
    filled(tmp_path, 3).close()
    assert tuple(reopened(tmp_path).entries) == entries(1, 3)


def test_a_second_close_does_not_write_to_a_reused_descriptor(tmp_path: Path) -> None:
    wal = filled(tmp_path / "log", 1)
    wal.close()
    with (tmp_path / "other").open("w+b") as other:
        wal.close()
        assert other.read() == b""
