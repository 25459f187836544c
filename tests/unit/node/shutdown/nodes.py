"""A standalone and an embedded node behind one interface, each with a session that never retries a request."""

import asyncio
import itertools
from contextlib import AsyncExitStack, suppress
from functools import cache

from raftstorage.node.embedded.node import DEFAULT_LIMITS, EmbeddedNode
from raftstorage.node.node import Node
from raftstorage.node.options import NodeOptions
from raftstorage.ops.local import free_ports
from raftstorage.proto import PROTOCOL_VERSION
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.calls import EOF
from raftstorage.proto.transport.channels import open_stream
from raftstorage.proto.util.event_loop import ServiceStopped

HELLO = pb.Hello(protocol_version=PROTOCOL_VERSION, client_id="0" * 32)


@cache
def _find_address(directory):
    """Return a free address, which is the same for each start of a directory."""
    return f"127.0.0.1:{free_ports(1)[0]}"


class _NodeWithSession:
    """`start` returns once the node accepts commits. `on_fatal` is called if it reports a fatal error."""

    def __init__(self, directory, on_fatal):
        self._directory, self._on_fatal = directory, on_fatal
        self._ids, self._responses = itertools.count(2), {}  # an embedded node gives the Hello the id 1
        self._has_session = True

    def stop(self):
        return self._node.stop()

    def call(self, **fields):
        """Send a request. Return a future of the response, which is an empty event if the session ends first."""
        request = pb.Request(id=next(self._ids), **fields)
        response = self._responses[request.id] = asyncio.Future()
        if self._has_session:
            self._send(request)
        else:
            self._end_session()
        return response

    def _receive(self, event):
        if event.id in self._responses:
            self._responses.pop(event.id).set_result(event)

    def _end_session(self):
        self._has_session = False
        for request_id in list(self._responses):
            self._receive(pb.Event(id=request_id))


class Standalone(_NodeWithSession):
    """The only node of a cluster."""

    exits_on_failure = True

    async def start(self):
        self._node = Node(NodeOptions(1, self._directory, {1: _find_address(self._directory)}), fatal=self._fail)
        await self._node.start()
        await self._node.wait_until_leader()
        self.driver = self._node.driver
        resources, method = AsyncExitStack(), "/raftstorage.v1.Storage/Session"
        opening = open_stream(self._node.address, method, pb.EventBatch.FromString, None)
        self._stream = await resources.enter_async_context(opening)
        self._reader = asyncio.create_task(self._read(resources))
        await self.call(hello=HELLO)

    def _send(self, request):
        self._stream.send(pb.RequestBatch(requests=[request]).SerializeToString())

    async def _read(self, resources):
        with suppress(Exception):  # the status with which the node ends the stream
            async with resources:
                while (batch := await self._stream.read()) is not EOF:
                    for event in batch.events:
                        self._receive(event)
        self._end_session()

    def _fail(self, error):
        """Stands in for the end of the process, and unwinds the calling thread or callback."""
        self._on_fatal(error)
        self._reader.get_loop().call_soon_threadsafe(self._end_session)
        raise SystemExit if asyncio._get_running_loop() is None else ServiceStopped


class Embedded(_NodeWithSession):
    """A node in an application's process, which outlives a failure of the node."""

    exits_on_failure = False

    async def start(self):
        self._node = EmbeddedNode(self._directory, self._fail, DEFAULT_LIMITS)
        await self._node.start(create=True)
        self._service = self._node.service()
        self._session = await self._service.join(HELLO, self._receive)
        self._session.ended.add_done_callback(lambda _: self._end_session())

    def _send(self, request):
        self._service.request(self._session, request)

    def _end_session(self):
        super()._end_session()
        self._service.leave(self._session)

    def _fail(self, error):
        self._on_fatal(error)
        self._end_session()
