"""Reads a ZEO server's transactions and undo log, without hanging on a reply that cannot be decoded."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from typing import Any

from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.transactions import TransactionProxy
from raftstorage.proto.tids import MAX_TID
from ZODB.TimeStamp import TimeStamp

PLAIN_PATH_ADVICE = (
    "If its Data.fs is corrupt, import that file by its plain path, which skips and reports the damage"
)
#: The server builds a page of the undo log in memory, but reads all newer transactions again for each page.
MIN_UNDO_PAGE_ENTRIES, MAX_UNDO_PAGE_ENTRIES = 20, 200_000


def fail_on_undecodable_replies(client: Any) -> None:
    """Make this client's requests fail if it cannot decode a reply. ZEO only logs that, and waits forever."""
    notify_connected = client.notify_connected

    def guard(protocol: Any) -> None:
        def receive(message: bytes) -> None:
            try:
                protocol.message_received(message)
            except Exception as error:
                for future in protocol.pop_futures():
                    future.set_exception(_unreadable_error(error))

        protocol.sm_protocol.set_receive(receive)

    def guard_new_connection(connection: Any, info: Any) -> None:
        guard(connection.protocol)
        notify_connected(connection, info)

    client.notify_connected = guard_new_connection
    client.server_status()  # waits for the first connection
    guard(client._server.client.protocol)


def _unreadable_error(error: Exception) -> CommandError:
    return CommandError(
        f"cannot read a transaction through ZEO: {error!r}. The transaction may be corrupt, or its extension "
        "holds an object that ZEO cannot send, such as a datetime. Use the server's Data.fs by its plain path"
    )


def iterate_zeo(storage: Any, start: bytes, stop: bytes | None) -> Iterator[Any]:
    """Yield the transactions of a ZEO client, or of a wrapper around it."""
    from ZEO.Exceptions import ServerException

    try:
        for transaction in storage.iterator(start, stop):
            yield _FetchedTransaction(transaction)
    except ServerException as error:
        raise _unreadable_error(error) from error


class _FetchedTransaction(TransactionProxy):
    """Keeps a transaction's records, because each iteration would cost a round trip per record."""

    @cached_property
    def _records(self) -> list[Any]:
        from ZEO.Exceptions import ServerException

        try:
            return list(self._transaction)
        except ServerException as error:
            raise _unreadable_error(error) from error

    def __iter__(self) -> Iterator[Any]:
        return iter(self._records)


def read_undo_log(client: Any) -> Iterator[tuple[bytes, int]]:
    """Yield the tid and the size (0 if unknown) of each transaction since the last pack, newest first."""
    first, count, previous = 0, MIN_UNDO_PAGE_ENTRIES, MAX_TID
    while page := client.undoLog(first, -count):
        for entry in page:
            with suppress(TypeError, ValueError):  # a transaction's extension can override any key
                tid, size = base64.b64decode(entry["id"]), entry.get("size")
                # New commits shift the pages, so that entries repeat.
                if TimeStamp(tid).timeTime() == entry["time"] and tid < previous:
                    previous = tid
                    yield tid, size if isinstance(size, int) and 0 < size < 1 << 63 else 0
        first, count = first + count, min(8 * count, MAX_UNDO_PAGE_ENTRIES)
