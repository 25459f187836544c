"""The client's session stream to one replica.

A `Connection` reconnects when its stream is lost, batches requests, and matches responses to requests by id. It
sends a large transaction as a sequence of parts.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any, Protocol

import grpc
import grpc.aio
from raftstorage.client.errors import AccessDenied, ClusterError, NoSuchDatabase, ProtocolMismatch, WrongCluster
from raftstorage.client.routing.balancer import Replica
from raftstorage.client.routing.payload import NO_PARTS
from raftstorage.client.routing.retry import Backoff, Call, Random
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.databases import is_default_name
from raftstorage.proto.tids import Z64, next_tid
from raftstorage.proto.transport.calls import ClientCall
from raftstorage.proto.transport.channels import ACCESS_DENIED_CODES, SESSION_KEY, SESSION_METHOD, open_stream
from raftstorage.proto.transport.tls import Access

from .direct import supported_direct_calls

#: Called with a request's response, or with None if the stream was lost first.
Callback = Callable[[pb.Event | None], None]
#: Cancels a request. Returns True if the request was not sent and never will be, although some of its parts may
#: have been. Returns False if the request was already sent and its response is still pending.
CancelRequest = Callable[[], bool]

log = logging.getLogger(__name__)

EOF = grpc.aio.EOF  # type: ignore[attr-defined]

HANDSHAKE_TIMEOUT_SECONDS = 3.0  # counted from the first packet, so DNS resolution is excluded
#: A node that accepts connections but responds too late is slow. Its handshake timeout doubles, up to this factor.
MAX_HANDSHAKE_TIMEOUT_FACTOR = 4
#: How long a replica may be silent before it is probed: PROBE_AFTER_SECONDS while requests are in flight, and
#: PROBE_IDLE_SECONDS otherwise.
PROBE_AFTER_SECONDS, PROBE_IDLE_SECONDS = 1.0, 10.0
#: If a probe gets no response, the client prefers other replicas after SUSPECT_AFTER_SECONDS, and reconnects after
#: RESET_AFTER_SECONDS.
SUSPECT_AFTER_SECONDS, RESET_AFTER_SECONDS = 1.0, 5.0
#: Replaces RESET_AFTER_SECONDS if no other replica could take over the requests. Reconnecting to a node that is
#: only slow would discard its work in progress each time, so that no request would ever finish.
RESET_NEEDED_AFTER_SECONDS = 60.0
#: The minimum time between two warnings that a node does not respond.
SILENCE_WARNING_SECONDS = 60.0
#: How long to keep waiting on a silent connection once the node has responded on a new connection. A node that was
#: only stalled responds on the old connection within this time.
STALL_GRACE_SECONDS = 1.0
MAX_BATCH_REQUESTS = 1024
MAX_BATCH_BYTES = 8 << 20  # a larger request is sent alone in its own batch

#: The handshake errors that retrying will not fix.
REFUSALS = (ProtocolMismatch, WrongCluster, AccessDenied, NoSuchDatabase)

#: The boilerplate that gRPC puts before the cause of a failed connection attempt.
_GRPC_ERROR_PREFIX = re.compile(r"^failed to connect to all addresses; last error: [A-Z_]+: ")


class Redirect(ClusterError):
    """The node cannot accept the session without a leader. The `members` that it knows may be able to."""

    def __init__(self, message: str, members: Sequence[pb.Member]) -> None:
        super().__init__(message)
        self.members = members


class MultipartCall:
    """Produces the requests of a large call: first its parts, and then the call itself.

    The node responds to a part only to refuse it. If the call itself has not been sent yet, that refusal becomes
    the call's response.

    `expect` allocates a request id and registers a callback for its response. `forget` unregisters the callback.
    """

    def __init__(
        self,
        call: Call,
        callback: Callback | None,
        expect: Callable[[Callback | None], int],
        forget: Callable[[int], None],
    ) -> None:
        self.call = call
        self._callback = callback
        self._expect = expect
        self._forget = forget
        self._ids: list[int] = []
        self._sent = 0
        self._completed = False

    @property
    def done(self) -> bool:
        """Whether all requests have been sent, or the call has been completed or cancelled."""
        return self._completed or self._sent > len(self.call.parts)

    def next(self) -> pb.RequestBatch:
        """Return a batch that contains the next request."""
        batch = pb.RequestBatch()
        number = self._sent
        self._sent += 1
        last = number == len(self.call.parts)
        request_id = self._expect(self._complete if last else self._on_part_response)
        self._ids.append(request_id)
        if last:
            getattr(batch.requests.add(id=request_id), self.call.kind).CopyFrom(self.call.message)
        else:
            request = batch.requests.add(id=request_id)
            request.part.transaction_id = self.call.message.transaction_id
            request.part.number = number
            request.part.transaction = self.call.parts[number]
        return batch

    def cancel(self) -> bool:
        """See `CancelRequest`."""
        if self._sent > len(self.call.parts):
            return False
        self.abandon()
        return True

    def abandon(self) -> None:
        """Stop sending requests, and ignore all responses."""
        self._completed = True
        for request_id in self._ids:
            self._forget(request_id)
        self._ids.clear()

    def fail(self, error: Exception) -> None:
        """Fail the call because its next part could not be read."""
        why = f"the transaction cannot be read back from its temporary file: {type(error).__name__}: {error}"
        self._complete(pb.Event(failure=pb.Failure(reason=pb.INVALID, message=why)))

    def on_stream_lost(self) -> None:
        """Fail the call because the stream was lost."""
        self._complete(None)

    def _on_part_response(self, event: pb.Event | None) -> None:
        """Complete the call with a part's refusal, unless the call itself has already been sent.

        A call that was sent gets its own response, which may be a success: while it waits for a new leader to
        become ready, the parts of a later attempt can arrive and complete the transaction.
        """
        if event is None or not self.done:
            self._complete(event)

    def _complete(self, event: pb.Event | None) -> None:
        if not self._completed:
            self.abandon()
            if self._callback is not None:
                self._callback(event)


class ConnectionOwner(Protocol):
    """Receives a connection's events, on the event loop."""

    def hello(self) -> pb.Hello: ...
    def on_connected(self, connection: Connection, welcome: pb.Welcome) -> None:
        """Handle a completed handshake. Raise ClusterError to reject the replica, or EOFError to reconnect."""

    def on_disconnected(self, connection: Connection, error: BaseException | None) -> None: ...
    def on_event(self, connection: Connection, event: pb.Event) -> None:
        """Handle an unsolicited event, a failure or a read point. This runs before the request's callback."""


