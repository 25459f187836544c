"""Reads a Data.fs directly, without FileStorage's lock and index, and skips corrupt parts as ZODB.fsrecover does.

Each transaction is either read completely or skipped. A transaction stores its length at both ends, so if its
content is corrupt, the length still locates the next transaction. If the length is corrupt too, the file is
searched for the next valid transaction.

Checking all lengths in a large file takes minutes. The end of the intact prefix is therefore saved next to the
file, in Data.fs.checked, and the next check starts there.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import google_crc32c
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.tids import Z64, previous_tid
from raftstorage.proto.util.text import quote_argument
from ZODB.FileStorage.FileStorage import Record, TransactionRecord, packed_version
from ZODB.FileStorage.format import (
    DATA_HDR,
    DATA_HDR_LEN,
    TRANS_HDR_LEN,
    CorruptedDataError,
    CorruptedError,
    FileStorageFormatter,
)
from ZODB.POSException import POSError
from ZODB.utils import maxtid

_MAGIC_LENGTH = len(packed_version)
_PYTHON_2_MAGIC = b"FS21"
_CHUNK_BYTES = 1 << 20
#: Matches the start of a transaction header: any tid, a length below 2**40, and a valid status.
_HEADER = re.compile(rb"(?=.{8}\0{3}.{5}[ pu].{6})", re.DOTALL)
#: The format of Data.fs.checked, excluding its trailing checksum: the inode of Data.fs, and an IntactPrefix.
_CHECKPOINT = struct.Struct(">QQ8s8s")
_DATA_HEADER = struct.Struct(DATA_HDR)
#: A transaction up to this size is read in one call, and its records are kept in memory.
MAX_BUFFERED_TRANSACTION_BYTES = 4 << 20
_UNREADABLE = (CorruptedError, POSError, ValueError, struct.error, UnicodeDecodeError)

#: Receives the number of bytes that a long read has passed since the previous call.
Progress = Callable[[int], object]


def ignore_progress(_count: int) -> None:
    pass


class NotADataFile(Exception):
    """The file does not start with the magic bytes of a Data.fs."""


@dataclass(frozen=True, slots=True)
class Corruption:
    """An unreadable range of `size` bytes at `offset`.

    `harmless` marks an unfinished transaction at the end of the file, which FileStorage truncates when it opens
    the file.
    """

    offset: int
    size: int
    reason: str
    harmless: bool = False

    def __str__(self) -> str:
        return f"at {self.offset}: {self.reason}; {self.size} bytes skipped"


class PackBound:
    """Determines how far a Data.fs was packed, from the status "p" that a pack sets on transactions.

    A pack may have removed transactions up to `tid`, which is just below the first transaction after the last
    packed transaction. `tid` is eight zero bytes if the file was never packed.
    """

    def __init__(self, tid: bytes = Z64) -> None:
        self.tid = tid

    def add(self, tid: bytes, status: str | bytes) -> None:
        if status in ("p", b"p"):
            self.tid = maxtid
        elif self.tid == maxtid:  # the previous transaction had the packed status
            self.tid = previous_tid(tid)


class IntactPrefix(NamedTuple):
    """The intact prefix of a file: its `end` offset, its last `tid`, and the tid of its PackBound as `packed`."""

    end: int = _MAGIC_LENGTH
    tid: bytes = Z64
    packed: bytes = Z64


class _CorruptTransaction(Exception):
    """A transaction is corrupt. `end` is the offset of the next transaction, or 0 if that is unknown."""

    def __init__(self, reason: str, end: int = 0) -> None:
        super().__init__(reason)
        self.end = end


class _UnfinishedTransaction(_CorruptTransaction):
    """A transaction was only partly written. This is harmless at the end of the file."""


class _Transaction(TransactionRecord):  # type: ignore[misc]
    """A transaction of a Data.fs. Unless `records` is set, each iteration reads the records from the file."""

    records: list[Any] | None = None

    def __iter__(self) -> Iterator[Any]:
        found: Iterator[Any] = super().__iter__() if self.records is None else iter(self.records)
        return found


class DataFile(FileStorageFormatter):  # type: ignore[misc]
    """Reads the transactions that a Data.fs contained when it was opened.

    Raises NotADataFile if the file has another format, OSError if it cannot be read, and CommandError if it was
    written by Python 2.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = path.open("rb")
        self._file_name = str(path)
        begin = self._file.read(_MAGIC_LENGTH)
        if begin != packed_version:
            self._file.close()
            if begin == _PYTHON_2_MAGIC:
                raise CommandError(
                    f"{path} was written by Python 2, and Python 3 misreads its strings: convert it "
                    "first, with the application's packages installed: `zodbupdate --pack --convert-py3 "
                    f"--encoding utf8 --encoding-fallback latin1 --file {quote_argument(path)}`. Keep a copy, "
                    "and return to it if that command fails: the file then only seems to be converted",
                    2,
                )
            raise NotADataFile(f"{path} is not a Data.fs")
        self.size = self._file.seek(0, 2)
        self._unfinished = self.size  # the offset at which `scan_headers` found an unfinished transaction
        self._intact = IntactPrefix()
        self._found = _MAGIC_LENGTH, Z64  # where the latest search has ended, and the preceding tid
        #: The offset after the last readable transaction. Set by `scan_headers`.
        self.end = _MAGIC_LENGTH
        self.corruptions: list[Corruption] = []
        #: The corrupt ranges that all iterators have found so far, by offset. The results of `scan_headers` are
        #: left out, because one corrupt tid makes it suspect every later transaction.
        self.known_corruptions: dict[int, Corruption] = {}

    def __enter__(self) -> DataFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._file.close()

    def iterator(self, start: bytes | None = None, stop: bytes | None = None) -> Iterator[Any]:
        """Yield the readable transactions with tids from `start` to `stop`, inclusive.

        Afterwards, `corruptions` lists the unreadable ranges that were encountered. Lengths that `scan_headers`
        has checked are not checked again.
        """
        self.corruptions = []
        position, last = self._found = (_MAGIC_LENGTH, Z64) if start is None else self._find_start(start)
        while position < self.size:
            try:
                header = self._read_valid_header(position, last)
                end = position + header.tlen + 8
                is_selected = header.status != "u" and (start is None or header.tid >= start)
                records = self._read_plain_records(header, position) if is_selected else None
                if is_selected and records is None:
                    self._check_records(header, position)
                # the tid can be trusted, because the records carry the same tid
                if stop is not None and header.tid > stop:
                    return
            except _CorruptTransaction as error:
                position = self._skip_corruption(position, last, error)
                self.known_corruptions[self.corruptions[-1].offset] = self.corruptions[-1]
                continue
            last = header.tid
            if is_selected:
                transaction = _Transaction(
                    header.tid, header.status, header.user, header.descr, header.ext,
                    position + header.headerlen(), position + header.tlen, self._file, position,
                )  # fmt: skip
                transaction.records = records
                yield transaction
            position = end

    def scan_headers(self, progress: Progress = ignore_progress) -> tuple[bytes, bytes]:
        """Scan the transaction headers, and return the last readable tid and the tid of the PackBound.

        Sets `corruptions` to the corrupt ranges that the headers reveal.
        """
        self.corruptions = []
        position, last, bound = self._intact
        packed = PackBound(bound)
        intact, self.end, reported = None, position, 0
        while position < self.size:
            if position - reported >= _CHUNK_BYTES:
                progress(position - reported)
                reported = position
            try:
                header = self._read_valid_header(position, last)
            except _CorruptTransaction as error:
                intact = intact or IntactPrefix(position, last, packed.tid)
                end = self._skip_corruption(position, last, error)
                if self.corruptions[-1].harmless:
                    self._unfinished = position
                position = end
                continue
            if header.status != "u":
                last, self.end = header.tid, position + header.tlen + 8
                packed.add(header.tid, header.status)
            position += header.tlen + 8
        self._intact = intact or IntactPrefix(position, last, packed.tid)
        return last, packed.tid

    def load_checkpoint(self) -> None:
        """Load Data.fs.checked, so that `scan_headers` resumes there, unless a pack has replaced the Data.fs."""
        with suppress(OSError):
            data = self._checkpoint_path.read_bytes()
            if len(data) != _CHECKPOINT.size + 4 or google_crc32c.value(data[:-4]) != int.from_bytes(data[-4:]):
                return
            inode, *known = _CHECKPOINT.unpack(data[:-4])
            intact = IntactPrefix(*known)
            if inode == self._inode() and self.has_transaction_ending_at(intact.end, intact.tid):
                self._intact = intact

    def has_transaction_ending_at(self, end: int, tid: bytes) -> bool:
        """Return whether the transaction `tid` ends at the offset `end`."""
        try:
            return end <= self.size and self._transaction_before(end, maxtid)[1].tid == tid
        except _CorruptTransaction:
            return False

    def save_checkpoint(self) -> None:
        """Save the end of the intact prefix to Data.fs.checked, if the directory is writable."""
        data = _CHECKPOINT.pack(self._inode(), *self._intact)
        with suppress(OSError):
            # Never write through a link, or into another user's file.
            self._checkpoint_path.unlink(missing_ok=True)
            with self._checkpoint_path.open("xb") as file:
                file.write(data + google_crc32c.value(data).to_bytes(4))

    @property
    def _checkpoint_path(self) -> Path:
        return self.path.with_name(self.path.name + ".checked")

    def _inode(self) -> int:
        return os.fstat(self._file.fileno()).st_ino

    def _find_start(self, start: bytes) -> tuple[int, bytes]:
        """Return the offset of the first transaction at or after `start`, and the preceding tid.

        Returns an earlier offset if new corruption is found. The search runs from both ends of the intact prefix
        alternately, so that a position near either end is found quickly. Searches for ascending tids continue
        each other.
        """
        position, last = self._found if self._found[1] < start else (_MAGIC_LENGTH, Z64)
        end, above = self._intact.end, maxtid
        with suppress(_CorruptTransaction):
            while position < end:
                header = self._read_valid_header(position, last)
                if header.tid >= start:
                    break
                position, last = position + header.tlen + 8, header.tid
                begin, header = self._transaction_before(end, above)
                if header.tid < start:
                    if begin == position:
                        break
                    # Check the previous transaction too, in case this header's tid is corrupt.
                    self._transaction_before(begin, header.tid)
                    return end, header.tid
                end, above = begin, header.tid
        return position, last

    def _transaction_before(self, end: int, above: bytes) -> tuple[int, Any]:
        """Return the offset and header of the transaction that ends at `end`.

        Raises _CorruptTransaction unless a transaction with a tid below `above` ends there.
        """
        begin = end - 8 - self._read_num(end - 8) if end > _MAGIC_LENGTH + TRANS_HDR_LEN else 0
        if begin >= _MAGIC_LENGTH:
            header = self._read_valid_header(begin, Z64)
            if begin + header.tlen + 8 == end and header.tid < above:
                return begin, header
        raise _CorruptTransaction("no transaction ends at this offset")

    def _skip_corruption(self, start: int, last: bytes, error: _CorruptTransaction) -> int:
        """Record the corruption at `start`, and return the offset of the next valid transaction."""
        end = error.end or self._find_next(start + 1, last)
        harmless = isinstance(error, _UnfinishedTransaction) and end == self.size
        self.corruptions.append(Corruption(start, end - start, str(error), harmless))
        return end

    # ---- Validation ------------------------------------------------------------------------------------

    def _read_valid_header(self, position: int, last: bytes) -> Any:
        if position == self._unfinished:  # the transaction may have been finished or replaced since the scan
            raise _UnfinishedTransaction("unfinished transaction", self.size)
        try:
            header = self._read_txn_header(position)
        except _UNREADABLE:
            raise _CorruptTransaction("invalid transaction header") from None
        end = position + header.tlen + 8
        fits = header.headerlen() <= header.tlen and end <= self.size
        lengths_match = fits and self._read_num(end - 8) == header.tlen
        if header.status == "c" and not (lengths_match and end < self.size):
            raise _UnfinishedTransaction("unfinished transaction")
        if not lengths_match:
            raise _CorruptTransaction(
                "the transaction's leading and trailing lengths differ" if fits else "invalid transaction length"
            )
        if header.status not in " pu":
            raise _CorruptTransaction(f"invalid transaction status {header.status!r}", end)
        if header.tid <= last:
            raise _CorruptTransaction(f"transaction {header.tid.hex()} is out of order", end)
        return header

    def _read_data_header(self, position: int, oid: bytes | None = None, _file: Any = None) -> Any:
        """Read a data header, and also validate its length and back pointer.

        FileStorageFormatter accepts any length, which could exhaust memory, and any back pointer, which could loop
        forever.
        """
        header = super()._read_data_header(position, oid, _file)
        if position + header.recordlen() > self.size or (not header.plen and header.back >= position):
            raise CorruptedDataError(oid, None, position)
        return header

    def _read_plain_records(self, header: Any, position: int) -> list[Any] | None:
        """Return the records of a small transaction, if all of them are valid and have their own data.

        This is the fast path for most transactions. For any other, it returns None, and `_check_records` decides.
        """
        if header.tlen > MAX_BUFFERED_TRANSACTION_BYTES:
            return None
        self._file.seek(position)
        content = self._file.read(header.tlen)
        records, at = [], header.headerlen()
        while at + DATA_HDR_LEN < len(content):
            oid, tid, _, location, version_length, size = _DATA_HEADER.unpack_from(content, at)
            if tid != header.tid or location != position or version_length or not size:
                return None
            begin = at + DATA_HDR_LEN
            records.append(Record(oid, tid, content[begin : begin + size], None, position + at))
            at = begin + size
        return records if at == len(content) == header.tlen else None

    def _check_records(self, header: Any, position: int) -> None:
        end = position + header.tlen
        at = position + header.headerlen()
        while at < end:
            try:
                record = self._read_data_header(at)
                if record.tid != header.tid or record.tloc != position or at + record.recordlen() > end:
                    raise _CorruptTransaction("it does not belong to its transaction")
                if not record.plen and record.back:
                    if not _MAGIC_LENGTH + TRANS_HDR_LEN <= record.back < at - DATA_HDR_LEN:
                        raise _CorruptTransaction("its back pointer does not point to an earlier record")
                    self._loadBackTxn(record.oid, record.back, False)
                    self.getTxnFromData(record.oid, record.back)
            except (_CorruptTransaction, *_UNREADABLE) as error:
                raise _CorruptTransaction(
                    f"transaction {header.tid.hex()} has an unreadable record at {at} ({error})", end + 8
                ) from None
            at += record.recordlen()

    def _find_next(self, position: int, last: bytes) -> int:
        """Search for the next valid transaction, and return its offset, or the file size if there is none."""
        while position < self.size:
            self._file.seek(position)
            chunk = self._file.read(_CHUNK_BYTES + TRANS_HDR_LEN)
            for match in _HEADER.finditer(chunk):
                if self._is_transaction_start(position + match.start(), last):
                    return position + match.start()
            position += max(1, len(chunk) - TRANS_HDR_LEN + 1)
        return self.size

    def _is_transaction_start(self, position: int, last: bytes) -> bool:
        try:
            header = self._read_valid_header(position, last)
            if header.tlen > header.headerlen():
                record = self._read_data_header(position + header.headerlen())
                return bool(record.tid == header.tid and record.tloc == position)
            end = position + header.tlen + 8
            return end == self.size or self._read_valid_header(end, header.tid) is not None
        except (_CorruptTransaction, *_UNREADABLE):
            return False
