"""What a copy finds in the transactions that it copies, and that every later run must report again."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from raftstorage.ops.inspection.pickle_reader import summarize
from raftstorage.proto.records import LIST_REFERENCE_OPCODES, is_wrapped, unwrap
from raftstorage.proto.util.text import format_count

#: An oid and a tid.
RevisionId = tuple[bytes, bytes]

#: Further missing blobs are only counted, because a wrong blob directory lacks all of them.
MAX_LISTED_BLOBS = 100_000
#: A storage wrapper starts its records with a dot and a letter of its own.
_WRAPPER_MARK, _ZLIB_PREFIX = b".", b".z"
#: The pickled string "m" or "n", with which every strong reference to another database starts.
_FOREIGN_REFERENCE_TAG = re.compile(rb"\x01(?:(?<=[UC\x8c]\x01)|(?<=[XTB]\x01)\0\0\0)[mn]")


@dataclass
class Findings:
    """The findings in all transactions of a target, whichever run has copied them.

    Attributes:
        missing_blobs: The revisions that were copied without their blobs, in the order of their tids.
        unlisted_blobs: The number of further such revisions.
        truncated_tids: The transactions whose user or description was truncated.
        unchecked_records: The number of records that may have blobs, from a source that was opened without blobs.
        is_compressed: zc.zlibstorage has written some records.
        is_transformed: Another storage wrapper has written some records.
        referenced_databases: The names of the other databases that the records refer to.
    """

    missing_blobs: list[RevisionId] = field(default_factory=list)
    unlisted_blobs: int = 0
    truncated_tids: list[bytes] = field(default_factory=list)
    unchecked_records: int = 0
    is_compressed: bool = False
    is_transformed: bool = False
    referenced_databases: set[str] = field(default_factory=set)

    def add_missing_blob(self, oid: bytes, tid: bytes) -> None:
        if len(self.missing_blobs) < MAX_LISTED_BLOBS:
            self.missing_blobs.append((oid, tid))
        else:
            self.unlisted_blobs += 1

    def inspect_record(self, data: bytes) -> None:
        """Register a record's wrapper, and its references to other databases."""
        if data[:1] == _WRAPPER_MARK:
            if data.startswith(_ZLIB_PREFIX):
                self.is_compressed = True
            else:
                self.is_transformed = True
            try:
                data = unwrap(data) if is_wrapped(data) else data
            except ValueError:
                return
        # This avoids parsing nearly all records. The opcodes alone occur in most records with many references.
        if LIST_REFERENCE_OPCODES in data and _FOREIGN_REFERENCE_TAG.search(data):
            references = summarize(data).references
            self.referenced_databases |= {each.database for each in references if each.database and not each.weak}

    def describe_missing_blobs(self) -> Iterator[str]:
        for oid, tid in self.missing_blobs:
            name = f"object {oid.hex()} of transaction {tid.hex()}"
            yield f"{name} is a blob whose file is missing; only its record was copied"
        if self.unlisted_blobs:
            yield f"the files of {format_count(self.unlisted_blobs, 'more blob')} are missing"

    def describe_wrappers(self, blob_advice: str) -> Iterator[str]:
        """Yield the notes for an import whose records the application can read only through a wrapper."""
        if self.unchecked_records:
            records = format_count(self.unchecked_records, "compressed or encrypted record")
            yield (
                f"no blobs were copied, but {records} could not be checked for blobs. If the database has blobs, "
                f"{blob_advice}"
            )
        if self.is_compressed:
            yield (
                "the records are compressed with zc.zlibstorage. Put the application's storage inside a "
                "<zlibstorage> section, even if only its ZEO server had one"
            )
        if self.is_transformed:
            yield (
                "the records are encrypted or encoded by a storage wrapper. Put the application's storage inside "
                "the same wrapper, even if only its ZEO server had one"
            )
