"""Passes the node's count of requests to the process of a check, whose pauses depend on it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

UPDATE_INTERVAL_SECONDS = 0.02
_PIPE_BYTES = 64 << 10


@dataclass(slots=True)
class SharedCounter:
    """Returns the latest count when it is called. It can be pickled for a process that inherits `descriptor`."""

    descriptor: int
    count: int

    def __call__(self) -> int:
        with suppress(BlockingIOError):
            if counts := os.read(self.descriptor, _PIPE_BYTES):
                self.count = int.from_bytes(counts[-8:])
        return self.count


@contextmanager
def share_counter(read_count: Callable[[], int]) -> Iterator[SharedCounter]:
    """Keep a `SharedCounter` up to date from the event loop, until the block ends. Raises OSError."""
    loop, (reader, writer) = asyncio.get_running_loop(), os.pipe()
    timer: asyncio.TimerHandle

    def update() -> None:
        nonlocal timer
        with suppress(BlockingIOError):  # the check of a snapshot never reads
            os.write(writer, read_count().to_bytes(8))
        timer = loop.call_later(UPDATE_INTERVAL_SECONDS, update)

    timer = loop.call_later(UPDATE_INTERVAL_SECONDS, update)
    try:
        os.set_blocking(reader, False)
        os.set_blocking(writer, False)
        yield SharedCounter(reader, read_count())
    finally:
        timer.cancel()
        os.close(reader)
        os.close(writer)
