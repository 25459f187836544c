"""Writes a node's output without ever blocking the caller.

A pipe that nobody reads, or a file on a stalled disk, blocks its writer indefinitely. On the event loop that would
stop the node, and the node could not even handle SIGTERM.
"""

from __future__ import annotations

import os
import select
import threading
from queue import SimpleQueue

STDOUT_DESCRIPTOR, STDERR_DESCRIPTOR = 1, 2
#: Lines that may wait for the reader. The log drops further lines, and counts them.
MAX_QUEUED_LINES = 5000
#: How long a node that exits, or announces that it is ready, waits for the reader.
FLUSH_TIMEOUT_SECONDS = 0.5


class BackgroundWriter:
    """Writes lines to a file descriptor from a thread of its own. Thread-safe, and reentrant for finalizers."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._queue: SimpleQueue[bytes | threading.Event] = SimpleQueue()
        threading.Thread(target=self._run, name="raftstorage-output", daemon=True).start()

    @property
    def is_full(self) -> bool:
        """Whether the reader is so far behind that the caller must drop its line instead of writing it."""
        return self._queue.qsize() >= MAX_QUEUED_LINES

    def write_line(self, text: str) -> None:
        """Queue a line. A caller that writes repeatedly must check `is_full` first."""
        self._queue.put(text.encode(errors="backslashreplace") + b"\n")

    def flush(self) -> None:
        """Wait until the earlier lines are written, but at most FLUSH_TIMEOUT_SECONDS."""
        written = threading.Event()
        self._queue.put(written)
        written.wait(FLUSH_TIMEOUT_SECONDS)

    def _run(self) -> None:
        while True:
            item = self._queue.get()
            if isinstance(item, bytes):
                self._write(item)
            else:
                item.set()

    def _write(self, data: bytes) -> None:
        # `sys.stderr` is not used, because the interpreter could not exit while this thread holds its lock.
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # another process that shares the pipe has made it non-blocking
                select.select((), (self._descriptor,), ())
            except OSError:  # the reader has gone, or the disk is full
                return
