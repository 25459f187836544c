"""The content that the grid writes. It follows from numbers, so the oracle knows it without the product."""

from __future__ import annotations

import random
from collections.abc import Iterator

from persistent.mapping import PersistentMapping
from ZODB.blob import Blob
from ZODB.serialize import ObjectWriter

#: A site begins with the root, the shared counter, the bystander's object and two containers. Only they change
#: beside an operation. The pages follow.
COUNTER_OID, FIRST_PAGE_OID = 1, 5
MIN_PAGES = 1000
LARGE_RECORDS = 400
FURTHER_BLOB_BYTES = 300_000
#: The metadata of an operation's transactions.
USER, DESCRIPTION, EXTENSION = "ada", "operation", {"request": "/edit"}
BYSTANDER_DESCRIPTION = "bystander"
#: The site's database, and the database into which an import, a restore or a joint commit writes.
DATABASES = SITE_DATABASE, COPY_DATABASE = "site", "copy"
#: The leader keeps all of such a transaction in memory, unless it is above its budget of 128 MiB.
CONCURRENT_RECORDS, CONCURRENT_RECORD_BYTES = 8, 500_000

_NUMBER_MARK = b"########"
_SMALL_RECORD = ObjectWriter().serialize(PersistentMapping(number=_NUMBER_MARK))


def make_bytes(seed: object, size: int) -> bytes:
    """Return `size` bytes that cannot be compressed."""
    return random.Random(str(seed)).randbytes(size)


def _iter_blob_pieces(megabytes: int) -> Iterator[bytes]:
    """Yield a large blob in pieces, so that the client's peak memory is that of the product."""
    return (make_bytes(f"blob {number}", 10**6) for number in range(megabytes))


def create_large_blob(megabytes: int) -> Blob:
    blob = Blob()
    with blob.open("w") as file:
        file.writelines(_iter_blob_pieces(megabytes))
    return blob


def is_large_blob(blob: Blob, megabytes: int) -> bool:
    """Return whether `blob` has the content that `create_large_blob` writes."""
    with blob.open() as file:
        return all(file.read(len(piece)) == piece for piece in _iter_blob_pieces(megabytes)) and not file.read(1)


def make_large_value(number: int, megabytes: int) -> bytes:
    """Return one of the LARGE_RECORDS values that have `megabytes` together."""
    return make_bytes(number, megabytes * 10**6 // LARGE_RECORDS)


def make_small_record(number: int) -> bytes:
    """Return a valid record. Pickling each would take longer than the commit."""
    return _SMALL_RECORD.replace(_NUMBER_MARK, b"%08d" % number)


def make_concurrent_records(writer: int) -> list[bytes]:
    """Return the records of one of the concurrent large commits."""
    values = (make_bytes((writer, number), CONCURRENT_RECORD_BYTES) for number in range(CONCURRENT_RECORDS))
    return [ObjectWriter().serialize(PersistentMapping(value=value)) for value in values]
