"""Reads and writes pickles the way ZODB does, producing the same bytes as zodbpickle."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any

PROTOCOL = 3


class Pickler(pickle.Pickler):
    """A pickler that writes persistent references.

    `persistent_id(value)` returns the reference for a value, or None to pickle the value inline. This subclass is
    needed because, since Python 3.13, `persistent_id` cannot be assigned on a plain `pickle.Pickler`.
    """

    def __init__(self, file: io.BytesIO, persistent_id: Callable[[Any], Any]) -> None:
        super().__init__(file, PROTOCOL)
        self.persistent_id = persistent_id  # type: ignore[method-assign]


class LenientUnpickler(pickle._Unpickler):
    """An unpickler that decodes Python 2 strings as str if they are ASCII, and as bytes otherwise.

    The C unpickler can only decode all such strings the same way.
    """

    def _decode_string(self, value: bytes) -> str | bytes:
        return value.decode("ascii") if value.isascii() else value


class PeekableBytes(io.BytesIO):
    """A BytesIO with `peek`, which lets the unpickler read a whole record in one call instead of byte by byte."""

    def peek(self, size: int) -> bytes:
        at = self.tell()
        return self.getvalue()[at:] if at else self.getvalue()


def dumps(value: object) -> bytes:
    return pickle.dumps(value, PROTOCOL)


def loads(data: bytes) -> Any:
    """Unpickle trusted data that a client wrote, such as a transaction's extension. This can load any class."""
    try:
        return pickle.loads(data)  # noqa: S301
    except UnicodeDecodeError:
        return LenientUnpickler(io.BytesIO(data)).load()
