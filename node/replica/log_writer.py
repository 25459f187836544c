"""Writes and syncs the log in a dedicated thread, so that a sync never blocks the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn, Protocol

from raftstorage.node.raft.types import Entry, HardState, LogReader, Persist, SnapshotBase
from raftstorage.node.replica.waiters import resolve
from raftstorage.proto.util.threads import native_queue, new_thread

#: Approximate maximum size of one group commit, so that a burst of writes does not delay the first responses.
MAX_GROUP_BYTES = 4 << 20

Fatal = Callable[[BaseException], NoReturn]


class DurableLog(LogReader, Protocol):
    """The log operations that the driver needs. `Wal` implements them."""

    @property
    def hard_state(self) -> HardState: ...
    @property
    def rollover_steps(self) -> int: ...
    def write_many(
        self,
        writes: Sequence[tuple[HardState | None, Sequence[Entry]]],
        meanwhile: Callable[[], object] | None = None,
    ) -> None: ...
    def bytes_on_disk(self) -> int: ...
    def bytes_after(self, index: int) -> int: ...


class Writer(Protocol):
    """Makes log writes durable in order, and reports their completion on the event loop."""

    def start(self) -> None: ...
    def put(self, persist: Persist) -> None: ...
    @property
    def can_write_inline(self) -> bool:
        """Whether `write_inline` may be called: no writes are queued, and the disk is fast."""

    def write_inline(self, entries: Sequence[Entry], meanwhile: Callable[[], object] | None = None) -> float:
        """Write and sync entries in the calling thread, and return the time taken in seconds.

        `meanwhile()` is called while the disk is writing. Any exception is fatal to the node.
        """

    def run(self, job: Callable[[], object]) -> asyncio.Future[None]:
        """Run `job` in the writing thread after all queued writes. The future resolves when the job is done."""

    async def stop(self) -> None:
        """Wait until all queued writes are durable, then stop."""


#: Creates a Writer from the same arguments as the LogWriter constructor.
WriterFactory = Callable[
    [
        DurableLog,
        asyncio.AbstractEventLoop,
        Callable[[list[Persist]], None],
        Fatal,
        Callable[[SnapshotBase], None],
        Callable[[float, int], None] | None,
    ],
    Writer,
]


@dataclass(frozen=True, slots=True)
class _Job:
    """A function for the writer thread to run, in queue order with the writes."""

    do: Callable[[], object]
    done: asyncio.Future[None]


def split_batch(batch: Sequence[Persist]) -> Iterator[list[tuple[HardState | None, Sequence[Entry]]]]:
    """Split a batch into writes of about MAX_GROUP_BYTES each.

    All entries of a large transaction can arrive in one Persist. Copying them into a single buffer would hold the
    GIL for long enough to stall the event loop.
    """
    writes: list[tuple[HardState | None, Sequence[Entry]]] = []
    size = 0
    for persist in batch:
        state: HardState | None = persist.hard_state
        begin = 0
        for end, entry in enumerate(persist.entries, 1):
            size += len(entry.data)
            if size >= MAX_GROUP_BYTES:
                yield [*writes, (state, persist.entries[begin:end])]
                writes, size, state, begin = [], 0, None, end
        if state is not None or begin < len(persist.entries):
            writes.append((state, persist.entries[begin:]))
    if writes:
        yield writes


class LogWriter:
    """The log writer thread. All writes that were queued while it was busy share one sync (group commit).

    Args:
        wal: The log to write to.
        loop: The driver's event loop.
        done: Called on `loop` with the completed writes after each sync, in order.
        fatal: Called in the writer thread with any exception that a write raises.
        install: Called in the writer thread to durably reset the log to a snapshot's base.
        synced: Called in the writer thread with the duration of each sync and its number of writes, for metrics.
    """

    def __init__(
        self,
        wal: DurableLog,
        loop: asyncio.AbstractEventLoop,
        done: Callable[[list[Persist]], None],
        fatal: Fatal,
        install: Callable[[SnapshotBase], None],
        synced: Callable[[float, int], None] | None = None,
    ) -> None:
        self._wal = wal
        self._loop = loop
        self._done = done
        self._fatal = fatal
        self._install = install
        self._synced = synced
        self._queue: queue.SimpleQueue[Persist | _Job | None] = native_queue()
        self._ended = asyncio.Event()
        self._thread = new_thread(self._run, "raftstorage-log")

    def start(self) -> None:
        self._thread.start()

    def put(self, persist: Persist) -> None:
        self._queue.put(persist)

    @property
    def can_write_inline(self) -> bool:
        """Always False: with this writer, the event loop never waits for the disk."""
        return False

    def write_inline(self, entries: Sequence[Entry], meanwhile: Callable[[], object] | None = None) -> float:
        """See `Writer.write_inline`. Only a subclass that overrides `can_write_inline` allows this call."""
        begin = time.perf_counter()
        self._wal.write_many(((None, entries),), meanwhile)
        return time.perf_counter() - begin

    def run(self, job: Callable[[], object]) -> asyncio.Future[None]:
        """Queue `job` for the writer thread.

        An exception from the job terminates the process, as a failed write does.
        """
        done: asyncio.Future[None] = self._loop.create_future()
        self._queue.put(_Job(job, done))
        return done

    async def stop(self) -> None:
        """Wait until all queued writes are durable and the thread has exited."""
        self._queue.put(None)
        # Do not join in an executor, because executors accept no work during interpreter shutdown.
        await self._ended.wait()
        self._thread.join()

    def _take_batch(self) -> tuple[list[Persist], _Job | Persist | None, bool]:
        """Wait for work, and return the queued writes up to MAX_GROUP_BYTES.

        Also returns the job or snapshot, if any, that must run separately after these writes, and whether `stop`
        was requested.
        """
        batch: list[Persist] = []
        size = 0
        item = self._queue.get()
        while item is not None:
            if isinstance(item, _Job) or item.snapshot is not None:
                return batch, item, False
            batch.append(item)
            for entry in item.entries:
                size += len(entry.data)
            if size >= MAX_GROUP_BYTES:
                return batch, None, False
            try:
                item = self._queue.get_nowait()
            except queue.Empty:
                return batch, None, False
        return batch, None, True

    def _run(self) -> None:
        try:
            # The `fatal` callback raises SystemExit if it may end only this thread, not the process.
            with contextlib.suppress(SystemExit):
                self._write_all()
        finally:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._ended.set)

    def _write_all(self) -> None:
        last = False
        while not last:
            batch, alone, last = self._take_batch()
            try:
                if batch:
                    self._write(batch)
                if isinstance(alone, Persist):
                    if alone.snapshot is not None:
                        # Persist the term and vote before installing the snapshot. Otherwise, after a crash, the
                        # log could start in a later term than the node's stored term.
                        self._wal.write_many([(alone.hard_state, ())])
                        self._install(alone.snapshot)
                    self._write([alone])
                elif alone is not None:
                    alone.do()
                    self._call_on_loop(resolve, alone.done)
            except BaseException as error:  # after any error, the state of the disk is unknown
                self._fatal(error)

    def _write(self, batch: list[Persist]) -> None:
        self._sync(batch)
        self._call_on_loop(self._done, batch)

    def _sync(self, batch: list[Persist]) -> None:
        """Write `batch` and wait until it is durable."""
        begin = time.perf_counter()
        if len(batch) == 1 and len(batch[0].entries) == 1:  # common case: no need to split
            self._wal.write_many(((batch[0].hard_state, batch[0].entries),))
        else:
            for writes in split_batch(batch):
                self._wal.write_many(writes)
        if self._synced is not None:
            self._synced(time.perf_counter() - begin, len(batch))

    def _call_on_loop(self, function: Callable[[Any], object], argument: object) -> None:
        # Use try/except, because `contextlib.suppress` would add three function calls to every sync.
        try:  # noqa: SIM105
            self._loop.call_soon_threadsafe(function, argument)
        except RuntimeError:
            pass  # the loop is closed, so nothing is left to notify


def reject_snapshot(base: SnapshotBase) -> None:
    """Raise RuntimeError. This is the `install` callback of a driver that does not support snapshots."""
    raise RuntimeError(
        f"cannot install the snapshot at entry {base.index}: the driver was created without `activate_snapshot`"
    )
