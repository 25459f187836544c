"""The connection to the single replica of an `embedded:` database.

An in-process node shares the client's event loop, so requests to it are plain function calls.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from raftstorage.client.cluster.loop import Result, Waiter
from raftstorage.client.cluster.streams.dialer import Dialer
from raftstorage.client.cluster.streams.paths import Dial, OpenSession, Stream
from raftstorage.client.cluster.streams.replicas import CHECK_INTERVAL_SECONDS, Replicas
from raftstorage.client.cluster.streams.runner import FlowRunner
from raftstorage.client.cluster.streams.session import EOF, Connection, ConnectionOwner
from raftstorage.client.errors import ClusterError, DirectoryInUse, EmbeddedError
from raftstorage.client.routing.balancer import Replica
from raftstorage.client.routing.retry import Flow, Step
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.relay import Route
from typing_extensions import override

Receive = Callable[[pb.Event], None]
Serials = Mapping[bytes, bytes]
#: Called with a committed transaction's tid and the oids that it changed.
InvalidationCallback = Callable[[bytes, Sequence[bytes]], object]
#: How long a commit waits for free disk space. The wait is short because it blocks threads that could be reading,
#: no other node can take over, and this node notices freed space within a second.
DISK_FULL_TIMEOUT_SECONDS = 3.0


class Session(Protocol):
    """The in-process node's session for one client.

    `ended` resolves to the reason why the session was closed. The node calls `changed` with the invalidations of
    small transactions.
    """

    changed: InvalidationCallback | None

    @property
    def ended(self) -> asyncio.Future[tuple[Any, str]]: ...


#: An object's data, its serial, and the serial of the next revision (None if this revision is current).
Revision = tuple[bytes, bytes, bytes | None]


class Loads(Protocol):
    """Thread-safe reads from the in-process node. Implemented in `node.embedded`."""

    def load(self, oid: bytes, tid: bytes, /) -> Revision | None: ...
    def load_all(self, oids: Sequence[bytes], tid: bytes, /) -> dict[bytes, tuple[bytes, bytes]]: ...
    def latest_tid(self) -> bytes: ...


class Service(Protocol):
    """The client-facing interface of the in-process node. Implemented by `LocalService` in `node.embedded`."""

    @property
    def loads(self) -> Loads: ...
    async def join(self, hello: pb.Hello, receive: Receive, /) -> Session: ...
    def leave(self, session: Any, /) -> None: ...
    def request(self, session: Any, request: pb.Request, /) -> None: ...
    def vote(
        self, session: Any, transaction_id: bytes, body: bytes, written: Serials, checked: Serials, /
    ) -> bool: ...
    def finish(self, transaction_id: bytes, reply: Receive, /) -> bool: ...
    def take_file(self, path: Path, /) -> bytes | None: ...
    def put_file(self, command: pb.BlobFileCommand, reply: Callable[[pb.Event | None], None], /) -> None: ...
    def find_blob(self, oid: bytes, serial: bytes, /) -> tuple[Path | bytes, int, int] | None: ...
    def interrupt(self, error: BaseException, /) -> None: ...


class LocalStream:
    """A `session.Stream` that passes each request directly to the in-process node.

    `read` returns only the handshake events. Later events go straight to `receive`, and the invalidations of small
    transactions go to `changed`.
    """

    def __init__(self, service: Service, receive: Receive, changed: InvalidationCallback) -> None:
        self.service = service
        self.session: Session | None = None
        self._receive = receive
        self._changed = changed
        self._initial_events: list[pb.Event] | None = []

    def _on_event(self, event: pb.Event) -> None:
        if self._initial_events is None:
            self._receive(event)
        else:
            self._initial_events.append(event)

    async def write(self, batch: pb.RequestBatch, /) -> None:
        for request in batch.requests:
            if self.session is None:
                self.session = await self.service.join(request.hello, self._on_event)
            else:
                self.service.request(self.session, request)
                if request.HasField("part"):  # more parts follow; let the node run on the shared loop
                    await asyncio.sleep(0)

    async def read(self) -> Any:
        if self._initial_events is not None:
            first, self._initial_events = self._initial_events, None
            if self.session is not None:
                self.session.changed = self._changed
            return pb.EventBatch(events=first)
        if self.session is not None:
            await asyncio.wait({self.session.ended})
        return EOF

    async def details(self) -> str:
        return "" if self.session is None else self.session.ended.result()[1]

    def cancel(self) -> None:
        if self.session is not None:
            self.service.leave(self.session)


#: See `EmbeddedDirectory.find`.
Find = Callable[[], Awaitable[Service | str]]


class _LocalDialer(Dialer):
    """The dialer of a `LocalConnection`."""

    @override
    async def _open_session(self, path: str | Route) -> OpenSession:
        """Open one session in this task, because a `LocalStream` delivers events as soon as its Hello is read."""
        async with AsyncExitStack() as resources, asyncio.timeout(None) as limit:
            session = await self._create_search(checks_packets=False).open(
                path, resources, lambda: limit.reschedule(self._loop.time() + self._handshake_timeout)
            )
            return session._replace(resources=resources.pop_all())


class LocalConnection(Connection):
    """A connection to the in-process node, or to the owning process whose address `find` returns.

    `on_closed` is called when a stream to the in-process node closes.
    """

    _dialer_type = _LocalDialer

    def __init__(
        self,
        replica: Replica,
        owner: ConnectionOwner,
        random: random.Random,
        loop: asyncio.AbstractEventLoop,
        dial: Dial,
        find: Find,
        changed: Callable[[Replica, bytes, Sequence[bytes]], None],
        on_closed: Callable[[], None],
    ) -> None:
        super().__init__(replica, owner, random, loop, self._open)
        self._dial_other = dial
        self._find = find
        self._changed = changed
        self._on_closed = on_closed
        self.stream: LocalStream | None = None

    @asynccontextmanager
    async def _open(self, address: object) -> AsyncIterator[Stream]:
        found = await self._find()
        if isinstance(found, str):
            async with self._dial_other(found) as stream:
                yield stream
            return
        self.stream = LocalStream(found, self._receive, partial(self._changed, self.replica))
        try:
            yield self.stream
        finally:
            self.stream = None
            self._on_closed()

    def check(self, now: float, *, is_needed: bool = False) -> None:
        """See `Connection.check`. An in-process node needs no liveness probe."""
        if self.stream is None:
            super().check(now, is_needed=is_needed)


class LocalReplicas(Replicas):
    """The single replica of an embedded database.

    `find` and `exclusive_error` are methods of `EmbeddedDirectory`.
    """

    def __init__(
        self, find: Find, exclusive_error: Callable[[], DirectoryInUse], *arguments: Any, **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self.context = self.context._replace(disk_full_timeout=DISK_FULL_TIMEOUT_SECONDS)
        self._find = find
        self._exclusive_error = exclusive_error
        self._local: LocalConnection | None = None
        self.on_ownership_change: Callable[[bool], object] = lambda here: None
        #: Waiters for inline finishes and blob file links. Each waiting thread removes its own waiter.
        self.waiters: set[Waiter[pb.Event | None]] = set()

    @override
    def _connect(self, address: str) -> None:
        environment, replica = self._environment, self.table.add(address)
        local = LocalConnection(
            replica,
            self,
            environment.random,
            environment.loop,
            environment.dial,
            self._find,
            self.on_transaction,
            self._fail_waiters,
        )
        self.connections[address] = self._local = local
        local.dialer.start()

    def fail(self, error: ClusterError) -> None:
        """See `Replicas.fail`."""
        super().fail(error)
        self._fail_waiters()

    def on_disconnected(self, connection: Connection, error: BaseException | None) -> None:
        """See `ConnectionOwner`.

        Fail calls immediately if the directory is unusable, for example if it was deleted.
        """
        if isinstance(error, EmbeddedError) and not isinstance(error, DirectoryInUse):
            self.fail(error)
        super().on_disconnected(connection, error)

    def _fail_waiters(self) -> None:
        """Fail all waiters because the in-process node is gone. The outcome of their requests is unknown."""
        for waiter in list(self.waiters):
            waiter.set_error(ConnectionError("the in-process node has stopped"))

    def on_connected(self, connection: Connection, welcome: pb.Welcome) -> None:
        """See `ConnectionOwner`.

        Accept calls again if they were failing because the in-process node had stopped.
        """
        if self._error_type is EmbeddedError and not self._closed:
            self._error_type = None
        if welcome.exclusive and self.local_stream() is None:
            error = self._exclusive_error()
            if not self.history.is_started:
                self.fail(error)
            raise error
        self.on_ownership_change(self.is_in_process)
        super().on_connected(connection, welcome)
        self._schedule_check()

    def launch(
        self,
        flow: Flow,
        result: Result[tuple[pb.Event, str]],
        rollback_count: int | None = None,
        step: Step | None = None,
    ) -> FlowRunner | None:
        """See `Replicas.launch`."""
        running = super().launch(flow, result, rollback_count, step)
        self._schedule_check()
        return running

    def _schedule_check(self) -> None:
        if self._checker is None and self._is_waiting_for_owner:
            self._checker = self._loop.call_later(CHECK_INTERVAL_SECONDS, self._check)

    @property
    def _is_waiting_for_owner(self) -> bool:
        """Whether a call is waiting for another process that owns the directory.

        Liveness checks are needed only then. The kernel reports when that process exits, and a Unix socket cannot
        be lost silently like a network connection.
        """
        return bool(self._runners) and not self.is_in_process

    @override
    def _check(self) -> None:
        if not self._is_waiting_for_owner:
            self._checker = None
        else:
            super()._check()

    @override
    def _check_leader(self, now: float, leader: Replica | None) -> None:
        """Do nothing. An embedded database has no elections, and a change of its owner is no outage."""

    def local_stream(self) -> LocalStream | None:
        """Return the stream to the in-process node, or None if it cannot be used now.

        After None, the call must take the normal path, where it waits or fails.
        """
        stream = self._local.stream if self._local is not None and self._error_type is None else None
        return stream if stream is not None and stream.session is not None else None

    @property
    def is_in_process(self) -> bool:
        """Whether the client is connected to an in-process node. Thread-safe."""
        return self.local_stream() is not None

    def loads(self) -> Loads | None:
        """Return the in-process node's read interface, or None if there is no such node. Thread-safe."""
        stream = self.local_stream()
        return None if stream is None else stream.service.loads

    def interrupt(self, error: BaseException) -> None:
        """See `LocalService.interrupt`."""
        stream = self.local_stream()
        if stream is not None:
            stream.service.interrupt(error)

    def put_file(self, command: pb.BlobFileCommand, waiter: Waiter[pb.Event | None]) -> None:
        """Register a linked file as a blob upload. The waiter gets None if the file has to be uploaded instead."""
        stream = self.local_stream()
        if stream is None:
            waiter.set_result(None)
            return
        self.waiters.add(waiter)
        stream.service.put_file(command, waiter.set_result)

    def finish(self, transaction_id: bytes, waiter: Waiter[pb.Event | None]) -> None:
        """Finish a voted transaction.

        The waiter gets None if the node cannot finish it inline and has done nothing.
        """
        stream = self.local_stream()
        if stream is None:
            waiter.set_result(None)
            return
        self.waiters.add(waiter)
        if not stream.service.finish(transaction_id, waiter.set_result):
            waiter.set_result(None)
