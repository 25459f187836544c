"""Rewrites the strings of Python 2 in a record, which the codec would take for bytes.

Python 3 loads such a string as text if it is ASCII. `zodbupdate --convert-py3` leaves them if it runs on Python 2.
"""

from __future__ import annotations

import io
import pickle
import pickletools
import re
from typing import NamedTuple

from raftstorage.proto.records import PICKLES_PER_RECORD
from zodbpickle.pickle import Unpickler

_STRING_OPCODES = frozenset({"STRING", "BINSTRING", "SHORT_BINSTRING"})
#: Python 2 also stores oids and times as strings. They have a NUL, or are not ASCII.
_TEXT = re.compile(r"[\x01-\x7f]*")
_EMPTY_STRING = pickle.SHORT_BINSTRING + b"\0"
_OLD_BUILTINS = pickle.GLOBAL + b"__builtin__\n"


class Rewrite(NamedTuple):
    """A record in which text has the opcodes of Python 3, and the strings of Python 2 that are not text."""

    record: bytes
    binary_strings: set[bytes]


def may_have_strings(record: bytes, *, has_empty_bytes: bool) -> bool:
    """Return False if a binary record has no string of Python 2.

    The unpickler fails at the first string that it must decode, because it gets an unknown encoding. It does not
    decode an empty string, which the codec shows as empty bytes. A crafted record can end the process.
    """
    if has_empty_bytes and _EMPTY_STRING in record:
        return True
    unpickler = Unpickler(io.BytesIO(record), encoding="unknown")
    unpickler.persistent_load = lambda reference: None
    try:
        for _ in range(PICKLES_PER_RECORD):
            unpickler.noload()
    except Exception:  # a malformed pickle can raise any exception
        return True
    return False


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
