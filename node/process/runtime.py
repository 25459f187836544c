"""Process-level helpers for a node.

- Background tasks and threads, and aborting the process after a fatal error.
- The connection limit, derived from the open-files limit. Each connection needs a file descriptor, and a
  node that cannot open its log must exit.
- Returning freed memory to the operating system.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import resource
import threading
from collections.abc import Callable, Coroutine
from typing import Any, NoReturn, TypeVar

from raftstorage.node.datadir.disk_space import DiskFull
from raftstorage.node.datadir.identity import DirectoryError
from raftstorage.node.diagnostics.problems import ACCESS_ADVICE, CORRUPTION_PAGE, format_problem
from raftstorage.node.engine.types import (
    EngineError,
    UnsupportedFormat,
    is_disk_full,
    is_inaccessible,
)
from raftstorage.node.process.logging import flush_log
from raftstorage.node.process.output import FLUSH_TIMEOUT_SECONDS
from raftstorage.node.wal import WalCorrupt
from raftstorage.proto.util.threads import start_thread

log = logging.getLogger(__name__)

#: Exit status when the log or the database is corrupt.
EXIT_CORRUPT = 3
#: Exit status when the directory belongs to another node, or the cluster has another directory on record for this
#: node.
EXIT_DIRECTORY = 5
EXIT_FATAL = 70

#: GIL switch interval. A thread that returns from fsync must reacquire the GIL. While the event loop is busy, that
#: would take Python's full default interval of 5 ms and delay every commit.
SWITCH_INTERVAL_SECONDS = 0.0002

#: File descriptors reserved for RocksDB tables (see `engine.rocksdb`), log segments, snapshots, peers and
#: the metrics port.
RESERVED_FILES = 768
#: Bounds on the connection limit, whatever the open-files limit is.
MIN_CONNECTIONS, MAX_CONNECTIONS = 64, 11_000

T = TypeVar("T")

#: Interval between calls to malloc_trim. A call takes about 1 ms for every 10 MiB that it releases.
TRIM_INTERVAL_SECONDS = 5.0


class RestartNeeded(EngineError):
    """Corrupt data has stopped a node that has just saved a new mark.

    A marked node starts without packs and compactions, so it can run, check its disk and repair itself.
    """


def start_background_task(
    work: Coroutine[Any, Any, None], fatal: Callable[[BaseException], object]
) -> asyncio.Task[None]:
    """Run `work` as a background task until it is cancelled. If it raises, call `fatal` with the exception."""

    def ended(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            fatal(error)

    task = asyncio.get_running_loop().create_task(work)
    task.add_done_callback(ended)
    return task


def abort_process(error: BaseException) -> NoReturn:
    """Exit immediately without a clean shutdown.

    The state on disk is unknown, so nothing more may be acknowledged.

    May be called from any thread. Waits at most half a second for the log line to be written, because the log pipe
    may be full.
    """
    # These errors need action by the operator, and a traceback would not help.
    plain = isinstance(error, DirectoryError | DiskFull) or is_disk_full(error)
    status = choose_exit_status(error)

    def report() -> None:
        log.critical("fatal: %s", error, exc_info=None if plain else error)
        if advice := advise_on_exit(error, status):  # the last line must not be a traceback's
            log.critical("%s", format_problem(f"exiting with code {status}: {error}", advice))
        flush_log()

    writer = threading.Thread(target=report, daemon=True)
    writer.start()
    writer.join(FLUSH_TIMEOUT_SECONDS)
    os._exit(status)


def is_corruption(error: BaseException) -> bool:
    return isinstance(error, WalCorrupt) or (isinstance(error, EngineError) and error.is_corrupt)


def choose_exit_status(error: BaseException) -> int:
    """Return the exit status for a fatal error. systemd restarts the node only after EXIT_FATAL."""
    if isinstance(error, DirectoryError):
        return EXIT_DIRECTORY
    if isinstance(error, RestartNeeded):
        return EXIT_FATAL
    return EXIT_CORRUPT if is_corruption(error) or isinstance(error, UnsupportedFormat) else EXIT_FATAL


def advise_on_exit(error: BaseException, status: int) -> str:
    """Return the advice for a storage failure that ends the process with `status`, or ""."""
    if isinstance(error, RestartNeeded):
        return f"start the node again, so that it checks its disk and repairs itself ({CORRUPTION_PAGE})"
    if status == EXIT_CORRUPT:
        return f"see {CORRUPTION_PAGE}"
    return ACCESS_ADVICE if status == EXIT_FATAL and is_inaccessible(error) else ""


def connection_limit() -> int:
    """Return how many connections may be open while RESERVED_FILES descriptors stay available."""
    soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return MAX_CONNECTIONS
    return max(MIN_CONNECTIONS, min(MAX_CONNECTIONS, soft - RESERVED_FILES))


async def run_in_thread(function: Callable[[], T]) -> T:
    """Run `function` in a new thread and return its result.

    An executor is not used, because executors reject work during interpreter shutdown.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def run() -> None:
        try:
            result = function()
        except BaseException as error:
            loop.call_soon_threadsafe(tell, future.set_exception, error)
        else:
            loop.call_soon_threadsafe(tell, future.set_result, result)

    def tell(how: Callable[[Any], None], what: Any) -> None:
        if not future.cancelled():
            how(what)

    start_thread(run, "raftstorage-embedded")
    return await future


def load_malloc_trim() -> Callable[[], object] | None:
    """Return a function that calls glibc's malloc_trim, or None if the C library does not provide it."""
    try:
        trim = ctypes.CDLL(None).malloc_trim
    except (AttributeError, OSError, TypeError):
        return None
    trim.argtypes, trim.restype = [ctypes.c_size_t], ctypes.c_int
    return lambda: trim(0)


async def trim_memory_until(end: asyncio.Task[object], seconds: float = TRIM_INTERVAL_SECONDS) -> None:
    """Return freed memory to the operating system every `seconds`, until the task `end` is done.

    Log entries and messages of up to 1 MiB are constantly allocated and freed, and the C library keeps the
    resulting holes in its heap. After a blob upload, such holes made up half of a node's memory.
    """
    trim = load_malloc_trim()
    while not end.done():
        await asyncio.wait((end,), timeout=None if trim is None else seconds)
        if trim is not None and not end.done():
            await run_in_thread(trim)
