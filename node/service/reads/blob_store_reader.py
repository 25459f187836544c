"""Reads of offloaded blobs from the blob store, in worker threads.

The store is outside the cluster, and may be slow, unreachable or hung. Its errors only fail the reads that need
it: they never stop the node, and the event loop never waits for it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from raftstorage.node.diagnostics.problems import format_problem
from raftstorage.node.service.session import ClientSession
from raftstorage.proto.offloading import owner_key
from raftstorage.proto.stores.interface import Missing, Store, StoreError, Unavailable
from raftstorage.proto.stores.locations import open_blob_store
from raftstorage.proto.util.threads import block_exit_signals, native_queue, start_thread

log = logging.getLogger(__name__)

#: Limits on the reads that run concurrently, and on the reads that wait for a thread, in total and per client.
MAX_THREADS, MAX_WAITING, MAX_WAITING_PER_CLIENT = 16, 256, 128
#: No read starts for a client while this many bytes are being read for it, or are waiting to be sent to it. This
#: is below the size at which the node stops reading the client's other requests.
MAX_BYTES_PER_CLIENT = 5 << 20
#: How often to check whether reads can start again for a client that has reached this limit.
RETRY_SECONDS = 0.01
#: A read fails if it waits this long for its turn, or if the store takes this long to respond.
READ_TIMEOUT_SECONDS = 5.0
#: A bucket's request timeout, total retry timeout and maximum retries. These limits free a thread soon after its
#: read has timed out.
RETRY_POLICY = (5.0, 2.0, 2)
#: How often a node that has offloaded blobs checks that it can read the store.
PROBE_INTERVAL_SECONDS = 30.0
#: The minimum time between two warnings about single objects.
LOG_INTERVAL_SECONDS = 10.0

#: Receives the bytes that were read, or the reason for the failure.
Done = Callable[[bytes | StoreError], None]
#: Calls its first argument in another thread, and then its second argument on the event loop with the result.
Run = Callable[[Callable[[], bytes | StoreError], Done], None]


class Overloaded(Unavailable):
    """Too many reads are waiting. This says nothing about the health of the store."""


class ObjectUnavailable(Unavailable):
    """The store works, but has failed to return one object. A retry may succeed."""


@dataclass(slots=True, eq=False)
class _Read:
    key: str
    offset: int
    size: int
    client: ClientSession | None
    done: Done | None  # None once the read has had its result
    may_be_empty: bool
    timer: asyncio.TimerHandle = field(init=False)


class _Workers:
    """Daemon threads, started on demand. A thread that hangs on a shared directory must not delay the exit."""

    def __init__(self) -> None:
        self._queue = native_queue()
        self._threads = self._busy = 0

    def run(self, work: Callable[[], bytes | StoreError], done: Done) -> None:
        def finish(result: bytes | StoreError) -> None:
            self._busy -= 1
            done(result)

        self._busy += 1
        if self._busy > self._threads:
            try:
                start_thread(self._work, "raftstorage-blob-store")
            except RuntimeError as error:  # the process is at its limit of threads
                asyncio.get_running_loop().call_soon(finish, Overloaded(f"cannot start a thread: {error}"))
                return
            self._threads += 1
        self._queue.put((asyncio.get_running_loop(), work, finish))

    def _work(self) -> None:
        block_exit_signals()
        while (task := self._queue.get()) is not None:
            self._run_task(*task)

    def _run_task(self, loop: asyncio.AbstractEventLoop, work: Callable[[], Any], finish: Done) -> None:
        result = work()
        with suppress(RuntimeError):  # the loop has closed
            loop.call_soon_threadsafe(finish, result)

    def close(self) -> None:
        for _ in range(self._threads):
            self._queue.put(None)
        self._threads = 0


class BlobStoreReader:
    """Reads byte ranges from the blob store for all databases of a node. Use it from the event loop.

    Args:
        location: The directory or bucket URL, or "" if the node has no blob store. A store is opened in a worker
            thread when it is first needed, because that can block.
        open_store: Opens the store. The simulator passes its own store.
        run: Runs the blocking reads. The simulator runs them without threads.

    Attributes:
        error: Why the store could not be read last time, or "" if it could.
        results: The number of clients' reads by result: "ok", "missing", "unavailable" or "overloaded".
        bytes_read: The total size of the clients' successful reads.
    """

    def __init__(
        self,
        location: str = "",
        open_store: Callable[[str], Store] = lambda location: open_blob_store(location, RETRY_POLICY),
        run: Run | None = None,
    ) -> None:
        self.location = location
        self.error = ""
        self.results: Counter[str] = Counter()
        self.bytes_read = 0
        self._open_store = open_store
        self._store: Store | None = None
        self._workers = _Workers()
        self._run = run or self._workers.run
        self._waiting: dict[_Read, None] = {}  # in the order of arrival
        self._running: dict[_Read, None] = {}  # includes reads that have timed out and still occupy a thread
        self._waiting_by_client: Counter[ClientSession | None] = Counter()
        self._retry: asyncio.TimerHandle | None = None
        self._next_log_time = -math.inf

    def read(
        self,
        key: str,
        offset: int,
        size: int,
        client: ClientSession | None,
        done: Done,
        *,
        may_be_empty: bool = False,
    ) -> None:
        """Read up to `size` bytes of an object, and call `done` once, even if the store hangs.

        If the store works, the error is `Missing` for an object that the store does not have or refuses to return,
        and `ObjectUnavailable` after a server error. With `may_be_empty`, a store that no offloader has used yet
        gives an empty result instead of an error.
        """
        if client is not None:
            done = partial(self._count_result, done)
        if not self.location:
            done(Unavailable("this node has no blob store: set --blob-store, or blob_store if embedded"))
        elif self.error and any(each.done is not None for each in self._running):
            # One read at a time finds out whether the store has recovered. The others need not wait for a timeout.
            done(Unavailable(self.error))
        elif len(self._waiting) >= MAX_WAITING or self._waiting_by_client[client] >= MAX_WAITING_PER_CLIENT:
            done(Overloaded(f"too many reads are waiting for the blob store {self.location}"))
        else:
            read = _Read(key, offset, size, client, done, may_be_empty)
            read.timer = asyncio.get_running_loop().call_later(READ_TIMEOUT_SECONDS, self._time_out, read)
            self._waiting[read] = None
            self._waiting_by_client[client] += 1
            self._start_reads()

    def _start_reads(self) -> None:
        """Start the oldest waiting reads whose clients have room for the responses."""
        running_bytes: Counter[ClientSession | None] = Counter()
        for read in self._running:
            running_bytes[read.client] += 0 if read.done is None else read.size
        for read in list(self._waiting):
            client = read.client
            if len(self._running) >= MAX_THREADS:
                return
            if client is not None and client.closed:
                self._finish(read, Overloaded("the client has disconnected"))
            elif client is None or (
                running_bytes[client] + client.queued.bytes < MAX_BYTES_PER_CLIENT and client.can_queue_responses()
            ):
                running_bytes[client] += read.size
                self._start(read)
            elif self._retry is None:
                self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._retry_waiting)

    def _retry_waiting(self) -> None:
        self._retry = None
        self._start_reads()

    def _start(self, read: _Read) -> None:
        def on_result(result: bytes | StoreError) -> None:
            del self._running[read]
            if read.done is not None:
                self._record_health(result)
                self._finish(read, result)
            self._start_reads()

        self._stop_waiting(read)
        self._running[read] = None
        read.timer.cancel()  # the time spent waiting says nothing about the store
        read.timer = asyncio.get_running_loop().call_later(READ_TIMEOUT_SECONDS, self._time_out, read)
        self._run(partial(self._read_blocking, read), on_result)

    def _stop_waiting(self, read: _Read) -> None:
        if read in self._waiting:
            del self._waiting[read]
            self._waiting_by_client[read.client] -= 1
            if not self._waiting_by_client[read.client]:
                del self._waiting_by_client[read.client]

    def _read_blocking(self, read: _Read) -> bytes | StoreError:
        try:
            store = self._store = self._store or self._open_store(self.location)
            try:
                return store.read(read.key, read.offset, read.size)
            except StoreError as error:
                if read.key == owner_key(1):
                    raise
                store.read(owner_key(1), 0, 1)  # raises unless the problem is limited to this object
                return (ObjectUnavailable if isinstance(error, Unavailable) else Missing)(str(error))
        except Missing:
            if read.may_be_empty:
                return b""
            return self._unavailable(f"it has no {owner_key(1)}, so it is not mounted or its location is wrong")
        except StoreError as error:
            return self._unavailable(str(error))
        except BaseException as error:  # a panic in the bucket's native client is not an Exception
            log.exception("a read from the blob store failed")
            return self._unavailable(f"unexpected {type(error).__name__}; see the node's log")

    def _unavailable(self, reason: str) -> Unavailable:
        return Unavailable(f"the blob store {self.location} cannot be read: {reason}")

    def _time_out(self, read: _Read) -> None:
        hung = sum(each.done is None for each in self._running)
        if read in self._running or hung >= MAX_THREADS:
            error: StoreError = self._unavailable(f"no response within {READ_TIMEOUT_SECONDS:g} s")
            self._record_health(error)
        else:
            error = Overloaded(f"a read waited {READ_TIMEOUT_SECONDS:g} s for its turn at {self.location}")
        self._finish(read, error)

    def _record_health(self, result: bytes | StoreError) -> None:
        if isinstance(result, Overloaded):
            return
        if isinstance(result, Missing | ObjectUnavailable):
            self._log_object_error(result)
        error = "" if isinstance(result, bytes | Missing | ObjectUnavailable) else str(result)
        if error and not self.error:
            log.warning("%s; reads of offloaded blobs fail until it recovers", error)
        elif self.error and not error:
            log.info("the blob store %s can be read again", self.location)
        self.error = error
        for read in list(self._waiting) if error else ():
            self._finish(read, Unavailable(error))

    def _log_object_error(self, error: StoreError) -> None:
        if (now := asyncio.get_running_loop().time()) >= self._next_log_time:
            self._next_log_time = now + LOG_INTERVAL_SECONDS
            log.warning("cannot read an object from the blob store: %s", error)

    def _finish(self, read: _Read, result: bytes | StoreError) -> None:
        done, read.done = read.done, None
        read.timer.cancel()
        self._stop_waiting(read)
        if done is not None:
            done(result)

    def _count_result(self, done: Done, result: bytes | StoreError) -> None:
        match result:
            case bytes():
                self.results["ok"] += 1
                self.bytes_read += len(result)
            case Missing():
                self.results["missing"] += 1
            case _:
                self.results["overloaded" if isinstance(result, Overloaded) else "unavailable"] += 1
        done(result)

    def problem(self, has_offloaded_blobs: bool) -> str:
        """Return why this node cannot serve offloaded blobs, with advice, or "" if there is no such problem."""
        if not has_offloaded_blobs:
            return ""
        if not self.location:
            return format_problem("this node cannot serve offloaded blobs", "start it with --blob-store")
        return self.error and format_problem(self.error, "check the store, and this node's credentials for it")

    async def probe_forever(self, has_offloaded_blobs: Callable[[], bool]) -> None:
        """Keep `error` current while no client reads from the store, until cancelled."""
        while True:
            if self.location and has_offloaded_blobs():
                self.read(owner_key(1), 0, 1, None, lambda result: None)
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)

    def close(self) -> None:
        """Fail the pending reads, and let the threads exit."""
        for read in [*self._waiting, *self._running]:
            self._finish(read, Overloaded("the node is shutting down"))
        self._workers.close()
