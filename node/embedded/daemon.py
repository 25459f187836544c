"""The daemon that owns a data directory while several processes use it.

Usage: `python -m raftstorage.node.embedded DIR MODE MAX_RECORD_BYTES MAX_TRANSACTION_BYTES [BLOB_STORE]`.

One of the processes starts the daemon (see `spawn.py`). The daemon locks the directory, serves on the Unix socket
in it, and exits after its last client has left. It writes WAITING_LINE to stdout, followed by an error message if
neither it nor another process can serve the directory.

MODE is one of:

- "next": wait for the current owner to release the directory, and keep other processes from taking it.
- "found": open an existing database, which is expected to be unlocked.
- "create": like "found", but create the database if there is none.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path

from raftstorage.node.embedded.node import DEFAULT_LIMITS, DirectoryInUse, EmbeddedNode
from raftstorage.node.embedded.ownership import drop_root_privileges, wait_until_daemon_unneeded
from raftstorage.node.embedded.spawn import WAITING_LINE, spawn_lock
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.proto.util.event_loop import new_event_loop
from raftstorage.proto.util.malloc import keep_freed_memory
from raftstorage.proto.util.open_files import raise_open_files_limit

#: How long the daemon waits for the directory lock in mode "next", and in the other modes.
TRANSFER_LOCK_TIMEOUT_SECONDS, FREE_LOCK_TIMEOUT_SECONDS = 5.0, 1.0
#: How long the daemon waits for the spawn lock. Other processes hold it briefly to check whether a daemon is
#: starting.
SPAWN_LOCK_TIMEOUT_SECONDS = 1.0


def main(arguments: Sequence[str]) -> None:
    directory, mode, record, transaction, *blob_store = arguments
    path = Path(directory)
    limits = replace(
        DEFAULT_LIMITS,
        max_record_bytes=int(record),
        max_transaction_bytes=int(transaction),
        blob_store="".join(blob_store),
    )
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # the spawning thread may have blocked all signals
    try:
        drop_root_privileges(path)
        raise_open_files_limit()
        keep_freed_memory()
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(_serve(path, mode, limits))
    except Exception as error:
        _write_to_parent(str(error) or type(error).__name__)


async def _serve(path: Path, mode: str, limits: ServiceSettings) -> None:
    stop = asyncio.Event()
    lock_timeout = TRANSFER_LOCK_TIMEOUT_SECONDS if mode == "next" else FREE_LOCK_TIMEOUT_SECONDS
    node = EmbeddedNode(path, lambda error: stop.set(), limits, lock_timeout=lock_timeout, chdir=True)
    with spawn_lock(path, SPAWN_LOCK_TIMEOUT_SECONDS) if mode == "next" else nullcontext(True) as acquired:
        _write_to_parent(WAITING_LINE)
        if not acquired:  # another daemon, started by a process that has since been killed, is already waiting
            return
        try:
            await node.start(create=mode == "create")
        except DirectoryInUse:  # another process got the lock first, and clients will connect to it
            return
    try:
        if not node.is_reachable:
            raise OSError(f"cannot share {path} with other processes: a Unix socket cannot be created in it")
        node.service().socket_clients.on_last_left = stop.set
        _close_parent_pipe()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
        stop_conditions = [
            asyncio.create_task(stop.wait()),
            asyncio.create_task(wait_until_daemon_unneeded(node.service().socket_clients)),
        ]
        await asyncio.wait(stop_conditions, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await node.stop()


def _write_to_parent(text: str) -> None:
    """Write `text` to the process that started the daemon, if that process is still reading."""
    with suppress(OSError):
        os.write(1, text.encode())


def _close_parent_pipe() -> None:
    """Close stdout, which signals to the starting process that the daemon is serving."""
    nothing = os.open(os.devnull, os.O_RDWR)
    os.dup2(nothing, 1)
    os.close(nothing)
