"""The interface between the fuzzer and a parser, and the damage that an input can describe."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from struct import Struct

#: An offset, a kind of edit, and the edit's argument.
_EDIT = Struct(">HBB")
MAX_EDITS = 4


class Harness(ABC):
    """Passes inputs to a parser, and checks the results. The constructor gets an empty directory.

    Attributes:
        modules: The modules, within `raftstorage`, whose coverage guides the fuzzer.
        allowed_errors: The errors with which the parser may refuse an input.
        seeds: Inputs that the parser must accept.
        has_json: Whether to replace whole JSON values too, because most changes of bytes only break the syntax.
    """

    modules: tuple[str, ...]
    allowed_errors: tuple[type[Exception], ...]
    seeds: Sequence[bytes]
    has_json = False
    max_input_bytes = 4096

    @abstractmethod
    def __init__(self, directory: Path) -> None: ...

    @abstractmethod
    def check(self, data: bytes) -> bool:
        """Return whether the parser has accepted the input. Raises AssertionError for a wrong result."""

    def execute(self, data: bytes) -> bool:
        """Like `check`, but return False for an allowed error. Any exception is a finding."""
        try:
            return self.check(data)
        except self.allowed_errors:
            return False


class DamageHarness(Harness):
    """A harness whose inputs are edits for `damage`. The intact file is the oracle, and no seed changes it."""

    seeds = tuple(_EDIT.pack(random.Random(count).getrandbits(16), 0, 0) * count for count in (1, MAX_EDITS))
    max_input_bytes = MAX_EDITS * _EDIT.size


def damage(intact: bytes, edits: bytes) -> bytes:
    """Apply edits that change a byte, flip a bit, fill a range, misplace a write, or truncate the file."""
    data = bytearray(intact)
    for offset, kind, argument in _EDIT.iter_unpack(
        edits[: min(len(edits) // _EDIT.size, MAX_EDITS) * _EDIT.size]
    ):
        if not data:
            break
        at = offset % len(data)
        size = min(argument, len(data) - at)
        match kind % 8:
            case 0 | 1:
                data[at] ^= argument
            case 2 | 3:
                data[at] ^= 1 << argument % 8
            case 4:
                data[at : at + size] = bytes(size)
            case 5:
                data[at : at + size] = b"\xff" * size
            case 6:
                data[at : at + size] = data[max(0, at - size) :][:size]
            case 7:
                del data[at:]
    return bytes(data)


def overwrite(path: Path, data: bytes) -> None:
    """Replace a file's contents. Truncating the file instead would make ext4 write each input to the disk."""
    path.unlink(missing_ok=True)
    path.write_bytes(data)
