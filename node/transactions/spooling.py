"""Writes the spools of large transactions to the leader's disk, and syncs them as they grow.

The kernel would otherwise write a spool back in one burst, behind which the log's syncs would wait for seconds on
a slow volume. The leader would then lose its role, and the client would send the transaction to the next leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from raftstorage.node.engine.types import EngineWriteError, is_disk_full
from raftstorage.node.transactions.spool_file import SpoolFile, TransactionSpool
from raftstorage.proto.util.files import sync

#: A spool is written and synced in batches of this size. A node writes one batch at a time.
BATCH_BYTES = 2 << 20


def _close_in_thread(file: TransactionSpool) -> None:
    with suppress(RuntimeError):  # the node is stopping, or no thread can be started: the loop closes the file
        asyncio.get_running_loop().run_in_executor(None, file.close)


class SyncedSpool:
    """A spool that is written, synced and freed in threads. Use it from the event loop.

    `append` only buffers. The caller must await `flush` whenever `is_flush_due`, before it appends or reads again.
    The last, incomplete batch stays in memory, so all data that is read from the file has been synced.
    """

    def __init__(self, spool_file: SpoolFile) -> None:
        self._spool_file = spool_file
        self._loop = asyncio.get_running_loop()
        self._file: TransactionSpool | None = None
        self._flushed_bytes = 0
        self._is_batch_ended = False
        self.buffer = bytearray()

    def __del__(self) -> None:
        """Close the spool in a thread, because the file system frees all its blocks during that call."""
        if self._file is not None:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(_close_in_thread, self._file)

    def append(self, data: bytes) -> int:
        self.buffer += data
        return self._flushed_bytes + len(self.buffer) - len(data)

    def read(self, offset: int, length: int) -> bytes:
        if self._file is not None and offset < self._flushed_bytes:
            return self._file.read(offset, length)
        return bytes(self.buffer[offset - self._flushed_bytes :][:length])

    def end_batch(self) -> None:
        """Treat the incomplete batch as complete, so that its memory is freed."""
        self._is_batch_ended = True

    @property
    def is_flush_due(self) -> bool:
        """Whether a batch is complete. This stays true until its sync has succeeded."""
        return self._is_batch_ended or len(self.buffer) >= BATCH_BYTES

    async def flush(self) -> None:
        """Write and sync the batch.

        Raises OSError if the write fails or the disk is full, and EngineWriteError if the sync fails otherwise.
        """
        await asyncio.to_thread(self._write_batch)
        self._flushed_bytes += len(self.buffer)
        self.buffer = bytearray()
        self._is_batch_ended = False

    def _write_batch(self) -> None:
        self._file = self._file or TransactionSpool(self._spool_file)
        self._file.append(self.buffer)
        try:
            sync(self._file.fileno())
        except OSError as error:
            if is_disk_full(error):
                raise
            directory = self._spool_file.directory
            raise EngineWriteError(f"cannot sync a large transaction in {directory}: {error}") from error


class SpoolLock(asyncio.Lock):
    """Lets a node flush one batch at a time. `flush_count` grows for as long as the disk serves its waiters."""

    flush_count = 0


class StreamPauses:
    """The sessions whose streams the leader does not read while it flushes one of their spools.

    A client cannot be blamed for that time, so `extend_deadlines(session, seconds)` gives it back.
    """

    def __init__(self, extend_deadlines: Callable[[object, float], None]) -> None:
        self._extend_deadlines = extend_deadlines
        self._credited_until: dict[object, float] = {}

    def begin(self, session: object, now: float) -> None:
        self._credited_until[session] = now

    def credit(self, now: float) -> None:
        """Extend the deadlines of all paused sessions up to `now`. Call this before checking those deadlines."""
        for session, until in self._credited_until.items():
            self._extend_deadlines(session, now - until)
            self._credited_until[session] = now

    def end(self, session: object, now: float) -> None:
        self._extend_deadlines(session, now - self._credited_until.pop(session))
