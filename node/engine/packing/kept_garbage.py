"""The record of what a garbage collection has left.

It serves only reports, and is no part of the replicated state: a node of an earlier release does not store it.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.store.kv import Change, KeySpace

_KEY = b"kept-garbage"
_RECORD = struct.Struct(">16sQ??")


class KeptGarbage(NamedTuple):
    """The outcome of the collection of the pack `pack_id`.

    Attributes:
        objects: The number of objects that stayed only for other databases' references.
        is_unreadable: Whether the collection ended because it could not follow the references.
        is_filling: Whether it ended because a copy into this database had begun.
    """

    pack_id: bytes = b""
    objects: int = 0
    is_unreadable: bool = False
    is_filling: bool = False

    def as_change(self) -> Change:
        return "packing", _KEY, seal(_RECORD.pack(*self))


def read_kept_garbage(store: KeySpace) -> KeptGarbage:
    sealed = store.get("packing", _KEY)
    return KeptGarbage() if sealed is None else KeptGarbage(*_RECORD.unpack(unseal("packing", _KEY, sealed)))
