"""Rewrites the strings of Python 2 in a record, which the codec would take for bytes.

Python 3 loads such a string as text if it is ASCII. `zodbupdate --convert-py3` leaves them if it runs on Python 2.
"""

from __future__ import annotations

import io
import pickle
import pickletools
import re
from collections.abc import Iterator, Set
from typing import NamedTuple

from raftstorage.proto.records import PICKLES_PER_RECORD

#: With more values than this, one scan for the opcodes takes less time than a search for each value.
MAX_SEARCHED_VALUES = 100

_STRING_OPCODES = frozenset({"STRING", "BINSTRING", "SHORT_BINSTRING"})
#: Python 2 also stores oids and times as strings. They have a NUL, or are not ASCII.
_TEXT = re.compile(r"[\x01-\x7f]*")
#: SHORT_BINSTRING or BINSTRING, and the length. A match consumes only the opcode, so it hides no other match.
_STRING_HEADER = re.compile(rb"U(?=(.))|T(?=(....))", re.DOTALL)
_OLD_BUILTINS = pickle.GLOBAL + b"__builtin__\n"


class Rewrite(NamedTuple):
    """A record in which text has the opcodes of Python 3, and the strings of Python 2 that are not text."""

    record: bytes
    binary_strings: set[bytes]


def may_have_strings(record: bytes, values: Set[bytes]) -> bool:
    """Return False if a binary record has none of the values as a string of Python 2. Nothing is parsed."""
    if len(values) > MAX_SEARCHED_VALUES:
        return not values.isdisjoint(_iter_possible_strings(record, {len(value) for value in values}))
    return any(_encode_string(value) in record for value in values)


def _iter_possible_strings(record: bytes, sizes: Set[int]) -> Iterator[bytes]:
    """Yield each string of Python 2 that has one of the sizes, and whatever looks like such a string."""
    for match in _STRING_HEADER.finditer(record):
        length = match[1] or match[2]
        size = int.from_bytes(length, "little")
        if size in sizes:
            start = match.end() + len(length)
            yield record[start : start + size]


def _encode_string(value: bytes) -> bytes:
    if len(value) < 256:
        return pickle.SHORT_BINSTRING + bytes([len(value)]) + value
    return pickle.BINSTRING + len(value).to_bytes(4, "little") + value


def rewrite_strings(record: bytes) -> Rewrite:
    """Return the record as Python 3 would have written its text. Raises ValueError if it is no record."""
    source = io.BytesIO(record)
    parts = []
    binary_strings = set()
    for _ in range(PICKLES_PER_RECORD):
        for opcode, argument, start in pickletools.genops(source):
            part = record[start : source.tell()]
            if opcode.name in _STRING_OPCODES:
                value = str(argument).encode("latin-1")
                is_text = _TEXT.fullmatch(str(argument)) is not None
                code = pickle.BINUNICODE if is_text else pickle.BINBYTES
                part = code + len(value).to_bytes(4, "little") + value
                if not is_text:
                    binary_strings.add(value)
            elif part.startswith(_OLD_BUILTINS):
                part = pickle.GLOBAL + b"builtins\n" + part.removeprefix(_OLD_BUILTINS)
            parts.append(part)
    return Rewrite(b"".join(parts), binary_strings)
