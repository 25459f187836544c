"""A session reports that it is working for as long as a long read delays its other requests."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

from raftstorage.node.service import session_stream
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.service.harness import run


@run
async def test_notices_are_sent_until_the_long_read_ends() -> None:
    long_read, sent = asyncio.get_running_loop().create_future(), []

    def put(event):
        sent.append(event)
        if len(sent) == 2:
            long_read.set_result(None)

    async def receive():
        yield pb.RequestBatch(requests=[pb.Request(id=1, history={})])
        await asyncio.sleep(2 * session_stream.WORKING_NOTICE_SECONDS)

    reading = session_stream.read_requests(Mock(put=put), receive(), [], Mock(), lambda *_: long_read, Mock())
    await asyncio.wait_for(reading, 60)
    assert sent == [pb.Event(ping={})] * 2
