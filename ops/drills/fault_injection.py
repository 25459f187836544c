"""Runs a module, as `ops.child` does, with hooks that let a drill inject disk and network faults.

Usage: `python -m raftstorage.ops.drills.fault_injection FAULTS PROXY MODULE ARG...`

Disk faults are simulated inside the process, and controlled by files in the directory FAULTS. While the file
`slow` exists, each sync is delayed by the number of seconds in that file. While the file `full` exists, the disk
reports no free space. All outgoing connections use the HTTP proxy at PROXY, which can block them.
"""

from __future__ import annotations

import asyncio
import errno
import os
import runpy
import socket
import sys
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, ParamSpec

from raftstorage.proto.addresses import split_address
from raftstorage.proto.transport import dialing
from raftstorage.proto.transport.dialing import SocketAddress
from raftstorage.proto.util import files
from raftstorage.proto.util.presence import exists

P = ParamSpec("P")
SLOW, FULL = "slow", "full"
_FREE_BLOCK_FIELDS = slice(3, 5)  # f_bfree and f_bavail in a statvfs result


def with_slow_disk(sync: Callable[P, None], fault: Path) -> Callable[P, None]:
    """Wrap `sync` so that it is delayed while the file `fault` exists."""

    def slow(*args: P.args, **kwargs: P.kwargs) -> None:
        sync(*args, **kwargs)
        try:
            seconds = float(fault.read_text())
        except FileNotFoundError:
            return
        time.sleep(seconds)

    return slow


def with_full_disk(statvfs: Callable[P, os.statvfs_result], fault: Path) -> Callable[P, os.statvfs_result]:
    """Wrap `statvfs` so that it reports no free space while the file `fault` exists."""

    def full(*args: P.args, **kwargs: P.kwargs) -> os.statvfs_result:
        found = statvfs(*args, **kwargs)
        if not exists(fault):
            return found
        numbers = list(found)
        numbers[_FREE_BLOCK_FIELDS] = 0, 0
        return os.statvfs_result(numbers)

    return full


def proxy_dialer(proxy: str) -> Callable[..., Coroutine[Any, Any, socket.socket]]:
    """Return a replacement for `dialing.dial` that connects through the HTTP proxy at `proxy`."""
    host, port = split_address(proxy)

    async def dial(address: SocketAddress) -> socket.socket:
        loop = asyncio.get_running_loop()
        dialled = socket.socket()
        try:
            dialled.setblocking(False)
            await loop.sock_connect(dialled, (host, port))
            await loop.sock_sendall(dialled, f"CONNECT {address[0]}:{address[1]} HTTP/1.1\r\n\r\n".encode())
            answer = b""
            while not answer.endswith(b"\r\n\r\n"):
                if not (more := await loop.sock_recv(dialled, 1)):
                    raise ConnectionResetError(errno.ECONNRESET, "the proxy closed the connection")
                answer += more
        except BaseException:
            dialled.close()
            raise
        return dialled

    return dial


def install_faults(faults: Path, proxy: str) -> None:
    """Monkey-patch the functions that a node uses to sync files, check free disk space and open connections."""
    files.sync = with_slow_disk(files.sync, faults / SLOW)
    os.statvfs = with_full_disk(os.statvfs, faults / FULL)
    dialing.dial = proxy_dialer(proxy)


if __name__ == "__main__":
    install_faults(Path(sys.argv[1]), sys.argv[2])
    del sys.argv[:3]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
