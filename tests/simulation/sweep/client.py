"""A client without latency, whose request reaches the leader before the leader's next time slice."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence

from raftstorage.client.routing.retry import LEADER_RETRY_REASONS, Call
from raftstorage.proto import PROTOCOL_VERSION
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.node import SimNode

RETRY_SECONDS = 0.02
HELLO = pb.Request(id=1, hello=pb.Hello(protocol_version=PROTOCOL_VERSION, client_id="ab" * 16))
REQUEST_ID = 2


class PendingCall:
    """A call that is repeated until its outcome is known. `find_leader` returns the ready leader, if any.

    Call `send` at first, and whenever a new leader is ready.
    """

    def __init__(self, call: Call, find_leader: Callable[[], SimNode | None]) -> None:
        self.response: pb.Event | None = None
        self.transaction_id: bytes = getattr(call.message, "transaction_id", b"")
        self._find_leader = find_leader
        self._session: Session | None = None
        self._requests = [
            pb.Request(
                id=REQUEST_ID,
                part=pb.Part(transaction_id=self.transaction_id, number=number, transaction=part),
            )
            for number, part in enumerate(call.parts)
        ]
        self._requests.append(pb.Request(id=REQUEST_ID, **{call.kind: call.message}))

    @property
    def tid(self) -> bytes:
        """The tid of an acknowledged commit, or else empty."""
        return b"" if self.response is None else self.response.committed.tid

    def send(self) -> None:
        if self.response is None and (leader := self._find_leader()) is not None:
            self._session = Session(leader, self._requests, self._on_response)

    def _on_response(self, session: Session, event: pb.Event) -> None:
        if session is not self._session:
            return
        self._session = None
        if event.failure.reason in LEADER_RETRY_REASONS:
            session.node.world.after(RETRY_SECONDS, self.send)
        else:
            self.response = event


class Session:
    """A stream that sends `requests` and then stays open. It is also the mock of the stream's gRPC context."""

    def __init__(
        self,
        node: SimNode,
        requests: Sequence[pb.Request] = (),
        on_response: Callable[[Session, pb.Event], None] = lambda session, event: None,
    ) -> None:
        assert node.loop is not None
        self.node = node
        self._requests = requests
        self._on_response = on_response
        self._task = node.loop.create_task(node.serve(self._send_requests(), self))

    async def _send_requests(self) -> AsyncIterator[pb.RequestBatch]:
        for request in (HELLO, *self._requests):
            yield pb.RequestBatch(requests=[request])
        await asyncio.Event().wait()

    async def write(self, batch: pb.EventBatch) -> None:
        for event in batch.events:
            if event.id == REQUEST_ID:
                self._on_response(self, event)
