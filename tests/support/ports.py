"""Finds ports for `raftstorage up`."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress

from raftstorage.ops.local import free_ports


def find_consecutive_ports(count: int) -> int:
    """Return the first of `count` consecutive free loopback ports."""
    while True:
        (first,) = free_ports(1)
        with suppress(OSError), ExitStack() as sockets:
            for port in range(first, first + count):
                sockets.enter_context(socket.create_server(("127.0.0.1", port)))
            return first
