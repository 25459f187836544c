"""Helpers for tests that run a node in the test process."""

from __future__ import annotations

from typing import NoReturn

import grpc.aio
from raftstorage.node.node import Node
from raftstorage.proto import admin_pb2

from tests.support.admin_stub import create_admin_stub


def fatal(error: BaseException) -> NoReturn:
    raise AssertionError("the node had a fatal error") from error


async def status(node: Node) -> admin_pb2.StatusReply:
    async with grpc.aio.insecure_channel(node.address) as channel:
        stub = create_admin_stub(channel)
        reply: admin_pb2.StatusReply = await stub.Status(admin_pb2.StatusRequest())
        return reply
