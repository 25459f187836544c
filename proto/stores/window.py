"""A window of concurrent requests, which hides the latency of a distant store from a sequential job.

With 30 ms added to each request, a job on small blobs takes less than twice as long as without the delay
(`tests.bench.distant_store`).
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from queue import SimpleQueue
from typing import Any, Generic, Self, TypeVar, cast

Item = TypeVar("Item")
Result = TypeVar("Result")

#: Calls that have started and whose results the job has not taken. At 30 ms each, these make 2,000 calls a second.
MAX_WINDOW_REQUESTS = 64
#: The total size of the items in the window. The item that reaches this limit is the last to be admitted.
MAX_WINDOW_BYTES = 64 << 20
#: The most that a single item counts. Larger files are streamed, and four such transfers may overlap.
MAX_ITEM_BYTES = MAX_WINDOW_BYTES // 4
#: The transfers in the window are also limited to MIN_TRANSFER_BYTES, plus about as many bytes as have been
#: transferred in the last TRANSFER_SECONDS. On a slow link, more transfers would delay each other until all of
#: them time out.
MIN_TRANSFER_BYTES, TRANSFER_SECONDS = 2 << 20, 2.0
#: Items in the window, including those that need no request and only wait for their turn.
MAX_WINDOW_ITEMS = 16_384
#: How often a waiting job runs its signal handlers and its `on_wait` function.
WAIT_SECONDS = 0.2


class _Call(Generic[Item, Result]):
    """One call of a function in a worker thread, and its outcome."""

    def __init__(self, function: Callable[[Item], Result], item: Item) -> None:
        self.function, self.item = function, item
        self.started_at = time.monotonic()
        self.result: Result | None = None
        self.error: BaseException | None = None
        #: Held until the call has ended. A lock costs much less than an Event or a Future.
        self.running = threading.Lock()
        self.running.acquire()


class _TransferLimit:
    """The number of bytes that the link has recently shown it can transfer in about TRANSFER_SECONDS."""

    def __init__(self) -> None:
        self.bytes: float = MIN_TRANSFER_BYTES
        self._updated_at = time.monotonic()

    def record_transfer(self, size: int, started_at: float) -> None:
        now = time.monotonic()
        earlier = (self.bytes - MIN_TRANSFER_BYTES) * math.exp((self._updated_at - now) / TRANSFER_SECONDS)
        recent = size * TRANSFER_SECONDS / max(now - started_at, TRANSFER_SECONDS)
        self.bytes, self._updated_at = MIN_TRANSFER_BYTES + earlier + recent, now


class RequestWindow:
    """Runs a job's requests ahead of the job, and returns their results in order.

    A loop over `map` sees the results and the first error that a sequential loop would see. Only the calls
    overlap, so they must be thread-safe and independent of each other. A step that must follow some calls, such as
    publishing what they have uploaded, belongs after the loop has received their results.

    Leaving the `with` block waits for the calls that have started, so that none outlives the job. An interrupt, or
    an error from `on_wait`, does not wait: the workers are daemon threads, so that a command can exit while the
    store hangs. Only one thread may use a window.

    Args:
        on_wait: Called in the job's thread every WAIT_SECONDS while the job waits for one call.
    """

    def __init__(self, on_wait: Callable[[], object] = lambda: None) -> None:
        self._on_wait = on_wait
        self._calls: SimpleQueue[_Call[Any, Any] | None] = SimpleQueue()
        self._unfinished: dict[_Call[Any, Any], None] = {}  # ordered, so that simulations are repeatable
        self._workers = 0
        self._is_abandoned = False
        self._limit = _TransferLimit()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        for _worker in range(self._workers):
            self._calls.put(None)
        self._workers = 0
        if not self._is_abandoned and (kind is None or issubclass(kind, Exception)):
            for call in self._unfinished.copy():
                self._wait(call)

    def map(
        self, function: Callable[[Item], Result], items: Iterable[Item], size: Callable[[Item], int] = lambda _: 0
    ) -> Iterator[tuple[Item, Result]]:
        """Yield each item with the result of `function(item)`, in the order of `items`.

        `items` is read in the caller's thread, and only as far as the window reaches. `size` returns the bytes
        that an item and its result occupy in memory or in temporary files. Once a call has failed, no further
        call starts.
        """
        return cast("Iterator[tuple[Item, Result]]", self.map_where(lambda _: True, function, items, size))

    def map_where(
        self,
        needs_call: Callable[[Item], object],
        function: Callable[[Item], Result],
        items: Iterable[Item],
        size: Callable[[Item], int] = lambda _: 0,
    ) -> Iterator[tuple[Item, Result | None]]:
        """Like `map`, but an item for which `needs_call` is false is yielded in its turn with the result None."""
        window: deque[tuple[Item, int, _Call[Item, Result] | None]] = deque()
        requests = total = in_transfer = 0
        source, has_more = iter(items), True
        source_error: Exception | None = None
        failures: list[BaseException] = []

        def run(item: Item) -> Result:
            try:
                return function(item)
            except BaseException as error:
                failures.append(error)
                raise

        while True:
            while (
                has_more
                and not failures
                and requests < MAX_WINDOW_REQUESTS
                and total < MAX_WINDOW_BYTES
                and in_transfer < self._limit.bytes
                and len(window) < MAX_WINDOW_ITEMS
            ):
                try:
                    item = next(source)
                except Exception as error:
                    has_more, source_error = False, None if isinstance(error, StopIteration) else error
                    break
                call = self._start(run, item) if needs_call(item) else None
                if call is None and not window:
                    yield item, None
                    continue
                window.append((item, item_size := size(item), call))
                total += min(item_size, MAX_ITEM_BYTES)
                if call is not None:
                    requests, in_transfer = requests + 1, in_transfer + min(item_size, MAX_ITEM_BYTES)
            if not window:
                break
            item, item_size, call = window.popleft()
            total -= min(item_size, MAX_ITEM_BYTES)
            if call is None:
                yield item, None
                continue
            self._wait(call)
            requests, in_transfer = requests - 1, in_transfer - min(item_size, MAX_ITEM_BYTES)
            self._limit.record_transfer(item_size, call.started_at)
            if call.error is not None:
                raise call.error
            yield item, call.result
        if source_error is not None:
            raise source_error

    def _start(self, function: Callable[[Item], Result], item: Item) -> _Call[Item, Result]:
        call = _Call(function, item)
        if len(self._unfinished) >= self._workers:
            threading.Thread(target=self._work, name="raftstorage-request", daemon=True).start()
            self._workers += 1
        self._unfinished[call] = None
        self._calls.put(call)
        return call

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            try:
                call.result = call.function(call.item)
            except BaseException as error:  # a panic in the bucket's native client is not an Exception
                call.error = error
            del self._unfinished[call]
            call.running.release()
            del call  # an idle worker must not keep its last result in memory

    def _wait(self, call: _Call[Any, Any]) -> None:
        while not call.running.acquire(timeout=WAIT_SECONDS):
            try:
                self._on_wait()
            except BaseException:
                self._is_abandoned = True
                raise
        call.running.release()
