"""Finds out which earlier states a pack has removed, so that no output takes a removed revision for none."""

from __future__ import annotations

from typing import Any

from raftstorage.proto.tids import MAX_TID, Z64, format_tid_time, next_tid

PACKED_CHANGES = "Earlier revisions were packed, so it is unknown what this transaction has changed."


def is_packed(transaction: Any) -> bool:
    """Return whether a pack, here or in the source of a copy, has removed the state before a transaction."""
    return transaction.status in ("p", b"p")


def explain_packed_state(storage: Any, at: bytes) -> str:
    """Return why the state as of the tid `at` is not available, or an empty string if it is complete."""
    following = next(iter(storage.iterator(next_tid(at))), None) if at < MAX_TID else None
    if following is None or not is_packed(following):
        return ""
    own_pack = storage.lastPack() if hasattr(storage, "lastPack") else Z64  # a backup has only the status
    return f"history before {format_tid_time(max(following.tid, own_pack))} was packed"
