"""WAL recovery at startup: keep the durable records, truncate a torn tail, and refuse a corrupt log."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import NamedTuple

from raftstorage.node.raft.types import HardState
from raftstorage.node.wal import format as fmt
from raftstorage.node.wal.files import Files
from raftstorage.node.wal.format import WalCorrupt
from raftstorage.node.wal.index import EntryIndex, RecordLocation
from raftstorage.node.wal.segment import SUFFIX, TEMPORARY, Segment


class RecordedPosition(NamedTuple):
    """What is recorded outside the log: the newest segment's number, and the last entry in the database."""

    sequence: int
    applied_index: int
    applied_term: int


class Recovery:
    """Recovers the log in `directory` after a crash or a clean shutdown.

    `read` fills `index` and sets `segments`, `hard_state` and `base`, and changes no file. `segments` is empty for
    a new log. If `read` raises WalCorrupt, WalError or OSError, it leaves no file open. What it has found is
    durable only after `repair`.
    """

    def __init__(self, files: Files, directory: Path, index: EntryIndex) -> None:
        self._files = files
        self._directory = directory
        # During recovery, the index's base is the entry just before the first entry found on disk.
        self._index = index
        self._tail = 0  # offset of the last batch in the most recently read segment
        self._last_batch = b""
        self._gap = (directory, "")  # path and error text of the latest segment whose predecessor is missing
        self.segments: list[Segment] = []
        self.hard_state = HardState()
        self.base = (0, 0)

    def read(self, recorded: RecordedPosition | None = None) -> None:
        names = self._files.names(self._directory)
        paths = [self._directory / name for name in names if name.endswith(SUFFIX)]
        data = b""
        try:
            for path in paths:
                data = self._read(path, last=path == paths[-1])
            if paths:
                if recorded is not None and self.segments[-1].sequence < recorded.sequence:
                    self._replace_lost_base(recorded)
                self._check_missing()
                self._index.compact(*self.base)
                self._last_batch = data[self._tail : self.segments[-1].end]
        except BaseException:
            for segment in self.segments:
                segment.close()
            raise

    def repair(self) -> None:
        """Make what `read` has found durable, and remove a torn write and temporary files. May raise OSError."""
        names = self._files.names(self._directory)
        if names:  # like file contents, directory entries may exist only in the page cache
            self._files.sync_directory(self._directory)
        if self.segments:
            self._rewrite_tail(self.segments[-1], self._last_batch)
        for name in names:
            if name.endswith(TEMPORARY):
                self._files.remove(self._directory / name)

    @property
    def is_marked(self) -> bool:
        """Whether the log ends in a mark, or in a segment's preamble, which needs no mark."""
        return self.segments[-1].end in (self._tail + fmt.MARK_BYTES, fmt.PREAMBLE_BYTES)

    def _read(self, path: Path, *, last: bool) -> bytes:
        """Validate and replay one segment, and return its contents."""
        data = self._files.read_all(path)
        header = fmt.Header.unpack(data, path)
        self._check_header(path, header, data)
        segment = Segment(self._files, path, header, self._files.open(path), fmt.HEADER_BYTES)
        self.segments.append(segment)
        self._read_records(segment, data)
        if data.count(0, segment.end) != len(data) - segment.end:
            behind = fmt.find_mark_after(data, segment.end, segment.seed)
            if behind is not None:
                reason = f"bad record before the durable end (a later batch begins at {behind})"
                raise WalCorrupt(path, segment.end, reason)
            if not last:
                raise WalCorrupt(path, segment.end, "bad record in a segment that has a successor")
        return data

    def _check_header(self, path: Path, header: fmt.Header, data: bytes) -> None:
        """Validate a segment's header, and determine whether the segment continues the previous segment."""
        previous = self.segments[-1] if self.segments else None
        expected = previous.sequence + 1 if previous is not None else 1
        misplaced = f"found segment {header.sequence} where segment {expected} was expected"
        if path.name != Segment.name(header.sequence):
            raise WalCorrupt(path, 0, misplaced)
        follows = header.sequence == expected
        if follows and previous is not None and previous.end != header.previous_end:
            reason = (
                f"the records end here, but the next segment's header says that they end at {header.previous_end}"
            )
            raise WalCorrupt(previous.path, previous.end, reason)
        if len(data) != header.size:
            reason = f"the file has {len(data)} bytes, expected {header.size}"
            raise WalCorrupt(path, min(len(data), header.size), reason)
        base = _read_initial_base(path, header, data)
        before, last = header.first_index - 1, self._index.last_index()
        if base is not None and base[0] == before:
            # This segment is self-contained, so discard the earlier entries. A snapshot may have replaced them, in
            # which case a jump in the indexes is not a gap.
            self._index.reset(*base)
        elif not follows:
            self._gap = path, misplaced
            self._index.reset(before, 0)
        elif before != last:
            raise WalCorrupt(
                path, 0, f"the segment starts at entry {header.first_index}, but the previous entry is {last}"
            )

    def _read_records(self, segment: Segment, data: bytes) -> None:
        self._tail = segment.end
        for offset, kind, payload in fmt.records(data, segment.end, segment.seed):
            segment.end = offset + fmt.RECORD_HEADER_BYTES + len(payload)
            try:
                if kind == fmt.STATE:
                    self.hard_state = fmt.parse_state(payload)
                elif kind == fmt.ENTRY:
                    self._replay_entry(payload, RecordLocation(segment.sequence, offset, segment.end - offset))
                elif kind == fmt.MARK:
                    self._tail = offset
                elif kind == fmt.BASE and segment.version > 1:
                    self._replay_base(*fmt.parse_base(payload))
                else:
                    raise ValueError(f"record of an unknown type {kind}")
            except (ValueError, struct.error) as error:
                # The checksum is valid, so this is neither a disk fault nor a torn write. Do not truncate.
                raise WalCorrupt(segment.path, offset, str(error)) from error

    def _replay_entry(self, payload: bytes, location: RecordLocation) -> None:
        entry, last = fmt.parse_entry(payload), self._index.last_index()
        if not self.base[0] < entry.index <= last + 1:
            raise ValueError(f"entry {entry.index} cannot follow entry {last} in a log with base {self.base[0]}")
        if entry.index <= self._index.base[0]:
            # This entry replaced an entry in a deleted segment, and therefore every entry recovered so far.
            self._index.reset(entry.index - 1, 0)
        self._index.add_recovered(entry, location)

    def _replay_base(self, index: int, term: int) -> None:
        """Replay a BASE record.

        The base must not move backward or past the last entry, and its term must match.
        """
        known = self.base[1] if index == self.base[0] else term
        if self._index.base[0] < index <= self._index.last_index():
            known = self._index.term(index)
        if index < self.base[0] or index > self._index.last_index() or term != known:
            last = self._index.last_index()
            raise ValueError(
                f"base {index} of term {term} cannot follow base {self.base} in a log that ends at entry {last}"
            )
        self.base = (index, term)

    def _replace_lost_base(self, recorded: RecordedPosition) -> None:
        """Start the log at its first remaining entry, if the database covers all earlier entries.

        The latest BASE record is usually in the newest segment, which is missing. The term of a base below the
        applied index is unknown, and is not needed.
        """
        before = self._index.base[0]
        if self.base[0] < before <= recorded.applied_index:
            self.base = before, recorded.applied_term if before == recorded.applied_index else 0

    def _check_missing(self) -> None:
        """Raise WalCorrupt unless the latest base covers every entry that is missing from disk."""
        before = self._index.base[0]
        if before > self.base[0]:
            path, misplaced = self._gap
            reason = f"{misplaced}: entries {self.base[0] + 1} to {before} are missing"
            raise WalCorrupt(path, 0, reason)

    def _rewrite_tail(self, segment: Segment, batch: bytes) -> None:
        """Rewrite and sync the last batch, which may not be durable yet, and zero the rest of the segment.

        Even ranges that read as zeros are rewritten. If an earlier startup zeroed them and its sync failed, the
        zeros exist only in the page cache, and a power loss would bring back unacknowledged records after the new
        records.
        """
        segment.rewrite_to_end(batch, self._tail)


def _read_initial_base(path: Path, header: fmt.Header, data: bytes) -> tuple[int, int] | None:
    """Return the base (index, term) from a segment's preamble, or None for format 1.

    Raises WalCorrupt if the preamble is invalid. It cannot be a torn write, because the segment gets its final
    name only after the preamble is durable.
    """
    if header.version == 1:
        return None
    offset, payload = fmt.HEADER_BYTES, b""
    for wanted, length in (fmt.STATE, fmt.STATE_BYTES), (fmt.BASE, fmt.BASE_BYTES):
        kind, payload = fmt.read_record(data, offset, fmt.seed(header.salt)) or (0, b"")
        if (kind, fmt.RECORD_HEADER_BYTES + len(payload)) != (wanted, length):
            raise WalCorrupt(path, offset, "the segment does not begin with a STATE record and a BASE record")
        offset += length
    return fmt.parse_base(payload)
