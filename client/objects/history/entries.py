"""Helpers for transaction history: log entries, undo ids, and converting times to tids."""

from __future__ import annotations

import time
from base64 import decodebytes, encodebytes
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple

from raftstorage.proto.tids import MAX_TID, NOW_TOLERANCE_SECONDS, tid_to_seconds, to_utc

#: Tolerance for the rounding error between a transaction's datetime and the time in its tid.
TIME_ROUNDING_SECONDS = 1.0


class Committed(NamedTuple):
    """An entry of `Database.history` or `Database.undo_log`.

    Attributes:
        tid: The transaction's id, which `Database.at` and `Database.undo` accept.
        time: The commit time, in UTC.
        user: The user name stored with the transaction.
        description: The note stored with the transaction.
        size: The size of the object's record in bytes. Set only by `Database.history`.
    """

    tid: bytes
    time: datetime
    user: str
    description: str
    size: int | None = None


def parse_log_entry(entry: Mapping[str, Any]) -> Committed:
    """Convert an entry of a storage's `history` or `undoLog` to a `Committed`."""
    tid = entry.get("tid") or decodebytes(entry["id"])
    when = datetime.fromtimestamp(entry["time"], UTC)
    # A transaction's extension can replace these entries with text.
    texts = entry["user_name"], entry["description"]
    user, description = (text.decode(errors="replace") if isinstance(text, bytes) else text for text in texts)
    return Committed(tid, when, user, description, entry.get("size"))


def require_past(when: datetime, get_latest_tid: Callable[[], bytes], tolerance_seconds: float = 0.0) -> bytes:
    """Return an upper bound for the tid of the time `when`: the latest tid, or MAX_TID if `when` is not recent.

    Raises ValueError if `when` is more than `tolerance_seconds` later than both the current time and the latest
    transaction.
    """
    now, then = time.time(), to_utc(when).timestamp()
    if then < now - NOW_TOLERANCE_SECONDS:
        return MAX_TID
    last = get_latest_tid()
    if then > max(now, tid_to_seconds(last) + TIME_ROUNDING_SECONDS) + tolerance_seconds:
        raise ValueError(
            f"{when} is in the "
            f"future{'' if when.tzinfo else ' (a time without a time zone is interpreted as UTC)'}"
        )
    return last


def undo_id(tid: bytes) -> bytes:
    """Return the id that a storage's `undo` method expects for transaction `tid`."""
    return encodebytes(tid).rstrip()
