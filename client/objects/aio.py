"""The asyncio API of the object database.

Each open transaction gets a worker thread for its loads and its commit, so that they do not block the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import io
import sys
import time
from collections import deque
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    MappingView,
    Sequence,
    Set,
)
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from typing import Any, Protocol, Self, TypeVar, cast, overload

from persistent import Persistent
from raftstorage.client.errors import CommitOutcomeUnknown, StorageBusy
from raftstorage.client.objects.change_feed import ChangeFeed
from raftstorage.client.objects.connection import Connection, Root
from raftstorage.client.objects.database import Database
from raftstorage.client.objects.error_context import format_object
from raftstorage.client.objects.load_guard import LoadGuard
from raftstorage.client.objects.opening import open as open_database
from raftstorage.client.objects.retries import RetryPolicy
from raftstorage.client.objects.strict import guard_thread_transaction
from raftstorage.client.options import validates_options
from raftstorage.client.storage.commit.reservations import current_task, holds_reservation
from raftstorage.client.storage.read.prefetch import follow_steps, list_children, prefetch_by_depth, to_steps
from raftstorage.client.zodb import POSException
from transaction.interfaces import TransientError

Result = TypeVar("Result")

#: How long a cancelled task keeps waiting for its worker thread, so that a commit that is about to succeed is not
#: reported as cancelled.
CANCEL_GRACE_SECONDS = 1.0

Member = TypeVar("Member")
Member_co = TypeVar("Member_co", covariant=True)

#: Attributes that identify classes with declared fields: dataclasses, attrs classes and pydantic models.
FIELD_LIST_ATTRIBUTES = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_fields__")


class _Query(Protocol[Member_co]):
    """A collection's `Query`, as far as type checkers need it to infer the type of the members."""

    def __iter__(self) -> Iterator[Member_co]: ...

    def one(self) -> Member_co: ...


class CallAbandoned(Exception):
    """Raised in a worker thread when the task that was waiting for the call has been cancelled."""


class WorkerThread:
    """A thread that runs the blocking calls of a transaction, one at a time.

    Attributes:
        is_abandoned: True if a task was cancelled while it waited for this thread.
        task: The task to which the thread's conflicts and reservations belong.
    """

    def __init__(self) -> None:
        self.is_abandoned = False
        self.task: object = None
        self._executor = ThreadPoolExecutor(1, "raftstorage-transaction")
        self._job: Future[Any] | None = None  # the most recently submitted job

    def submit(self, function: Callable[..., Result], *arguments: Any) -> Future[Result]:
        """Queue a call of `function`, to run with a copy of the caller's context variables."""
        context = contextvars.copy_context()
        context.run(current_task.set, self.task)
        self._job = job = self._executor.submit(context.run, function, *arguments)
        return job

    async def run(
        self,
        function: Callable[..., Result],
        *arguments: Any,
        grace_seconds: float = CANCEL_GRACE_SECONDS,
        commits: bool = False,
    ) -> Result:
        """Run `function` in the thread and return its result.

        A cancelled task keeps waiting for up to `grace_seconds`, because no other task may use the connection
        until the call returns. If `commits` is true and the call succeeds within that time, its result is returned
        and the cancellation is delivered at the task's next `await`.

        As in any coroutine, a StopIteration becomes a RuntimeError.
        """
        job = self.submit(function, *arguments)
        cancelled = await self._wait(job, None, grace_seconds)
        if cancelled is not None:
            if not (commits and job.done() and job.exception() is None):
                raise cancelled
            _cancel_later(cancelled)
        return job.result()

    async def run_cleanup(self, function: Callable[..., object], *arguments: Any) -> None:
        """Run `function` even if the task is cancelled, after any job that a cancelled task has left running."""
        job = self.submit(function, *arguments)
        cancelled = await self._wait(
            job, CANCEL_GRACE_SECONDS if self.is_abandoned else None, CANCEL_GRACE_SECONDS
        )
        if cancelled is not None:
            _cancel_later(cancelled)
        if job.done():
            job.result()

    def raise_if_abandoned(self) -> None:
        """Raise CallAbandoned if the waiting task was cancelled, to stop the job that it left running."""
        if self.is_abandoned:
            raise CallAbandoned

    def call_when_idle(self, function: Callable[[], object]) -> None:
        """Call `function` in the event loop's thread once the last submitted job has finished."""
        if self._job is None or self._job.done():
            function()
        else:
            self._job.add_done_callback(partial(_call_in_loop, asyncio.get_running_loop(), function))

    def close(self) -> None:
        """Shut the thread down without waiting. Jobs that were already submitted still run."""
        self._executor.shutdown(wait=False)

    async def _wait(
        self, job: Future[Any], limit_seconds: float | None, grace_seconds: float
    ) -> asyncio.CancelledError | None:
        """Wait until the job is done or `limit_seconds` have passed.

        If the task is cancelled, waits for up to `grace_seconds` more and returns the first CancelledError. Later
        cancellations are ignored, because anyio cancels repeatedly. Returns None if the task was not cancelled.
        """
        loop = asyncio.get_running_loop()
        done = loop.create_future()
        job.add_done_callback(partial(_call_in_loop, loop, partial(done.set_result, None)))
        deadline = None if limit_seconds is None else loop.time() + limit_seconds
        cancelled = None
        while not done.done() and (deadline is None or loop.time() < deadline):
            try:
                await asyncio.wait([done], timeout=deadline and deadline - loop.time())
            except asyncio.CancelledError as error:
                if cancelled is None:
                    cancelled, deadline, self.is_abandoned = error, loop.time() + grace_seconds, True
        return cancelled


