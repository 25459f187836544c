"""Tracking of the open fragment sequence, and removal of the orphaned fragments of aborted transactions."""

from __future__ import annotations

from raftstorage.node.engine.blob_data.blobs import Blobs
from raftstorage.node.engine.fragments.sequence import FragmentSequence, decode_sequence
from raftstorage.node.engine.schema import (
    ORPHANED_KEY,
    STAGING_KEY,
    chunk_keys,
    orphaned_key,
    page_key,
    read_page,
    read_record_header,
    seal,
    unseal,
)
from raftstorage.node.engine.state import EngineState, OrphanedFragments
from raftstorage.node.engine.store.kv import Change


class Fragments:
    """Tracks the open fragment sequence, and removes one page of orphaned fragments per log entry."""

    def __init__(self, state: EngineState, blobs: Blobs) -> None:
        self._state = state
        self._blobs = blobs
        #: The fragment sequence that the last applied entry left open.
        self.open_sequence: FragmentSequence | None = None
        #: Keys of the orphaned records that the entry being applied removes.
        self.being_cleaned: set[bytes] = set()

    def reload(self) -> None:
        """Load the open sequence and the list of orphaned fragments from a newly opened store."""
        sealed = self._state.store.get("meta", STAGING_KEY)
        self.open_sequence = None if sealed is None else decode_sequence(unseal("meta", STAGING_KEY, sealed))
        self._state.orphaned = {}
        self.being_cleaned = set()
        for key, value in self._state.store.scan("meta", ORPHANED_KEY):
            if not key.startswith(ORPHANED_KEY):
                break
            remaining = unseal("meta", key, value)
            first_index = int.from_bytes(key[len(ORPHANED_KEY) :], "big")
            self._state.orphaned[first_index] = OrphanedFragments(
                remaining[:8], int.from_bytes(remaining[8:], "big")
            )

    def belongs_to(self, key: bytes, sequence: FragmentSequence) -> bool:
        sealed = self._state.store.get("records", key)
        return sealed is not None and read_record_header(key, sealed).first_fragment == sequence.first_index

    def is_staged(self, oid: bytes) -> bool:
        """Return whether the open fragment sequence has written the object."""
        return self.open_sequence is not None and self.belongs_to(oid + self.open_sequence.tid, self.open_sequence)

    def abort_sequence(self, changes: list[Change]) -> None:
        """Abort the open fragment sequence, if there is one, and mark its records as orphaned."""
        if self.open_sequence is not None:
            self.mark_orphaned(self.open_sequence, changes)
            self.open_sequence = None
            changes.append(("meta", STAGING_KEY, None))

    @property
    def has_orphans(self) -> bool:
        """Whether orphaned fragments remain on disk. Each applied entry removes one page of them."""
        return bool(self._state.orphaned)

    def mark_orphaned(self, sequence: FragmentSequence, changes: list[Change]) -> None:
        if sequence.pages:
            orphaned = self._state.orphaned[sequence.first_index] = OrphanedFragments(sequence.tid, sequence.pages)
            changes.append(_orphaned_change(sequence.first_index, orphaned))

    def list_orphans(self) -> list[bytes]:
        """Return the keys of the records that the next cleanup reads. There must be orphaned fragments."""
        first_index, orphaned = min(self._state.orphaned.items())
        page = page_key(first_index, orphaned.pages - 1)
        return [oid + orphaned.tid for oid in read_page(page, self._state.require("pages", page))]

    def plan_cleanup(self) -> tuple[list[Change], tuple[int, OrphanedFragments]]:
        """Return the changes that remove one page of the oldest orphaned fragments, and what remains afterwards.

        Call this only if there are orphaned fragments, and pass the second value to `finish_cleanup`. The changes
        must precede the current entry's own changes, which may reuse one of the keys.
        """
        first_index = min(self._state.orphaned)
        orphaned = self._state.orphaned[first_index]
        remaining = orphaned._replace(pages=orphaned.pages - 1)
        page = page_key(first_index, remaining.pages)
        changes: list[Change] = [("pages", page, None), _orphaned_change(first_index, remaining)]
        keys = self.list_orphans()
        self._state.shared.existence.mark_unknown(self._state.number, (key[:8] for key in keys))
        for key in keys:
            sealed = self._state.store.get("records", key)
            header = None if sealed is None else read_record_header(key, sealed)
            if header is not None and header.first_fragment == first_index:
                self.being_cleaned.add(key)
                changes.append(("records", key, None))
                changes += [("data", each, None) for each in chunk_keys(key, header)]
                self._state.shared.wasted_bytes += header.size
                self._state.data_bytes -= header.size
                self._blobs.release_claim(header, changes)
        return changes, (first_index, remaining)

    def finish_cleanup(self, remaining: tuple[int, OrphanedFragments]) -> None:
        """Update the in-memory state after the changes from `plan_cleanup` have been written."""
        self.being_cleaned.clear()
        first_index, orphaned = remaining
        if orphaned.pages:
            self._state.orphaned[first_index] = orphaned
        else:
            del self._state.orphaned[first_index]


def _orphaned_change(first_index: int, orphaned: OrphanedFragments) -> Change:
    value = seal(orphaned.tid + orphaned.pages.to_bytes(4, "big")) if orphaned.pages else None
    return "meta", orphaned_key(first_index), value