class _NullOwner:
    """The owner of a detached connection until that connection is closed. It ignores all events."""

    def hello(self) -> pb.Hello:
        raise EOFError("the client has switched to the other site")

    def on_connected(self, connection: Connection, welcome: pb.Welcome) -> None:
        raise EOFError("the client has switched to the other site")

    def on_disconnected(self, connection: Connection, error: BaseException | None) -> None: ...
    def on_event(self, connection: Connection, event: pb.Event) -> None: ...


class Stream(Protocol):
    """The client side of a Session stream, with the interface of `grpc.aio`.

    `read` returns EOF when the stream ends.
    """

    def read(self) -> Awaitable[Any]: ...
    def write(self, request: pb.RequestBatch, /) -> Awaitable[None]: ...
    def cancel(self) -> object: ...
    def details(self) -> Awaitable[Any]: ...


#: A context manager factory that opens a stream to an address, and closes the stream and its channel on exit.
Dial = Callable[[str], AbstractAsyncContextManager[Stream]]


@asynccontextmanager
async def dial(address: str, access: Access | None = None) -> AsyncIterator[Stream]:
    """Open a session stream to the node at `address`.

    Raises AccessDenied if either side rejects the other's credentials.
    """
    try:
        parse = pb.EventBatch.FromString
        async with open_stream(address, SESSION_METHOD, parse, access) as stream:
            yield stream
    except grpc.aio.AioRpcError as error:
        if error.code() in ACCESS_DENIED_CODES:
            raise AccessDenied(f"{address}: {error.details()}") from error
        raise