class WorkerPool:
    """A bounded pool with one worker thread for each open transaction.

    When all threads are in use, a task waits up to `timeout` seconds for a free thread.
    """

    def __init__(self, max_threads: int, timeout: float) -> None:
        self._max_threads = max_threads
        self._timeout = timeout
        self._slots = asyncio.Semaphore(max_threads)
        self._idle: list[WorkerThread] = []
        self._closed = False

    @asynccontextmanager
    async def acquire(self) -> AsyncIterator[WorkerThread]:
        """Reserve a worker thread for one transaction. Raises StorageBusy if no thread becomes free in time."""
        outer, slots = _current_scope.get(), self._slots
        if outer is not None and outer.is_open and slots.locked():
            slots = outer.slots
        try:
            async with asyncio.timeout(self._timeout):
                await slots.acquire()
        except TimeoutError:
            raise StorageBusy(
                f"cannot begin a transaction: the limit of {self._max_threads} open transactions was reached "
                f"for {self._timeout:g} s. Finish transactions sooner, or increase `transactions` in "
                "`open_async`"
            ) from None
        thread = self._idle.pop() if self._idle else WorkerThread()
        thread.is_abandoned = False
        thread.task = asyncio.current_task()
        # A parent task may be waiting for its child, so the child must not wait for the parent's reservation.
        if outer is not None and outer.is_open and holds_reservation(outer.task):
            thread.task = outer.task
        scope = _TransactionScope(thread.task)
        _current_scope.set(scope)
        try:
            yield thread
        finally:
            scope.is_open = False
            _current_scope.set(outer)
            thread.call_when_idle(partial(self._release, thread, slots))

    def _release(self, thread: WorkerThread, slots: asyncio.Semaphore) -> None:
        thread.task = None
        slots.release()
        self._idle.append(thread)
        if self._closed:
            self.close()

    def close(self) -> None:
        """Stop the idle threads. Threads that are in use stop when they are released."""
        self._closed = True
        while self._idle:
            self._idle.pop().close()


class _TransactionScope:
    """An open transaction, with a reserved slot so that one nested transaction need not wait for other tasks."""

    def __init__(self, task: object) -> None:
        self.task = task
        self.is_open = True
        self.slots = asyncio.Semaphore(1)


#: The innermost open transaction of the current task, or of the task that created it.
_current_scope: contextvars.ContextVar[_TransactionScope | None] = contextvars.ContextVar(
    "raftstorage_transaction", default=None
)


def _call_in_loop(loop: asyncio.AbstractEventLoop, function: Callable[[], object], _: object) -> None:
    with contextlib.suppress(RuntimeError):  # the event loop is closed
        loop.call_soon_threadsafe(function)


def _cancel_later(error: asyncio.CancelledError) -> None:
    """Deliver a cancellation again at the task's next `await`, unless the timeout that caused it has exited.

    Cancellations by anyio are skipped, because anyio repeats them automatically.
    """
    task = asyncio.current_task()
    if task is not None and "cancel scope" not in str(error):
        asyncio.get_running_loop().call_soon(_cancel_again, task)


def _cancel_again(task: asyncio.Task[Any]) -> None:
    if task.cancelling():
        task.cancel()
        task.uncancel()


