"""Keeps one session stream to a replica open: dials, backs off, and changes between the direct path and relays.

`session.py` sends the requests on that stream. Use this module only on the event loop thread.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from typing import Any, Protocol

import grpc
import grpc.aio
from raftstorage.client.cluster.streams.paths import Dial, OpenSession, Path, PathSearch, Stream
from raftstorage.client.errors import AccessDenied, ClusterError, NoSuchDatabase, ProtocolMismatch, WrongCluster
from raftstorage.client.routing.balancer import Replica
from raftstorage.client.routing.handshake import FormerMember
from raftstorage.client.routing.relays import RELAY_AFTER_SECONDS, RETURN_AFTER_SECONDS, SearchSchedule
from raftstorage.client.routing.retry import Backoff, Random
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.channels import ACCESS_DENIED_CODES, SESSION_METHOD, open_stream
from raftstorage.proto.transport.relay import Route
from raftstorage.proto.transport.tls import Access

log = logging.getLogger(__name__)

HANDSHAKE_TIMEOUT_SECONDS = 3.0  # for the answer to a Hello; the steps of connecting have their own limits
#: A node that accepts connections but responds too late is slow. Its handshake timeout doubles, up to this factor.
MAX_HANDSHAKE_TIMEOUT_FACTOR = 4
#: How long to keep waiting on a silent connection once the node has responded on a new connection. A node that was
#: only stalled responds on the old connection within this time.
STALL_GRACE_SECONDS = 1.0
#: An address that leads to a former member this many times in a row counts as refusing. The earlier attempts take
#: about 5 s, in which a load balancer can choose another node, or the report of a new member can arrive.
MAX_FORMER_MEMBER_ATTEMPTS = 16

#: The handshake errors that retrying will not fix.
_REFUSAL_BY_REASON: dict[int, type[ClusterError]] = {
    pb.PROTOCOL_MISMATCH: ProtocolMismatch,
    pb.WRONG_CLUSTER: WrongCluster,
    pb.NO_SUCH_DATABASE: NoSuchDatabase,
    pb.READ_ONLY: AccessDenied,
}
REFUSALS = tuple(_REFUSAL_BY_REASON.values())


class Redirect(ClusterError):
    """The node cannot accept the session without a leader. The `members` that it knows may be able to."""

    def __init__(self, message: str, members: Sequence[pb.Member]) -> None:
        super().__init__(message)
        self.members = members


class StreamUser(Protocol):
    """Uses the streams that a `Dialer` opens."""

    def create_hello(self) -> pb.Hello: ...
    def allocate_id(self) -> int:
        """Return a request id whose response the user ignores."""

    async def run_session(self, session: OpenSession) -> None:
        """Use `session` until it fails, and raise the reason."""

    def on_stream_lost(self, error: BaseException | None) -> None:
        """Fail the stream's requests, and call `Dialer.record_loss`."""

    def can_leave_relay(self) -> bool:
        """Return whether a change of the path would interrupt no request and end no lease."""


@asynccontextmanager
async def dial(
    address: str | Route, access: Access | None = None, is_urgent: Callable[[], bool] = lambda: False
) -> AsyncIterator[Stream]:
    """Open a session stream to the node at `address`. See `open_stream` for the result of `is_urgent`.

    Raises AccessDenied if either side rejects the other's credentials.
    """
    try:
        parse = pb.EventBatch.FromString
        async with open_stream(address, SESSION_METHOD, parse, access, is_urgent=is_urgent()) as stream:
            yield stream
    except grpc.aio.AioRpcError as error:
        if error.code() in ACCESS_DENIED_CODES:
            raise AccessDenied(f"{getattr(address, 'relay', address)}: {error.details()}") from error
        raise


