"""Checks that an iteration has not ended before a transaction that its storage still has.

FileStorage's iterator, which a ZEO server uses too, ends without an error at a corrupt header. However,
an iteration need not reach the storage's last tid: a pack or a history-free storage can remove that transaction,
and FileStorage also reports the tid of an unfinished transaction.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.endpoints import Endpoint
from raftstorage.ops.transfer.kinds import StorageKind
from raftstorage.ops.transfer.zeo import MIN_UNDO_PAGE_ENTRIES, PLAIN_PATH_ADVICE, read_undo_log
from raftstorage.proto.tids import next_tid
from ZODB.POSException import UndoError


def read_to_end(endpoint: Endpoint, transactions: Iterator[Any], start: bytes, stop: bytes) -> Iterator[Any]:
    """Yield the endpoint's `transactions` from `start` to `stop`. Raises CommandError if they end early."""
    reached = None
    for transaction in transactions:
        reached = transaction.tid
        yield transaction
    if reached == stop or any(not each.harmless for each in endpoint.list_corruptions()):
        return  # an endpoint that reports damage has read on behind it
    first_unread = start if reached is None else next_tid(reached)
    where = "immediately" if reached is None else f"after transaction {reached.hex()}"
    problem = f"cannot read all of {endpoint.name}: its iteration ended {where}"
    try:
        unread = _find_transaction(endpoint, first_unread, stop)
    except Exception as error:  # FileStorage raises errors of many types when it searches a corrupt file
        raise CommandError(
            f"{problem}, and the search for later ones failed with {error!r}. {PLAIN_PATH_ADVICE}"
        ) from error
    if unread is not None:
        raise CommandError(f"{problem}, although it has transaction {unread.hex()}. {PLAIN_PATH_ADVICE}")


def _find_transaction(endpoint: Endpoint, start: bytes, stop: bytes) -> bytes | None:
    """Return the tid of any transaction from `start` to `stop`. Searches from the end, behind any damage."""
    for candidate in (stop, *_list_undoable_tids(endpoint.kind), start):
        if start <= candidate <= stop and (found := next(endpoint.transactions(candidate), None)) is not None:
            # The records repeat the tid, which may be corrupt in the header.
            tid: bytes = next(iter(found), found).tid
            if start <= tid <= stop:
                return tid
    return None


def _list_undoable_tids(kind: StorageKind) -> list[bytes]:
    """Return the latest tids of a ZEO server's undo log, which FileStorage reads backwards from its end."""
    if kind.has_undo_log:
        with suppress(UndoError):  # a pack is running
            return [tid for tid, _ in islice(read_undo_log(kind.inner), MIN_UNDO_PAGE_ENTRIES)]
    return []