class Connection:
    """The session stream to `replica`, with automatic reconnection.

    Call its methods only on the event loop thread.
    """

    def __init__(
        self, replica: Replica, owner: ConnectionOwner, random: Random, loop: asyncio.AbstractEventLoop, dial: Dial
    ) -> None:
        self.replica = replica
        self.after_tid = b""  # the tid in the latest Hello, or the tid of a rollback since then
        #: The protocol version negotiated in the latest handshake.
        self.protocol = 0
        self.size_limits = (0, 0)  # the node's maximum record and transaction bytes; 0 is unlimited
        #: The oids received so far for a transaction whose invalidations span several messages.
        self.partial_oids: list[bytes] = []
        #: True while the node may send invalidations in batches. See `Invalidations.gathers`.
        self.is_batching = False
        self._owner = owner
        self._random = random
        self._pending: OrderedDict[int, Call] = OrderedDict()  # unsent requests, by request id
        self._multipart_calls: deque[MultipartCall] = deque()  # sent one after another
        self._calls: dict[int, tuple[Callback, float]] = {}
        self._next_id = 0
        # the writer waits on this future while it has nothing to send
        self._idle: asyncio.Future[None] | None = None
        self._grpc_call: ClientCall | None = None  # lets `send` write immediately, without the writer task
        self._session: asyncio.Task[None] | None = None
        self._runner: asyncio.Task[None] | None = None
        self._redial_wakeup: asyncio.Future[None] | None = None  # resolved to skip the reconnect backoff
        self._probe_task: asyncio.Task[None] | None = None  # tries a new connection while the stream is silent
        self._last_received = 0.0
        self._bytes_moved = (0, 0)  # the stream's byte counters at the last check
        self._last_part_sent = 0.0  # when a part was last written; a probe may be queued behind parts
        self._probe_sent: float | None = None
        self._loop = loop
        self._dial = dial
        self._warned_unreachable = False
        self._next_silence_warning = 0.0
        self._handshake_timeout = HANDSHAKE_TIMEOUT_SECONDS

    def start(self) -> None:
        self._runner = self._loop.create_task(self._run())

    async def close(self) -> None:
        runner, self._runner = self._runner, None
        if runner is not None:
            runner.cancel()
            await asyncio.wait({runner})
        second, self._probe_task = self._probe_task, None
        if second is not None:
            await asyncio.wait({second})

    def detach(self) -> None:
        """Detach the connection from its owner immediately, because `close` takes several loop iterations.

        The owner receives no further events, and nothing more is sent on this stream or on its direct streams.
        """
        self._owner = _NullOwner()
        self.replica.connected, self.replica.endpoint = False, None

    def send(self, call: Call, callback: Callback | None) -> CancelRequest | None:
        """Queue a request, and return a function that cancels it. Returns None if the replica is not connected.

        If `callback` is None, the response is ignored. Multipart calls are sent one at a time, interleaved with
        other requests.
        """
        if not self.replica.connected:
            return None
        if call.parts is not NO_PARTS:
            multipart = MultipartCall(call, callback, self._expect, self._forget)
            self._multipart_calls.append(multipart)
            self._wake_writer()
            return multipart.cancel
        request_id = self._expect(callback)
        self._pending[request_id] = call
        if len(self._pending) == 1 and self._grpc_call is not None and self._grpc_call.is_writable:
            self._grpc_call.try_write(self._next_batch())
        else:
            self._wake_writer()
        return partial(self._cancel_request, request_id)

    def _wake_writer(self) -> None:
        """Wake the writer task if it is idle."""
        if self._idle is not None and not self._idle.done():
            self._idle.set_result(None)

    def _cancel_request(self, request_id: int) -> bool:
        if self._pending.pop(request_id, None) is None:
            return False
        self._forget(request_id)
        return True

    def _expect(self, callback: Callback | None) -> int:
        """Allocate a request id, and register `callback` for the response."""
        self._next_id += 1
        if callback is not None:
            self._calls[self._next_id] = (callback, self._loop.time())
            self.replica.in_flight += 1
        return self._next_id

    def _forget(self, request_id: int) -> None:
        """Unregister the callback of a request, so that its response is ignored."""
        if self._calls.pop(request_id, None) is not None:
            self.replica.in_flight -= 1

    def check(self, now: float, *, is_needed: bool = False) -> None:
        """Check liveness: probe a silent replica, then mark it as suspect, and finally reconnect.

        Called twice per second. `is_needed` means that no other replica could take over this replica's requests.
        """
        if not self.replica.connected or self._session is None:
            return
        if self._grpc_call is not None:
            before, self._bytes_moved = self._bytes_moved, self._grpc_call.transfer_progress()
            if self._bytes_moved[0] > before[0] > 0 or self._bytes_moved[1] > before[1] > 0:
                self._record_activity()  # a large message is making progress
        reset_after = RESET_NEEDED_AFTER_SECONDS if is_needed else RESET_AFTER_SECONDS
        if self._probe_sent is None:
            limit = PROBE_AFTER_SECONDS if self._calls or self.replica.has_direct_waiter else PROBE_IDLE_SECONDS
            if now - self._last_received > limit:
                self._probe_sent = now
                self.send(Call("load_before", pb.LoadBefore(oid=Z64, before=next_tid(Z64))), None)
        elif now - max(self._probe_sent, self._last_part_sent) > reset_after:
            log.warning("node at %s does not respond; reconnecting", self.replica.address)
            self._session.cancel()
        elif now - self._probe_sent > SUSPECT_AFTER_SECONDS and not self.replica.suspect:
            if now >= self._next_silence_warning:
                self._next_silence_warning = now + SILENCE_WARNING_SECONDS
                log.warning("node at %s does not respond", self.replica.address)
            self.replica.suspect = True
            if self._probe_task is not None:
                self._probe_task.cancel()
            self._probe_task = self._loop.create_task(self._probe_new_connections())

    async def _probe_new_connections(self) -> None:
        """Reconnect if the node responds on a new connection, which shows that the current connection is dead."""
        while self.replica.suspect:
            seconds = await self._time_new_handshake()
            # A node that was slow to respond on the new connection gets as much time again on the old one.
            await asyncio.sleep(STALL_GRACE_SECONDS + (seconds or 0.0))
            if seconds is not None and self.replica.suspect:
                log.warning("the connection to %s is dead; reconnecting", self.replica.address)
                self.reset()
                return

    async def _time_new_handshake(self) -> float | None:
        """Return how many seconds the node takes to respond on a new connection, or None if it does not."""
        try:
            hello = self._owner.hello()
            hello.after_tid = b""
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_SECONDS), self._dial(self.replica.address) as stream:
                started = self._loop.time()
                try:
                    await self._send_hello(stream, hello)
                finally:
                    stream.cancel()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError, TimeoutError, EOFError, AccessDenied):
            return None
        return self._loop.time() - started

    def reset(self) -> None:
        """Reconnect immediately, by closing the current stream or by cutting the backoff short."""
        if self._session is not None:
            self._session.cancel()
        elif self._redial_wakeup is not None and not self._redial_wakeup.done():
            self._redial_wakeup.set_result(None)

    def warn_leader_unreachable(self) -> None:
        """Warn once if the leader has never been reachable.

        Its address may be routable only from the other nodes.
        """
        if not (self._warned_unreachable or self.replica.node_id):
            self._warned_unreachable = True
            log.warning(
                "the leader at %s cannot be reached; commits will wait until it is reachable or a new "
                "leader is elected: %s",
                self.replica.address, self.replica.last_error,
            )  # fmt: skip

    async def _run(self) -> None:
        backoff = Backoff()
        while True:
            task = self._session = self._loop.create_task(self._run_stream())
            try:
                await asyncio.wait({task})
            except asyncio.CancelledError:
                task.cancel()
                await asyncio.wait({task})
                self._on_stream_lost(None)
                raise
            error = None if task.cancelled() else task.exception()
            if self.replica.connected:
                backoff.reset()
            self._on_stream_lost(error)
            # A refusal persists until an operator intervenes, so retry less often.
            refused = isinstance(error, REFUSALS)
            del task, error  # drop the references that keep the channel alive
            self._redial_wakeup = self._loop.create_future()
            await asyncio.wait({self._redial_wakeup}, timeout=5.0 if refused else backoff.next(self._random))

    def _on_stream_lost(self, error: BaseException | None) -> None:
        was_connected = self.replica.connected
        self._session = None
        if self._probe_task is not None:
            self._probe_task.cancel()
        self.replica.connected = False
        self.replica.endpoint = None
        self.replica.in_flight = 0
        multipart_calls, self._multipart_calls = self._multipart_calls, deque()
        calls, self._calls = self._calls, {}
        reason = "the connection was lost" if was_connected else self.replica.last_error
        timeout, self._handshake_timeout = self._handshake_timeout, HANDSHAKE_TIMEOUT_SECONDS
        if isinstance(error, TimeoutError):
            reason = f"no response in {timeout:.0f} s"
            self._handshake_timeout = min(2 * timeout, MAX_HANDSHAKE_TIMEOUT_FACTOR * HANDSHAKE_TIMEOUT_SECONDS)
        elif error is not None:
            reason = _describe_cause(error, self.replica.address)
        if was_connected:
            log.info("lost the connection to the node at %s: %s", self.replica.address, _summarize_error(error))
        elif isinstance(error, ClusterError) and reason != self.replica.last_error:
            log.warning("the node at %s refused this client: %s", self.replica.address, error)
        self.replica.last_error = reason
        self._owner.on_disconnected(self, error)
        for callback, _ in calls.values():
            callback(None)
        for multipart in multipart_calls:
            multipart.on_stream_lost()
        self._pending.clear()  # clear last: the callbacks check whether their request was sent

    async def _run_stream(self) -> None:
        async with self._dial(self.replica.address) as stream:
            writer: asyncio.Task[None] | None = None
            try:
                async with asyncio.timeout(self._handshake_timeout):
                    await self._handshake(stream)
                writer = self._loop.create_task(self._write(stream))
                if isinstance(stream, ClientCall):
                    self._grpc_call = stream
                    self.replica.partial_bytes = stream.partial_bytes
                    await stream.consume(self._on_batch)
                else:
                    while (batch := await stream.read()) is not EOF:
                        self._on_batch(batch)
                raise EOFError(f"{self.replica.address} ended the stream: {await stream.details()}")
            finally:
                self._grpc_call = None
                self.replica.partial_bytes = int
                stream.cancel()
                if writer is not None:
                    writer.cancel()
                    await asyncio.wait({writer})

    def _record_activity(self) -> None:
        self._last_received = self._loop.time()
        self._probe_sent = None
        self.replica.suspect = False

    def _on_batch(self, batch: pb.EventBatch) -> None:
        self._record_activity()
        for event in batch.events:
            self._receive(event)

    async def _send_hello(self, stream: Stream, hello: pb.Hello) -> list[pb.Event]:
        """Send `hello`, and return the first batch of events in response."""
        self._next_id += 1
        await stream.write(pb.RequestBatch(requests=[pb.Request(id=self._next_id, hello=hello)]))
        batch = await stream.read()
        if batch is EOF:
            raise EOFError(f"{self.replica.address} ended the stream: {await stream.details()}")
        return list(batch.events)

    async def _handshake(self, stream: Stream) -> None:
        self.partial_oids, self.is_batching = [], False
        hello = self._owner.hello()
        self.after_tid = hello.after_tid
        events = await self._send_hello(stream, hello)
        first = events.pop(0)
        if first.HasField("failure"):
            raise _handshake_error(self.replica.address, first.failure)
        if not first.HasField("welcome"):
            raise ClusterError(
                f"{self.replica.address} sent an unexpected handshake response: {first.WhichOneof('kind')}"
            )
        _check_database(self.replica.address, hello, first.welcome)
        self._record_activity()
        self._bytes_moved = (0, 0)
        self.replica.node_id = first.welcome.node_id
        self.replica.applied_tid = first.welcome.last_tid
        self.replica.direct_calls = supported_direct_calls(first.welcome)
        self.replica.connected = True
        self.replica.last_error = ""
        try:
            self._owner.on_connected(self, first.welcome)
        except BaseException:
            self.replica.connected = False
            raise
        if isinstance(stream, ClientCall) and first.welcome.session and self.replica.connected:
            metadata = {**stream.endpoint.metadata, SESSION_KEY: first.welcome.session}
            self.replica.endpoint = stream.endpoint._replace(metadata=metadata)
        for event in events:
            self._receive(event)

    def _receive(self, event: pb.Event) -> None:
        request_id = event.id
        if not request_id or event.WhichOneof("kind") in ("failure", "read_point"):
            self._owner.on_event(self, event)
        entry = self._calls.pop(request_id, None)
        if entry is not None:
            callback, since = entry
            replica = self.replica
            replica.in_flight -= 1
            if event.HasField("record"):
                replica.latency += (self._last_received - since - replica.latency) / 8
            callback(event)

    async def _write(self, stream: Stream) -> None:
        """Send queued requests until the stream fails. A request can be cancelled until it is added to a batch."""
        try:
            while True:
                if not self._pending and not self._multipart_calls:
                    self._idle = self._loop.create_future()
                    await self._idle
                if self._pending:
                    await stream.write(self._next_batch())
                if self._multipart_calls:  # send one part at a time, so that other requests are not delayed
                    multipart = self._multipart_calls[0]
                    if multipart.done:
                        self._multipart_calls.popleft()
                        continue
                    try:
                        batch = multipart.next()
                    except Exception as error:
                        log.exception("cannot send a transaction")
                        multipart.fail(error)
                        continue
                    await stream.write(batch)
                    self._last_part_sent = self._loop.time()
                    await asyncio.sleep(0)  # let other tasks queue their requests
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError) as error:
            log.debug("writing to %s: %s", self.replica.address, _summarize_error(error))
            self.reset()  # the reader may not notice that the stream has failed

    def _next_batch(self) -> pb.RequestBatch:
        batch, size = pb.RequestBatch(), 0
        while self._pending and len(batch.requests) < MAX_BATCH_REQUESTS:
            request_id, call = next(iter(self._pending.items()))
            size += call.size or call.message.ByteSize()  # ByteSize serializes the message
            if batch.requests and size > MAX_BATCH_BYTES:
                break
            # CopyFrom copies the message once; passing it to `add` would copy it three times.
            getattr(batch.requests.add(id=request_id), call.kind).CopyFrom(call.message)
            del self._pending[request_id]
        return batch


