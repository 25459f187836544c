"""Reclamation of the disk space that packs, dropped databases and abandoned uploads leave behind.

The databases of a node share their files, so one pass serves them all. This is local work and does not affect
replicated state.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from raftstorage.node.engine.blob_data.linked_files import LinkedFiles
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.reclaim_counters import CHECKED_FILES, WASTED_BYTES
from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.state import SharedState
from raftstorage.node.engine.store.kv import Change, scan_prefix
from raftstorage.node.engine.store.slots import slot_ranges
from raftstorage.node.engine.types import EngineError, OperationInterrupted

#: Disk space is reclaimed once this many bytes have been deleted outside of packs.
MAX_WASTED_BYTES = 64 << 20
#: The same once blobs are offloaded. The rest of the data may be small, and Raft snapshots include wasted bytes.
MAX_WASTED_BYTES_WHEN_OFFLOADING = 16 << 20

_UNRECLAIMED_KEY = b"unreclaimed"


class Deletions(NamedTuple):
    """What one pass reclaims.

    `packs` has the ids of finished packs, and `dropped` the slots of dropped databases, both by database number.
    `wasted_bytes` is the size of the other deletions.
    """

    packs: dict[int, bytes]
    dropped: dict[int, int]
    wasted_bytes: int


class SpaceReclaimer:
    """Tracks which deleted data still occupies disk space, and frees that space. `engines` is by number."""

    def __init__(self, shared: SharedState, engines: Mapping[int, Engine], linked_files: LinkedFiles) -> None:
        self._shared = shared
        self._engines = engines
        self._linked_files = linked_files
        self._dropped: dict[int, int] = {}

    def reload(self) -> None:
        """Load the wasted bytes and the list of dropped databases from a newly opened store."""
        self._shared.wasted_bytes = WASTED_BYTES.read(self._shared.store)
        self._dropped = {}
        for key, sealed in scan_prefix(self._shared.store, "packing", _UNRECLAIMED_KEY):
            number = int.from_bytes(key[len(_UNRECLAIMED_KEY) :])
            self._dropped[number] = int.from_bytes(unseal("packing", key, sealed))

    def record_drop(self, number: int, slot: int, changes: list[Change]) -> None:
        """Remember, also across a restart, that the space of a dropped database must be reclaimed."""
        self._dropped[number] = slot
        changes.append(("packing", _unreclaimed_key(number), seal(slot.to_bytes(2))))

    @property
    def has_reclaimable_space(self) -> bool:
        """Whether deleted data may occupy a significant amount of disk space."""
        engines = self._engines.values()
        if self._dropped or any(engine.packs.has_reclaimable_space for engine in engines):
            return True
        # A pack that is in progress is followed by a pass anyway. With several databases there may always be such
        # a pack, so wait only if all databases are being packed.
        limit = MAX_WASTED_BYTES_WHEN_OFFLOADING if self._shared.offload_state.epoch else MAX_WASTED_BYTES
        is_due = self._shared.wasted_bytes >= limit or self._linked_files.is_cleanup_due
        return is_due and not all(engine.packs.is_removing for engine in engines)

    def pending_deletions(self) -> Deletions:
        """Return the deletions that a pass would reclaim if it started now."""
        packs = {
            number: engine.pack.pack_id
            for number, engine in self._engines.items()
            if engine.packs.has_reclaimable_space
        }
        return Deletions(packs, dict(self._dropped), self._shared.wasted_bytes)

    def reclaim_space(self, deletions: Deletions) -> Iterator[int]:
        """Free the disk space of deleted keys and blobs, wherever the gain justifies rewriting the files.

        Advance the iterator in a worker thread, because a step may take seconds; entries may be applied meanwhile.
        Each step yields 0, or the number of bytes of free disk space that were missing, in which case the step did
        nothing. Raises OperationInterrupted if the store is replaced.
        """
        store = self._shared.store
        emptied = [each for slot in deletions.dropped.values() for each in slot_ranges(slot)]
        steps = itertools.chain(store.reclaim_space(emptied), self._linked_files.remove_unused_files(store))
        try:
            for missing_bytes in steps:
                yield missing_bytes
                if store is not self._shared.store:
                    raise OperationInterrupted
        except EngineError as error:
            if store is self._shared.store:
                raise
            raise OperationInterrupted from error  # The store was replaced and closed.

    def mark_reclaimed(self, deletions: Deletions) -> None:
        """Record that a pass for `deletions` is complete. Like applying an entry, this writes."""
        for number, pack_id in deletions.packs.items():
            if number in self._engines:
                self._engines[number].packs.mark_reclaimed(pack_id)
        shared = self._shared
        self._dropped = {n: slot for n, slot in self._dropped.items() if n not in deletions.dropped}
        # Later deletions need another pass. A snapshot may have lowered the count since the last step.
        shared.wasted_bytes = max(0, shared.wasted_bytes - deletions.wasted_bytes)
        changes: list[Change] = [("packing", _unreclaimed_key(number), None) for number in deletions.dropped]
        changes.append(WASTED_BYTES.as_change(shared.wasted_bytes))
        changes.append(CHECKED_FILES.as_change(self._linked_files.checked_count))
        shared.store.write(changes)


def _unreclaimed_key(number: int) -> bytes:
    return _UNRECLAIMED_KEY + number.to_bytes(8)
