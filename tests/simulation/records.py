"""Wraps the data of simulated clients in ZODB records, so that nodes can find the references in it.

Anywhere in the data, `@` followed by the 16 hexadecimal digits of an oid is a reference. Data such as `#12` is a
`BTrees.Length`.
"""

from __future__ import annotations

import re

from raftstorage.proto.counter_records import read_counter, write_counter

_COUNTER = re.compile(rb"#-?[0-9]+")
_HEAD = b"\x80\x03N.\x80\x03(B"
_REFERENCE = re.compile(rb"@([0-9a-f]{16})")


def referenced_oids(data: bytes) -> list[bytes]:
    """Return the oids that `data` refers to."""
    return [bytes.fromhex(found.decode()) for found in _REFERENCE.findall(data)]


def encode_reference(oid: bytes) -> bytes:
    return b"@" + oid.hex().encode()


def wrap(data: bytes) -> bytes:
    if _COUNTER.fullmatch(data):
        return write_counter(int(data[1:]))
    references = b"".join(b"C\x08" + oid + b"Q" for oid in referenced_oids(data))
    return _HEAD + len(data).to_bytes(4, "little") + data + references + b"t."


def unwrap(record: bytes) -> bytes:
    if (value := read_counter(record)) is not None:
        return b"#%d" % value
    size = int.from_bytes(record[len(_HEAD) : len(_HEAD) + 4], "little")
    return record[len(_HEAD) + 4 :][:size]
