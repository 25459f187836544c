"""Checks the segments of a log that is in use, without changing them."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from raftstorage.node.wal import format as fmt
from raftstorage.node.wal.format import WalCorrupt


class SegmentState(NamedTuple):
    """A segment whose records were durable up to the offset `end`. The log may still append to an active one."""

    sequence: int
    path: Path
    end: int
    is_active: bool


def check_segment(segment: SegmentState, data: bytes) -> None:
    """Raise WalError if recovery would refuse `data`, the content of the segment's file, or lose a record."""
    header = fmt.Header.unpack(data, segment.path)
    if (header.sequence, header.size) != (segment.sequence, len(data)):
        raise WalCorrupt(segment.path, 0, f"the header does not describe this file of {len(data)} bytes")
    end = fmt.HEADER_BYTES
    for offset, _kind, payload in fmt.records(data, end, fmt.seed(header.salt)):
        end = offset + fmt.RECORD_HEADER_BYTES + len(payload)
    if end < segment.end:
        raise WalCorrupt(segment.path, end, "a record does not match its checksum")
    if not segment.is_active and data.count(0, end) != len(data) - end:
        raise WalCorrupt(segment.path, end, "unexpected bytes follow the last record")
