"""The proxy process of `delay.py`: `delay_proxy.py ADDRESS TARGET SECONDS`. It exits when its input is closed.

Unlike `tests.support.proxy`, it serves Unix sockets, and keeps delays below the millisecond of asyncio's timers.
"""

from __future__ import annotations

import select
import socket
import sys
import time
from collections import deque
from contextlib import suppress
from threading import Thread


def _create_socket(address: str) -> tuple[socket.socket, str | tuple[str, int]]:
    if address.startswith("/"):
        return socket.socket(socket.AF_UNIX), address
    host, _, port = address.rpartition(":")
    created = socket.socket()
    created.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # accepted sockets inherit this
    return created, (host, int(port))


def connect(address: str) -> socket.socket:
    client, where = _create_socket(address)
    client.connect(where)
    return client


def _forward(source: socket.socket, target: socket.socket, delay: float) -> None:
    """Copy data with a delay, and keep reading meanwhile, so that the delay does not limit the bandwidth."""
    held: deque[tuple[float, bytes]] = deque()
    sources = [source]
    with suppress(OSError):
        while sources or held:
            timeout = held[0][0] - time.perf_counter() if held else None
            if timeout is not None and timeout <= 0:
                target.sendall(held.popleft()[1])
            elif select.select(sources, [], [], timeout)[0]:
                if data := source.recv(1 << 16):
                    held.append((time.perf_counter() + delay, data))
                else:
                    sources.clear()
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def _serve_client(client: socket.socket, target: str, delay: float) -> None:
    with suppress(OSError), client, connect(target) as server:
        responses = Thread(target=_forward, args=(server, client, delay))
        responses.start()
        _forward(client, server, delay)
        responses.join()


def main(address: str, target: str, delay: float) -> None:
    listener, where = _create_socket(address)
    listener.bind(where)
    listener.listen()
    print("listening", flush=True)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        Thread(target=_serve_client, args=(listener.accept()[0], target, delay), daemon=True).start()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], float(sys.argv[3]))