async def open_async(
    place: Any,
    *,
    transactions: int = 100,
    transactions_timeout: float = 30,
    strict: bool | None = None,
    **options: Any,
) -> AsyncDatabase:
    """Open a database for use with asyncio.

    If the calling task is cancelled, the database is closed as soon as it has been opened.

    Args:
        place: The location of the database, or an open storage. See `open`.
        transactions: The maximum number of concurrently open transactions. Each uses one thread.
        transactions_timeout: Seconds that a new transaction waits for a thread when that limit is reached.
        strict: Enable the test-time checks of both `open` and `AsyncDatabase`. Defaults to the environment
            variable RAFTSTORAGE_STRICT.
        **options: Any other argument of `open`.

    Returns:
        The open database. Close it with `await db.close()`, or use it in `async with`.

    Raises:
        TypeError: An option is unknown or does not apply to this kind of location.
        ValueError: The location or an option has an invalid value.
    """
    opened: list[Database] = []

    def close() -> None:
        for each in opened:
            each.close()

    thread = WorkerThread()
    try:
        await thread.run(lambda: opened.append(open_database(place, strict=strict, **options)), grace_seconds=0)
    except BaseException:
        thread.submit(close)
        raise
    finally:
        thread.close()
    return AsyncDatabase(
        opened[0], transactions=transactions, transactions_timeout=transactions_timeout, strict=opened[0].strict
    )


