"""The replicated progress of garbage collection, which lets a new leader resume where its predecessor stopped.

The leader finds garbage by marking all reachable objects (see `node.pack.gc`). A page of the mark bitmap covers
1,024 oids with two bits each: *marked* (reachable) and *grey* (marked, but its references are not followed yet).
The pages are stored until all garbage is known.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.kv import Change, DeleteRange, KeySpace
from raftstorage.node.engine.types import ApplyResult, MarkedPage, MarkProgress
from raftstorage.proto import storage_pb2 as pb

#: Maximum number of pages in a MarksCommand.
MAX_PAGES_PER_COMMAND = 250
#: Size in bytes of each of a page's two bitmaps, at one bit per oid.
PAGE_BYTES = 128

_PROGRESS_KEY = b"marking"
_MARKS_KEY = b"marks"
_MARKS_END_KEY = b"markt"


class GcMarks:
    """Stores and reads the mark bitmap of the garbage collection in progress."""

    def __init__(self, state: EngineState) -> None:
        self._state = state

    def apply_marks(self, index: int, command: pb.MarksCommand, changes: list[Change]) -> ApplyResult:
        pack = self._state.pack
        if not pack.collect or pack.is_collected or command.pack_id != pack.pack_id:
            return ApplyResult(
                index, rejection="cannot store GC marks for a pack that has finished or was superseded"
            )
        sizes = {len(bits) for each in command.pages for bits in (each.marked, each.grey)}
        if len(command.pages) > MAX_PAGES_PER_COMMAND or sizes - {PAGE_BYTES} or len(command.tid) not in (0, 8):
            return ApplyResult(index, rejection="malformed GC marks")
        changes += [("packing", _marks_key(each.page), seal(each.marked + each.grey)) for each in command.pages]
        if command.tid:
            changes.append(("packing", _PROGRESS_KEY, seal(command.tid + command.collected)))
        return ApplyResult(index)

    def clear(self, changes: list[Change]) -> None:
        changes += [("packing", _MARKS_KEY, DeleteRange(_MARKS_END_KEY)), ("packing", _PROGRESS_KEY, None)]

    @property
    def mark_progress(self) -> MarkProgress | None:
        """The last saved progress of garbage collection, or None if there is none or collection is complete."""
        sealed = self._state.store.get("packing", _PROGRESS_KEY)
        if sealed is None:
            return None
        value = unseal("packing", _PROGRESS_KEY, sealed)
        return MarkProgress(value[:8], value[8:])

    def read_pages(self, first: int, count: int) -> list[MarkedPage]:
        """Return up to `count` pages, starting at page `first`. Some may be newer than `mark_progress`."""
        found = []
        items = self._state.store.scan("packing", _marks_key(first), _MARKS_END_KEY)
        for key, sealed in itertools.islice(items, count):
            bits = unseal("packing", key, sealed)
            page = int.from_bytes(key[len(_MARKS_KEY) :], "big")
            found.append(MarkedPage(page, bits[:PAGE_BYTES], bits[PAGE_BYTES:]))
        return found


def scan_mark_items(store: KeySpace) -> Iterator[tuple[bytes, bytes]]:
    """Yield all keys and values that this module stores in the `packing` family."""
    return store.scan("packing", _PROGRESS_KEY, _MARKS_END_KEY)


def _marks_key(page: int) -> bytes:
    return _MARKS_KEY + page.to_bytes(8, "big")
