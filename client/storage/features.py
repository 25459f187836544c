"""`StorageFeatures`: which optional parts of the storage API a storage has."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftstorage.client.zodb import interfaces


@dataclass(frozen=True, slots=True)
class StorageFeatures:
    """What a storage can do, determined once when a database opens. It describes any ZODB storage or wrapper."""

    #: A `ClientStorage`, or a wrapper that forwards to it. It has `cluster`, `catch_up`, `changes`,
    #: `commit_one_phase`, `contended_commits` and `mark_referenced`.
    has_cluster: bool
    #: Has `discard_pending` and `get_pending_record`, and its `undo` accepts `leave`.
    can_edit_pending: bool
    #: Keeps its own snapshots, with one `new_instance` per connection, like RelStorage.
    has_native_mvcc: bool
    #: Sends invalidations to the object that is passed to `registerDB`.
    has_register_db: bool
    #: Has `load_many_local`, and no wrapper that would have to decode those records.
    has_batch_load: bool
    has_blobs: bool
    has_last_pack: bool
    has_prefetch: bool
    has_record_iternext: bool
    has_sync: bool
    keeps_history: bool

    @classmethod
    def detect(cls, storage: Any) -> StorageFeatures:
        """Return the features of `storage`. This does not wait for a storage that is still connecting."""
        return cls(
            has_cluster=hasattr(storage, "commit_one_phase"),
            can_edit_pending=hasattr(storage, "discard_pending"),
            has_native_mvcc=hasattr(storage, "poll_invalidations"),
            has_register_db=hasattr(storage, "registerDB"),
            has_batch_load=hasattr(type(storage), "load_many_local"),  # a wrapper's class forwards nothing
            has_blobs=bool(interfaces.IBlobStorage.providedBy(storage)),
            has_last_pack=hasattr(storage, "lastPack"),
            has_prefetch=hasattr(storage, "prefetch"),
            has_record_iternext=hasattr(storage, "record_iternext"),
            has_sync=hasattr(storage, "sync"),
            keeps_history=getattr(storage, "keep_history", True) is not False,
        )
