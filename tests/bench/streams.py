"""Round-trip latency and CPU time of a message on RaftStorage's gRPC transport, compared with grpcio.

    python -m tests.bench.streams [--count 2000] [--pause 0.003]

The server is a separate process. `--pause` is the time in seconds between messages, during which the CPU caches go
cold as they do between the steps of a commit; 0 sends messages back to back.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import sys
import time
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import grpc.aio
from raftstorage.node.rpc.server import Server
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto import storage_pb2_grpc
from raftstorage.proto.transport.channels import SESSION_METHOD, open_stream
from raftstorage.proto.util.event_loop import new_event_loop

from tests.bench.harness import run
from tests.bench.program import Program

REQUEST = pb.RequestBatch(requests=[pb.Request(id=1, finish=pb.Finish(transaction_id=bytes(16)))])
RESPONSE = pb.EventBatch(events=[pb.Event(id=1, committed=pb.Committed(tid=bytes(8)))])


class Echo(storage_pb2_grpc.StorageServicer):
    async def Session(self, request_iterator: Any, context: Any) -> None:
        async for _batch in request_iterator:
            await context.write(RESPONSE)


async def serve() -> None:
    """Print the ports. When stdin closes, print the CPU time used since the first line of input."""
    theirs, ours = grpc.aio.server(), Server()
    ports = theirs.add_insecure_port("127.0.0.1:0"), ours.listen("127.0.0.1:0")
    for server in (theirs, ours):
        storage_pb2_grpc.add_StorageServicer_to_server(Echo(), server)  # type: ignore[no-untyped-call]
        await server.start()
    print(*ports, flush=True)
    loop = asyncio.get_running_loop()
    while await loop.run_in_executor(None, sys.stdin.readline):
        print(time.process_time(), flush=True)
    os._exit(0)


@asynccontextmanager
async def through_grpc(address: str) -> Any:
    async with grpc.aio.insecure_channel(address) as channel:
        yield storage_pb2_grpc.StorageStub(channel).Session()  # type: ignore[no-untyped-call]


async def measure(stream: AbstractAsyncContextManager[Any], count: int, pause: float, server: Program) -> str:
    def used() -> tuple[float, float]:
        server.write_line()
        return time.process_time(), float(server.read_line())

    spent = []
    async with stream as call:
        for turn in range(-100, count):
            if not turn:
                before = used()
            if pause:
                await asyncio.sleep(pause)
            begun = time.perf_counter()
            await call.write(REQUEST)
            await call.read()
            spent.append(time.perf_counter() - begun)
        after = used()
        call.cancel()
    client, node = (1e6 * (end - begin) / count for begin, end in zip(before, after, strict=True))
    return f"{1e6 * statistics.median(spent[100:]):.0f} µs, processor: client {client:.0f}, server {node:.0f} µs"


async def compare(count: int, pause: float, server: Program) -> None:
    theirs, ours = server.read_line().split()
    variants = {
        "grpcio": through_grpc(f"127.0.0.1:{theirs}"),
        "grpcio to ours": through_grpc(f"127.0.0.1:{ours}"),
        "ours to grpcio": open_stream(f"127.0.0.1:{theirs}", SESSION_METHOD, pb.EventBatch.FromString),
        "ours": open_stream(f"127.0.0.1:{ours}", SESSION_METHOD, pb.EventBatch.FromString),
    }
    for name, stream in variants.items():
        print(f"{name}: {await measure(stream, count, pause, server)}", flush=True)


def main(count: int = 2000, pause: float = 0.003) -> None:
    with asyncio.Runner(loop_factory=new_event_loop) as runner, Program(__spec__.name, "serve") as server:
        runner.run(compare(count, pause, server))


if __name__ == "__main__":
    if sys.argv[1:] == ["serve"]:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(serve())
    else:
        run(main)