def _handshake_error(address: str, failure: pb.Failure) -> ClusterError:
    text = f"{address}: {failure.message}"
    if failure.reason == pb.PROTOCOL_MISMATCH:
        return ProtocolMismatch(text)
    if failure.reason == pb.WRONG_CLUSTER:
        return WrongCluster(text)
    if failure.reason == pb.NO_SUCH_DATABASE:
        return NoSuchDatabase(text)
    if failure.reason == pb.READ_ONLY:
        return AccessDenied(text)
    if failure.reason == pb.NOT_LEADER:
        return Redirect(text, failure.leader.members)
    return ClusterError(text)


def _check_database(address: str, hello: pb.Hello, welcome: pb.Welcome) -> None:
    """Raise NoSuchDatabase if the node has ignored the database name, and would serve its default database."""
    if not (welcome.database == hello.database or is_default_name(hello.database) or hello.allows_fallback):
        raise NoSuchDatabase(
            f"{address}: cannot open the database {hello.database!r}: the node runs a release without named "
            "databases. Upgrade all nodes, and then create the database"
        )


def _describe_cause(error: BaseException, address: str) -> str:
    """Return why a stream failed, without the address, which the caller's message already includes."""
    if isinstance(error, grpc.aio.AioRpcError) and error.details():
        return _GRPC_ERROR_PREFIX.sub("", error.details() or "").removeprefix(f"{address}: ")
    return _summarize_error(error).removeprefix(address).lstrip(": ")


def _summarize_error(error: BaseException | None) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name} {error.details()}"
    return "closed" if error is None else str(error) or type(error).__name__