class AsyncDatabase:
    """An asyncio wrapper around a `Database`, usually created by `open_async`. Use it from one event loop.

    Args:
        database: The underlying blocking database. Threads can use it through the attribute `database`.
        transactions: The maximum number of concurrently open transactions. Each uses one thread.
        transactions_timeout: Seconds that a new transaction waits for a thread before it raises StorageBusy.
        strict: For tests. Each transaction begins with only the root loaded, and using an object that
            `AsyncConnection.load` has not loaded raises NotLoaded.
    """

    @validates_options
    def __init__(
        self,
        database: Database,
        *,
        transactions: int = 100,
        transactions_timeout: float = 30,
        strict: bool = False,
    ) -> None:
        self.database = database
        self._strict = strict
        self._threads = WorkerPool(transactions, transactions_timeout)

    async def call(
        self,
        function: Callable[[Connection], Result],
        *,
        tries: int | None = None,
        # limits the retries
        timeout: float | None = None,  # noqa: ASYNC109
        note: str = "",
    ) -> Result:
        """Run a blocking function in a transaction in a worker thread, retrying after conflicts.

        Objects load on demand inside the function, as in `Database.run`. Prefer to return plain values: a returned
        persistent object can be read, but the objects that it refers to cannot be loaded. If the task is cancelled
        before the commit, nothing is changed.

        Args:
            function: A regular (not async) function that is called with the `Connection`.
            tries: The maximum number of attempts. See `Database.run`.
            timeout: Seconds after which no new attempt begins. See `Database.run`.
            note: The description to store with the transaction.

        Returns:
            The result of `function`. Iterators and queries are converted to lists.

        Raises:
            ConflictError: The last attempt also had a conflict.
            StorageBusy: No worker thread became free within `transactions_timeout`.
            TypeError: `function` is async.
        """

        def work(connection: Connection) -> Result:
            thread.raise_if_abandoned()
            result = _load_result(connection, function(connection), outlives_transaction=True)
            thread.raise_if_abandoned()
            return result

        async with self._threads.acquire() as thread:
            run = partial(self.database.run, work, tries=tries, timeout=timeout, note=note)
            return await thread.run(run, commits=True)

    @asynccontextmanager
    async def transaction(self, note: str = "") -> AsyncIterator[AsyncConnection]:
        """Open a transaction: `async with db.transaction() as connection:`.

        The transaction commits at the end of the block, or aborts if the block raises an exception.

        Args:
            note: The description to store with the transaction.

        Raises:
            ConflictError: Another transaction changed the same objects. Use `run` to retry automatically.
            StorageBusy: No worker thread became free within `transactions_timeout`.
        """
        async with self._threads.acquire() as thread, self._transaction(thread, note) as connection:
            yield connection

    @asynccontextmanager
    async def _transaction(self, thread: WorkerThread, note: str) -> AsyncIterator[AsyncConnection]:
        context = self.database.transaction(note)
        try:
            begun = await thread.run(self._begin, context)
            with guard_thread_transaction(), AsyncConnection(begun, thread, strict=self._strict) as connection:
                yield connection
        except BaseException as error:
            await thread.run_cleanup(context.__exit__, type(error), error, error.__traceback__)
            raise
        await thread.run(context.__exit__, None, None, None, commits=True)

    def _begin(self, context: Any) -> Connection:
        connection: Connection = context.__enter__()
        if self._strict:
            for each in connection.connections.values():
                each.cache.minimize()
        connection.root()._p_activate()
        return connection

    async def run(
        self,
        function: Callable[[AsyncConnection], Awaitable[Result]],
        *,
        tries: int | None = None,
        # limits the retries
        timeout: float | None = None,  # noqa: ASYNC109
        note: str = "",
    ) -> Result:
        """Run an async function in a transaction, retrying after conflicts and other transient errors.

        Args:
            function: An async function that is called with the `AsyncConnection`, once per attempt.
            tries: The maximum number of attempts. See `Database.run`.
            timeout: Seconds after which no new attempt begins. See `Database.run`.
            note: The description to store with the transaction.

        Returns:
            The result of `function`.

        Raises:
            ConflictError: The last attempt also had a conflict.
            StorageBusy: No worker thread became free within `transactions_timeout`.
        """
        retries = RetryPolicy(tries, timeout, time.monotonic())
        async with self._threads.acquire() as thread:
            while True:
                try:
                    async with self._transaction(thread, note) as connection:
                        result = await function(connection)
                except TransientError as error:
                    pause = retries.next_delay(error, time.monotonic())
                    if pause is None:
                        raise
                else:
                    return result
                await asyncio.sleep(pause)

    async def commit_outcome(self, error: CommitOutcomeUnknown) -> bytes:
        """Resolve a commit whose outcome is unknown and return its tid, as `Database.commit_outcome` does."""
        return await self.call(lambda _: self.database.commit_outcome(error))

    def changes(
        self, since: bytes | datetime | None = None, *, wait: bool = True, deleted: bool = False
    ) -> ChangeFeed:
        """Return a feed of committed transactions, for use with `async for`.

        The arguments and errors are those of `Database.changes`.
        """
        return self.database.changes(since, wait=wait, deleted=deleted)

    async def close(self) -> None:
        """Abort open transactions and close the storage. Closing completes even if the task is cancelled."""
        thread = WorkerThread()
        try:
            await thread.run(self.database.close)
        finally:
            thread.close()
            self._threads.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncConnection:
    """Access to the objects of one transaction from an event loop.

    In the loop's thread, use only the root, new objects, and objects that `load` has loaded. Using any other
    object blocks the loop while it loads and logs a warning, or raises NotLoaded in strict mode.
    """

    def __init__(self, connection: Connection, thread: WorkerThread, *, strict: bool = False) -> None:
        self._connection: Connection | None = connection
        self._thread = thread
        self._strict = strict
        self._guards: dict[str, LoadGuard] = {}

    def __enter__(self) -> Self:
        self._install_guards(self._require_connection())
        return self

    def __exit__(self, *_: object) -> None:
        self._connection = None
        for guard in self._guards.values():
            guard.uninstall()

    def _install_guards(self, connection: Connection) -> None:
        """Install a load guard on the connection, and on any connections it has opened to other databases."""
        for name, each in connection.connections.items():
            if name not in self._guards:
                self._guards[name] = LoadGuard(each, strict=self._strict, has_paths=each is connection)

    def _require_connection(self) -> Connection:
        if self._connection is None:
            raise POSException.ConnectionStateError("cannot use this connection: its transaction has ended")
        return self._connection

    @property
    def root(self) -> Root:
        """The root mapping of the database. See `Connection.root`."""
        return self._require_connection().root

    @overload
    async def load(self, start: _Query[Member]) -> list[Member]: ...
    @overload
    async def load(self, start: Any, *steps: Any, path: str = "", depth: int = 0) -> list[Any]: ...

    async def load(self, start: Any, *steps: Any, path: str = "", depth: int = 0) -> list[Any]:
        """Load objects before they are used, with many objects per round trip.

        - `load("orders", 5, "customer")` starts at the root, and `load(order, "customer", "address")` at an
          object.
        - `load("orders.*.customer")` and `load(order, "customer.address")` use a dotted path, in which "*" matches
          every item.
        - `load(order, depth=2)` loads the object and everything up to two references away.
        - `load(books.find(author=ada))` loads the results of a query, and `load(query, "author")` continues from
          each result.

        Args:
            start: A key or dotted path from the root, a persistent object, an iterable of objects, or a query.
            *steps: Keys, list indexes or attribute names to follow, or `...` for every item of an object. Objects
                without that key or attribute are skipped. A single string is read as a dotted path.
            path: A dotted path to follow, as an alternative to `steps`.
            depth: Load everything up to this number of references away from `start`. Cannot be combined with a
                path.

        Returns:
            The objects at the end of the path.

        Raises:
            TypeError: `start` has an unsupported type.
            ValueError: `depth` is negative, is combined with a path, or is used with an unsaved object.
            ConnectionStateError: The transaction has ended, or `start` belongs to another transaction.
        """
        if isinstance(start, str):
            start, steps = self.root(), (start, *steps)
        elif isinstance(start, Root):
            start = start()
        elif not isinstance(start, Persistent | Iterable):
            raise TypeError(
                f"expected a path from the root, a persistent object or an iterable of objects, not {start!r}"
            )
        if depth < 0 or (depth and (steps or path)):
            raise ValueError(f"invalid depth={depth}: it must not be negative, and cannot be combined with a path")
        return await self.call(partial(_load_path, start=start, steps=to_steps(steps, path), depth=depth))

    async def call(self, function: Callable[[Connection], Result]) -> Result:
        """Run a blocking function in the transaction's worker thread, where objects load on demand.

        Args:
            function: A regular (not async) function that is called with the `Connection`.

        Returns:
            The result of `function`, with the persistent objects in it loaded.

        Raises:
            ConnectionStateError: The transaction has ended.
            TypeError: `function` is async.
        """
        connection = self._require_connection()
        try:
            return await self._thread.run(lambda: _load_result(connection, function(connection)))
        finally:
            if self._connection is not None:
                self._install_guards(connection)


