"""The open-files limit, and the connection limit that leaves the node enough descriptors for its own files."""

from __future__ import annotations

import asyncio
import json
import resource
import subprocess
import sys
from pathlib import Path
from typing import NoReturn

import grpc.aio
import pytest
from raftstorage.node.node import Node
from raftstorage.node.options import NodeOptions
from raftstorage.node.process import runtime
from raftstorage.node.process.runtime import MAX_CONNECTIONS, MIN_CONNECTIONS, RESERVED_FILES
from raftstorage.node.service import server
from raftstorage.ops.local import free_ports
from raftstorage.proto import admin_pb2
from raftstorage.proto.util.open_files import TARGET_OPEN_FILES, raise_open_files_limit

from tests.support.admin_stub import create_admin_stub
from tests.unit.node.replica.driver_cluster import until

RAISED = """
import json, resource, sys
from raftstorage.node.process import runtime
from raftstorage.proto.util.open_files import raise_open_files_limit
soft, hard = map(int, sys.argv[1:])
resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
raise_open_files_limit()
print(json.dumps([*resource.getrlimit(resource.RLIMIT_NOFILE), runtime.connection_limit()]))
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("soft", "hard", "raised", "connections"),
    [
        (100, 5000, 5000, 5000 - RESERVED_FILES),
        (100, 100, 100, MIN_CONNECTIONS),
        (3000, 5000, 5000, 5000 - RESERVED_FILES),
    ],
)
def test_the_limit_is_raised_as_far_as_the_system_allows(
    soft: int, hard: int, raised: int, connections: int
) -> None:
    argv = [sys.executable, "-c", RAISED, str(soft), str(hard)]
    found = subprocess.run(argv, capture_output=True, text=True, check=True)
    assert json.loads(found.stdout) == [raised, hard, connections]


def test_the_limit_is_never_lowered_or_set_to_infinity(monkeypatch: pytest.MonkeyPatch) -> None:
    unlimited = resource.RLIM_INFINITY
    for before, after, connections in (
        ((TARGET_OPEN_FILES + 5, unlimited), None, MAX_CONNECTIONS),
        ((unlimited, unlimited), None, MAX_CONNECTIONS),
        ((1024, unlimited), (TARGET_OPEN_FILES, unlimited), 1024 - RESERVED_FILES),
        ((1024, TARGET_OPEN_FILES + 5), (TARGET_OPEN_FILES, TARGET_OPEN_FILES + 5), 1024 - RESERVED_FILES),
    ):
        made: list[tuple[int, int]] = []
        monkeypatch.setattr(resource, "getrlimit", lambda what, before=before: before)
        monkeypatch.setattr(resource, "setrlimit", lambda what, limits, made=made: made.append(limits))
        raise_open_files_limit()
        assert made == ([] if after is None else [after])
        assert runtime.connection_limit() == connections


def test_macos_refuses_what_its_hard_limit_seems_to_allow(monkeypatch: pytest.MonkeyPatch) -> None:
    unlimited, made = resource.RLIM_INFINITY, []

    def setrlimit(what: int, limits: tuple[int, int]) -> None:
        if limits[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        made.append(limits)

    monkeypatch.setattr(resource, "getrlimit", lambda what: (256, unlimited))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    raise_open_files_limit()
    assert made == [(10_240, unlimited)]


def fatal(error: BaseException) -> NoReturn:
    raise AssertionError("the node had a fatal error") from error


@pytest.mark.integration
def test_the_connection_limit_leaves_descriptors_for_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "connection_limit", lambda: 4)
    address = f"127.0.0.1:{free_ports(1)[0]}"

    async def answers(channel: grpc.aio.Channel) -> bool:
        stub = create_admin_stub(channel)
        try:
            await stub.Status(admin_pb2.StatusRequest(), timeout=5.0)
        except grpc.aio.AioRpcError:
            return False
        return True

    async def work() -> None:
        node = Node(NodeOptions(1, tmp_path, {1: address}), fatal=fatal)
        await node.start()
        try:
            host, port = address.split(":")
            own = [("grpc.use_local_subchannel_pool", 1)]
            async with grpc.aio.insecure_channel(address, options=own) as client:
                assert await answers(client)
                streams = [await asyncio.open_connection(host, int(port)) for _ in range(20)]
                refused = [asyncio.create_task(reader.read(100_000)) for reader, _writer in streams]
                await until(lambda: sum(each.done() for each in refused) >= 16, lambda: asyncio.sleep(0.01))
                assert await answers(client), "an existing client must stay connected"
                for _reader, writer in streams:
                    writer.close()
                async with grpc.aio.insecure_channel(address, options=own) as other:
                    attempts = [await answers(other) for _ in range(20) if await asyncio.sleep(0.05, True)]
                    assert attempts[-1]
        finally:
            await node.stop()

    asyncio.run(asyncio.wait_for(work(), 60))
