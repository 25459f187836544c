"""The exact on-disk format, and compatibility with format 1."""

from __future__ import annotations

import struct
from pathlib import Path

import pytest
from raftstorage.node.raft.types import Entry, EntryKind, HardState
from raftstorage.node.wal import Wal, WalCorrupt, WalError
from raftstorage.node.wal import format as fmt
from raftstorage.node.wal.files import SystemFiles

from tests.unit.node.wal.log_directory import cut, entry, opened, reopened
from tests.unit.node.wal.log_model import State, observed

#: Two segments as the last version with format 1 wrote them; zeros up to 256 bytes follow.
FORMAT_1 = [
    "5261667457414c0000000001000000000000000100000000000001000000000000000001000000000000000001010101010101010101010101"
    "010101fc8ddace00000010015433e0c1000000000000000000000000000000000000000803f4f436da00000000000000590000000803dd3778"
    "aa000000000000006a00000010013e96518e0000000000000001000000000000000200000011025d9665780000000000000001000000000000"
    "00010200000008035b015e7700000000000000ae000000100166a395cc000000000000000200000000000000030000001402c2dc3e98000000"
    "000000000100000000000000020174776f",
    "5261667457414c0000000001000000000000000200000000000001000000000000000003000000000000"
    "00f502020202020202020202020202"
    "020202b43290f90000001001bc08ad2f000000000000000200000000000000030000000803f3f9e32d00000000000000590000001602e5b532"
    "60000000000000000200000000000000030174687265650000000803a5d24f3c0000000000000089",
]
OLD_ENTRIES = (
    Entry(1, 1, EntryKind.NOOP),
    Entry(1, 2, EntryKind.COMMAND, b"two"),
    Entry(2, 3, EntryKind.COMMAND, b"three"),
)


class Salted(SystemFiles):
    def salt(self, length: int) -> bytes:
        return b"s" * length


def test_the_bytes_of_a_segment_that_starts_after_a_base(tmp_path: Path) -> None:
    wal = Wal.open(tmp_path, segment_bytes=256, files=Salted())
    wal.reset(0x0102, 7, HardState(8, 3))
    wal._release()
    (data,) = (path.read_bytes() for path in tmp_path.glob("*2.segment"))
    assert data[:12] == b"RaftWAL\0" + struct.pack(">I", 2)
    begin = data[fmt.HEADER_BYTES : fmt.PREAMBLE_BYTES].hex()
    assert begin == (
        "0000001001ea4af9e200000000000000080000000000000003"  # term 8, vote 3
        "0000001004f29ed6ff00000000000001020000000000000007"  # index 258, term 7
    )
    assert not any(data[fmt.PREAMBLE_BYTES :])


def old_log(directory: Path, segments: int = 2) -> None:
    for sequence, text in enumerate(FORMAT_1[:segments], 1):
        data = bytes.fromhex(text)
        (directory / f"{sequence:016d}.segment").write_bytes(data + bytes(256 - len(data)))


@pytest.mark.parametrize("segments", [1, 2])
def test_a_log_of_format_1_opens_and_continues_in_a_new_segment(tmp_path: Path, segments: int) -> None:
    old_log(tmp_path, segments)
    known = State((0, 0), OLD_ENTRIES[: segments + 1], HardState(2, 3))
    wal = opened(tmp_path)
    assert observed(wal) == known
    old = sorted(tmp_path.glob("*.segment"))[:segments]
    assert [path.read_bytes().rstrip(b"\0").hex() for path in old] == FORMAT_1[:segments]
    wal.write(None, [entry(known.last + 1, 3)])
    wal.close()
    assert reopened(tmp_path) == State((0, 0), (*known.entries, entry(known.last + 1, 3)), HardState(2, 3))
    wal = opened(tmp_path)
    assert cut(wal, known.last) == segments * 256
    wal.close()
    assert reopened(tmp_path) == State(
        (known.last, known.term(known.last)), (entry(known.last + 1, 3),), known.vote
    )


def test_a_missing_segment_of_format_1_is_corruption(tmp_path: Path) -> None:
    old_log(tmp_path)
    (tmp_path / "0000000000000001.segment").unlink()
    with pytest.raises(WalCorrupt, match="entries 1 to 2 are missing"):
        opened(tmp_path)


def test_a_segment_of_format_1_holds_no_base(tmp_path: Path) -> None:
    old_log(tmp_path, 1)
    path = tmp_path / "0000000000000001.segment"
    data = path.read_bytes()
    end = len(bytes.fromhex(FORMAT_1[0]))
    seed = fmt.seed(fmt.Header.unpack(data, path).salt)
    # The log was not closed, so there is space for a small record after its last record.
    header = fmt.Header(1, 512, 1, 0, b"\1" * 16, version=1).pack()
    path.write_bytes((header + data[len(header) : end] + fmt.base(seed, end, 1, 1)).ljust(512, b"\0"))
    with pytest.raises(WalCorrupt, match="unknown type 4"):
        opened(tmp_path)


def test_a_file_of_another_format_or_name_is_refused(tmp_path: Path) -> None:
    opened(tmp_path).close()
    (path,) = tmp_path.glob("*.segment")
    data = path.read_bytes()
    path.write_bytes(data[:8] + struct.pack(">I", fmt.FORMAT + 1) + data[12:])
    (temporary := tmp_path / "0000000000000002.new").touch()
    with pytest.raises(WalError, match=f"format {fmt.FORMAT + 1}; this version supports formats 1 to 2") as no:
        opened(tmp_path)
    assert not isinstance(no.value, WalCorrupt)
    assert temporary.exists(), "the log of a newer release must be left untouched"
    path.write_bytes(b"something else" + data[14:])
    with pytest.raises(WalCorrupt, match="not a log segment"):
        opened(tmp_path)
    path.write_bytes(data)
    path.rename(path.with_name("0000000000000002.segment"))
    with pytest.raises(WalCorrupt, match="was expected"):
        opened(tmp_path)