class Dialer:
    """Opens one stream to `replica` after the other, for `user`.

    `routes` lists the routes to a replica through relays, and `may_search` says whether to try them at a given
    time.

    Attributes:
        stream_task: The task that opens and runs the current stream, or None between two streams.
        route: The route of the current or latest stream. None is the direct path.
        direct_session: A direct session, which waits until the relayed stream is idle.
    """

    def __init__(
        self,
        replica: Replica,
        user: StreamUser,
        random: Random,
        loop: asyncio.AbstractEventLoop,
        dial: Dial,
        routes: Callable[[Replica], Sequence[Route]],
        may_search: Callable[[Replica, float], bool],
    ) -> None:
        self.replica = replica
        self.stream_task: asyncio.Task[None] | None = None
        self.route: Route | None = None
        self.direct_session: OpenSession | None = None
        self._user = user
        self._random = random
        self._loop = loop
        self._dial = dial
        self._routes = routes
        self._may_search = may_search
        self._runner: asyncio.Task[None] | None = None
        self._redial_wakeup: asyncio.Future[None] | None = None  # resolved to skip the reconnect backoff
        self._probe_task: asyncio.Task[None] | None = None  # searches for a path with new connections
        self._next_route: Route | None = None  # the route to dial next
        self._found: OpenSession | None = None  # a session that a search has opened, to be used next
        self._closing: list[asyncio.Task[None]] = []  # close the sessions that were found but not used
        self._searches = SearchSchedule()
        self._handshake_timeout = HANDSHAKE_TIMEOUT_SECONDS
        self._warned_unreachable = False

    def start(self) -> None:
        self._searches.restart(self._loop.time(), RELAY_AFTER_SECONDS)
        self._runner = self._loop.create_task(self._run())

    async def close(self) -> None:
        runner, self._runner = self._runner, None
        if runner is not None:
            runner.cancel()
            await asyncio.wait({runner})
        second, self._probe_task = self._probe_task, None
        if second is not None:
            second.cancel()
            await asyncio.wait({second})
        self._drop_unused_sessions()
        if self._closing:
            await asyncio.wait(self._closing)

    def reset(self) -> None:
        """Reconnect immediately on the same path, by closing the stream or by cutting the backoff short.

        The next Hello is a new one, because the client's position may have changed.
        """
        self._stop_search()
        self.switch_path(self.route if self.replica.connected else self._next_route)

    def search_if_due(self, now: float, *, is_urgent: bool) -> None:
        """Search for a relay to a disconnected replica, or for the direct path to a relayed replica."""
        if self._found is not None or (self._probe_task is not None and not self._probe_task.done()):
            return
        if not self._searches.is_due(now, is_urgent=is_urgent):
            return
        if self.replica.connected:
            self._start_search(self._find_direct_path())
        elif self.route is None and self._routes(self.replica) and self._may_search(self.replica, now):
            self._start_search(self._find_relay())

    def search_for_replacement(self) -> None:
        """Search for a new connection to a suspect replica."""
        self._start_search(self._replace_dead_connection())

    def _start_search(self, search: Coroutine[Any, Any, None]) -> None:
        self._stop_search()
        self._probe_task = self._loop.create_task(search)

    def _stop_search(self) -> None:
        if self._probe_task is not None:
            self._probe_task.cancel()

    def _create_search(self, *, node_id: int = 0, checks_packets: bool = True) -> PathSearch:
        return PathSearch(
            self._dial,
            self._user.create_hello,
            self._user.allocate_id,
            self._handshake_timeout,
            node_id=node_id,
            checks_packets=checks_packets,
        )

    async def _replace_dead_connection(self) -> None:
        """Switch to a new connection on which the node responds, which shows that the current one is dead."""
        while self.replica.suspect:
            search = self._create_search()
            found = await search.find([self.replica.address, *self._routes(self.replica)])
            try:
                # A node that was slow to respond on the new connection gets as much time again on the old one.
                await asyncio.sleep(STALL_GRACE_SECONDS + (0.0 if found is None else found.seconds))
                if (way := found or search.lossy_path) is not None and self.replica.suspect:
                    log.warning("the connection to %s is dead; reconnecting", self.replica.address)
                    found = None
                    self.switch_path(way)
                    return
            finally:
                self._discard(found)

    async def _find_relay(self) -> None:
        search = self._create_search()
        found = await search.find(self._routes(self.replica))
        self._searches.record_search(self._loop.time())
        if found is not None:
            self.switch_path(found)
        elif search.failures:
            route, error = search.failures.popitem()
            relay = route.relay if isinstance(route, Route) else route
            self.replica.relay_error = f"{relay}: {_describe_cause(error, relay)}"
            if isinstance(error, TimeoutError):
                self._lengthen_handshake_timeout()

    def _lengthen_handshake_timeout(self) -> None:
        limit = MAX_HANDSHAKE_TIMEOUT_FACTOR * HANDSHAKE_TIMEOUT_SECONDS
        self._handshake_timeout = min(2 * self._handshake_timeout, limit)

    async def _find_direct_path(self) -> None:
        self._drop_unused_sessions()
        # From the client's network, a member's address may lead to another node or cluster.
        self.direct_session = await self._create_search(node_id=self.replica.node_id).find([self.replica.address])
        self._searches.restart(self._loop.time(), RETURN_AFTER_SECONDS)
        if self.direct_session is not None:
            self.return_to_direct()

    def return_to_direct(self) -> None:
        """Leave the relay, unless that would interrupt a request or end a lease."""
        if self._user.can_leave_relay():
            log.info("the node at %s can be reached directly again", self.replica.address)
            direct, self.direct_session = self.direct_session, None
            self.switch_path(direct)

    def switch_path(self, way: OpenSession | Path | None) -> None:
        """Continue immediately on a session that is open, or reconnect on a path. None is the direct path."""
        self._drop_unused_sessions()
        if isinstance(way, OpenSession):
            self._found, way = way, way.path
        self._next_route = way if isinstance(way, Route) else None
        if self.stream_task is not None:
            self.stream_task.cancel()
        else:
            self.end_backoff()

    def end_backoff(self) -> None:
        """Dial now, if the connection is waiting to dial again."""
        if self._redial_wakeup is not None and not self._redial_wakeup.done():
            self._redial_wakeup.set_result(None)

    def _drop_unused_sessions(self) -> None:
        self._discard(self._found)
        self._discard(self.direct_session)
        self._found = self.direct_session = None

    def _discard(self, session: OpenSession | None) -> None:
        if session is not None:
            self._closing = [task for task in self._closing if not task.done()]
            self._closing.append(self._loop.create_task(session.resources.aclose()))

    def warn_leader_unreachable(self) -> None:
        """Warn once if the leader has never been reachable, and no relay is left to try.

        Its address may be routable only from the other nodes.
        """
        may_be_relayed = self._routes(self.replica) and not self.replica.relay_error
        if not (self._warned_unreachable or self.replica.node_id or may_be_relayed):
            self._warned_unreachable = True
            log.warning(
                "the leader at %s cannot be reached; commits will wait until it is reachable or a new "
                "leader is elected: %s",
                self.replica.address, self.replica.last_error,
            )  # fmt: skip

    async def _run(self) -> None:
        backoff, former_member_attempts = Backoff(), 0
        while True:
            task = self.stream_task = self._loop.create_task(self._run_stream())
            try:
                await asyncio.wait({task})
            except asyncio.CancelledError:
                task.cancel()
                await asyncio.wait({task})
                self._user.on_stream_lost(None)
                raise
            error = None if task.cancelled() else task.exception()
            if self.replica.connected:
                backoff.reset()
            self._user.on_stream_lost(error)
            former_member_attempts = former_member_attempts + 1 if isinstance(error, FormerMember) else 0
            # A refusal persists until an operator intervenes, so retry less often.
            refused = isinstance(error, REFUSALS) or former_member_attempts >= MAX_FORMER_MEMBER_ATTEMPTS
            del task, error  # drop the references that keep the channel alive
            if self._next_route is not None or self._found is not None:
                continue
            self.search_if_due(self._loop.time(), is_urgent=False)
            self._redial_wakeup = self._loop.create_future()
            await asyncio.wait({self._redial_wakeup}, timeout=5.0 if refused else backoff.next(self._random))

    def record_loss(self, error: BaseException | None, *, was_connected: bool) -> BaseException | None:
        """Record that a stream has ended, or could not be opened. Return the error, unless it was a relay's."""
        self.stream_task = None
        if was_connected:
            self._stop_search()
            self._searches.restart(self._loop.time(), 0.0 if self.route and error else RELAY_AFTER_SECONDS)
        elif not self.replica.last_error and not self.replica.node_id:
            self._searches.restart(self._loop.time(), 0.0)  # the first attempt has failed
        reason = "the connection was lost" if was_connected else self.replica.last_error
        if isinstance(error, TimeoutError):
            error = TimeoutError(f"no response in {self._handshake_timeout:.0f} s")
            self._lengthen_handshake_timeout()
        elif was_connected:
            self._handshake_timeout = HANDSHAKE_TIMEOUT_SECONDS
        if error is not None:
            reason = _describe_cause(error, self.replica.address)
        if self.route is not None and not was_connected:  # the relay's refusal is not the replica's
            self.replica.relay_error = f"{self.route.relay}: {reason}"
            reason, error = self.replica.last_error, None
        if was_connected:
            log.info("lost the connection to the node at %s: %s", self.replica.address, summarize_error(error))
        elif isinstance(error, ClusterError) and reason != self.replica.last_error:
            log.warning("the node at %s refused this client: %s", self.replica.address, error)
        self.replica.last_error = reason
        return error

    def record_acceptance(self) -> None:
        """Record that the client has accepted the current stream's node."""
        self._stop_search()
        self._searches.restart(self._loop.time(), RETURN_AFTER_SECONDS)

    async def _open_session(self, path: Path) -> OpenSession:
        search = self._create_search(checks_packets=False)
        if (session := await search.find([path])) is None:
            raise search.failures.pop(path)
        return session

    async def _run_stream(self) -> None:
        self.route, self._next_route = self._next_route, None
        found, self._found = self._found, None
        self._drop_unused_sessions()
        session = found or await self._open_session(self.route or self.replica.address)
        async with session.resources:
            await self._user.run_session(session)


def handshake_error(address: str, failure: pb.Failure) -> ClusterError:
    text = f"{address}: {failure.message}"
    if failure.reason == pb.NOT_LEADER:
        return Redirect(text, failure.leader.members)
    return _REFUSAL_BY_REASON.get(failure.reason, ClusterError)(text)


def _describe_cause(error: BaseException, address: str) -> str:
    """Return why a stream failed, without the address, which the caller's message already includes."""
    if isinstance(error, grpc.aio.AioRpcError) and error.details():
        return (error.details() or "").removeprefix(f"{address}: ")
    return summarize_error(error).removeprefix(address).lstrip(": ")


def summarize_error(error: BaseException | None) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name} {error.details()}"
    return "closed" if error is None else str(error) or type(error).__name__
