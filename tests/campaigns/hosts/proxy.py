"""A TCP proxy that can stall: `python -m tests.campaigns.hosts.proxy PORT=TARGET[,TARGET...]...`.

Connections to a port go to its targets in turn. After SIGUSR1, the existing connections still acknowledge what
they receive, but forward nothing. New connections work.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import closing, suppress
from functools import partial
from itertools import cycle

stalls = 0


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, opened_after: int) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            if opened_after == stalls:
                writer.write(data)
                await writer.drain()
    if opened_after == stalls:
        writer.close()


async def serve(targets, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        target_reader, target_writer = await asyncio.open_connection(*next(targets).split(":"))
        with closing(target_writer):
            await asyncio.gather(forward(reader, target_writer, stalls), forward(target_reader, writer, stalls))


def stall() -> None:
    global stalls
    stalls += 1


async def main() -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, stall)
    servers = []
    for port, targets in (each.split("=") for each in sys.argv[1:]):
        handler = partial(serve, cycle(targets.split(",")))
        servers.append(await asyncio.start_server(handler, "0.0.0.0", int(port)))  # noqa: S104 - a test host
    await asyncio.gather(*(each.serve_forever() for each in servers))


if __name__ == "__main__":
    asyncio.run(main())
