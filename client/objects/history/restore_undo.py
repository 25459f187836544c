"""Refuses the undo of an in-place restore if later commits would leave a collection inconsistent.

Such an undo reverts index records instead of recomputing them. The storage can merge them with later changes, but
cannot index members under another declaration, or check a foreign key.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from raftstorage.client.storage.errors import zodb_errors
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from raftstorage.client.zodb import POSException
from raftstorage.proto.records import may_have_attribute
from raftstorage.proto.tids import next_tid

from ..records.graph import decode_record
from ..records.index_state import INDEXED, WANTED_BY
from ..records.kinds import is_collection_record, is_index_record

if TYPE_CHECKING:
    from ..records.classes import ClassResolver


class RestoreUndoCheck:
    """Compares the transactions `tids`, which are being undone, with all others since the first of them."""

    def __init__(self, storage: Any, classes: ClassResolver, tids: Collection[bytes]) -> None:
        self._storage = storage
        self._classes = classes
        self._tids = set(tids)
        self._unread_tid = min(tids)
        self._has_undone_change = self._has_kept_change = False  # of a collection, an index or a member
        self._is_mergeable = True

    def run(self) -> None:
        """Raise UndoError if the undo is unsafe. A repeated call reads only the transactions that are new."""
        with zodb_errors():
            last = self._storage.cluster.read_point()
        reader = TransactionReader(self._storage.cluster, last, on_pack="raise")
        for transaction in reader.transactions(self._unread_tid, last):
            for record in transaction:
                data = decode_record(self._storage, record.data) or b""
                self._add_record(data, is_undone=transaction.tid in self._tids)
            if self._has_undone_change and self._has_kept_change and not self._is_mergeable:
                raise POSException.UndoError(
                    "collections were changed after the restore, and a declaration or a foreign key is involved, "
                    "so the undo could leave them inconsistent. Restore in place again, to a time just before "
                    "the restore, or undo the later transactions too. Both also revert those later changes"
                )
        self._unread_tid = next_tid(last)

    def _add_record(self, record: bytes, *, is_undone: bool) -> None:
        if is_collection_record(record, self._classes) or may_have_attribute(record, WANTED_BY):
            self._is_mergeable = False
        elif not (is_index_record(record) or may_have_attribute(record, INDEXED)):
            return
        self._has_undone_change |= is_undone
        self._has_kept_change |= not is_undone
