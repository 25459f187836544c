"""The counters that decide when a node reclaims disk space. They are stored, so that a restart keeps them.

They describe the store's files, and so differ between nodes. Releases up to 0.10.0 leave them unchanged, which
only moves one pass to another time.
"""

from __future__ import annotations

from typing import NamedTuple

from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.store.kv import Change, KeyValueStore


class StoredCounter(NamedTuple):
    """A number in the `packing` family. A missing key means 0."""

    key: bytes

    def read(self, store: KeyValueStore) -> int:
        sealed = store.get("packing", self.key)
        return 0 if sealed is None else int.from_bytes(unseal("packing", self.key, sealed))

    def as_change(self, value: int) -> Change:
        return "packing", self.key, seal(value.to_bytes(8)) if value else None


#: See `SharedState.wasted_bytes`.
WASTED_BYTES = StoredCounter(b"wasted")
#: The number of linked files that the last complete cleanup has left.
CHECKED_FILES = StoredCounter(b"checked")