def _load_path(connection: Connection, start: Any, steps: tuple[Any, ...], depth: int) -> list[Any]:
    jar: Any = getattr(start, "_p_jar", None)
    if jar is not None and all(jar is not each for each in connection.connections.values()):
        raise POSException.ConnectionStateError(
            f"{format_object(type(start), start._p_oid)} belongs to another transaction"
        )
    if depth and jar is None:
        raise ValueError("cannot load by depth: the object is not in a database yet. Add it and commit first")
    if depth:
        for oid in prefetch_by_depth(jar, start._p_oid, depth):
            jar.get(oid)._p_activate()
    if not isinstance(start, Persistent | Sequence | Mapping | Set):  # `start` is a query
        start, steps = list(start), (..., *steps)
    return follow_steps(connection, start, steps, sys.maxsize)[0]


def _load_result(connection: Connection, result: Result, *, outlives_transaction: bool = False) -> Result:
    """Load the objects in a function's result, so that the event loop can use them without blocking.

    Set `outlives_transaction` if the result is used after the transaction has ended.
    """
    if inspect.iscoroutine(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(
            "`call` requires a regular function, which it runs in a thread. Use `run` for an async function"
        )
    if (isinstance(result, Iterator | MappingView) and not isinstance(result, io.IOBase)) or _is_lazy(result):
        # A lazy result would keep loading objects in the event loop.
        result = cast(Result, list(result))  # type: ignore[call-overload]
    objects = list(_find_persistent_objects(result))
    if len(objects) > 1:
        connection.prefetch(each for each in objects if each._p_jar is connection and each._p_changed is None)
    for each in objects:
        each._p_activate()
    if objects and outlives_transaction:
        for each in connection.connections.values():
            each.keeps_objects = True
    return result


def _find_persistent_objects(value: Any) -> Iterator[Persistent]:
    """Yield the persistent objects in nested lists, tuples, sets, dictionaries and dataclass fields."""
    pending, seen = [value], set()
    while pending:
        item = pending.pop()
        if isinstance(item, Persistent):
            yield item
        elif id(item) in seen or isinstance(item, type):
            continue
        elif isinstance(item, list | tuple | set | frozenset | deque | dict):
            seen.add(id(item))
            pending.extend(item)
            pending.extend(item.values() if isinstance(item, dict) else ())
        elif any(hasattr(item, name) for name in FIELD_LIST_ATTRIBUTES):
            seen.add(id(item))
            pending.extend(list_children(item))


def _is_lazy(value: Any) -> bool:
    """Return whether `value` is a lazy BTree view (such as `values()`), a BTree iterator or a query."""
    return type(value).__name__.endswith(("TreeItems", "TreeIterator")) or hasattr(type(value), "order_by")
