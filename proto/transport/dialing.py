"""Opens a TCP connection to a node whose host name may resolve to dead or outdated IP addresses.

Attempts to connect overlap, as in Happy Eyeballs (RFC 8305), so an address that drops packets causes only a short
delay.

A node that restarts with a new IP address, as a Kubernetes pod does, is unreachable by name until DNS caches
expire. Such a node reports its IP address (`--advertise-ip`), and the other nodes forward this *IP hint* to their
peers and clients. A hint is tried after the addresses from DNS. Certificates are still checked against the name.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import math
import os
import socket
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack
from typing import Any, TypeVar

from .sockets import socket_for

T = TypeVar("T")

#: An IP address and a port, or the path of a Unix socket and 0.
SocketAddress = tuple[str, int]

#: How long an address may take to accept a connection. The TLS handshake has the same timeout.
CONNECT_TIMEOUT_SECONDS = 3.0
#: How long an attempt runs before the next address is tried concurrently.
ATTEMPT_DELAY_SECONDS = 0.25
#: A silent address is tried again with a new socket after this time. A load balancer sends all retransmissions of
#: one socket to the same backend, even if that backend is gone.
REDIAL_SECONDS = 1.0
#: The maximum number of IP hints in a process. The oldest hint is dropped first.
MAX_IP_HINTS = 1024
_MAX_ADDRESS_LENGTH = 300

#: Maps a node's advertised host:port to its latest IP hint. Like the resolver, it serves the whole process.
_ip_hints: dict[str, str] = {}


def is_unicast_ip(text: str) -> bool:
    """Return whether `text` is the IPv4 or IPv6 address of a single host, without a scope id."""
    try:
        ip = ipaddress.ip_address(text)
    except ValueError:
        return False
    return not (ip.is_unspecified or ip.is_multicast or "%" in text)


def record_ip_hint(address: str, ip: str) -> None:
    """Record that the node with the advertised host:port `address` has the IP address `ip`.

    Both values come from the network. An empty or invalid hint is ignored.
    """
    if ip and _ip_hints.get(address) != ip and len(address) <= _MAX_ADDRESS_LENGTH and is_unicast_ip(ip):
        _ip_hints[address] = ip
        for oldest in list(_ip_hints)[:-MAX_IP_HINTS]:
            _ip_hints.pop(oldest, None)


def ip_hint(address: str) -> str:
    """Return the IP hint for the advertised host:port `address`, or "" if there is none."""
    return _ip_hints.get(address, "")


async def dial(address: SocketAddress) -> socket.socket:
    """Return a non-blocking socket connected to `address`. Raises OSError on failure."""
    failures: dict[SocketAddress, OSError] = {}
    if (connected := await dial_first(lambda: [address], failures)) is None:
        raise failures[address]
    return connected[0]


async def dial_first(
    candidates: Callable[[], Sequence[SocketAddress]], failures: dict[SocketAddress, OSError]
) -> tuple[socket.socket, SocketAddress] | None:
    """Return a non-blocking socket connected to the first address that accepts, and that address.

    `candidates` returns the addresses in order of preference. It is called repeatedly, so that a new IP hint takes
    effect during the wait. Addresses in `failures` are skipped, and each new failure is added. Returns None when
    all addresses have failed.

    This avoids `loop.sock_connect`, because uvloop resolves even numeric addresses in threads that never exit.
    """
    loop = asyncio.get_running_loop()
    pending: dict[socket.socket, SocketAddress] = {}
    starts: dict[SocketAddress, list[float]] = {}  # the start times of the attempts for each address
    writable: list[socket.socket] = []
    changed = asyncio.Event()

    def on_writable(sock: socket.socket) -> None:
        loop.remove_writer(sock)
        writable.append(sock)
        changed.set()

    def last_start(address: SocketAddress) -> float:
        return starts[address][-1] if address in starts else -math.inf

    try:
        while True:
            changed.clear()
            while writable:
                sock = writable.pop(0)
                if not (code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                    return sock, pending.pop(sock)
                failures[pending[sock]] = OSError(code, os.strerror(code))
            now = loop.time()
            for address, times in starts.items():
                if now - times[0] >= CONNECT_TIMEOUT_SECONDS:
                    failures.setdefault(address, OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))
            if not (remaining := [each for each in candidates() if each not in failures]):
                return None
            address = min(remaining, key=last_start)
            if now - last_start(address) >= REDIAL_SECONDS:
                starts.setdefault(address, []).append(now)
                try:
                    sock, is_connected = _start_connecting(address)
                except OSError as error:
                    failures[address] = error
                    continue
                if is_connected:
                    return sock, address
                pending[sock] = address
                loop.add_writer(sock, on_writable, sock)
            timer = loop.call_later(ATTEMPT_DELAY_SECONDS, changed.set)
            try:
                await changed.wait()
            finally:
                timer.cancel()
    finally:
        for sock in pending:
            loop.remove_writer(sock)
            sock.close()


async def race(paths: Sequence[T], probe: Callable[[T], Coroutine[Any, Any, bool]], seconds: float) -> T | None:
    """Return the first path whose probe succeeds within `seconds`, or None. Earlier paths get a head start."""
    loop = asyncio.get_running_loop()
    deadline, untried = loop.time() + seconds, list(paths)
    running: dict[asyncio.Task[bool], T] = {}
    try:
        while (untried or running) and (left := deadline - loop.time()) > 0:
            if untried:
                running[loop.create_task(probe(untried[0]))] = untried[0]
                del untried[0]
            wait = min(left, ATTEMPT_DELAY_SECONDS) if untried else left
            await asyncio.wait(running, timeout=wait, return_when=asyncio.FIRST_COMPLETED)
            for task in [each for each in running if each.done()]:
                path = running.pop(task)
                if not task.cancelled() and task.result():
                    return path
        return None
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


def _start_connecting(address: SocketAddress) -> tuple[socket.socket, bool]:
    """Start a non-blocking connect. Return the socket, and whether it is already connected. Raises OSError."""
    sock, where = socket_for(address)
    with ExitStack() as on_failure:
        on_failure.callback(sock.close)
        sock.setblocking(False)
        code = sock.connect_ex(where)
        if code not in (0, errno.EINPROGRESS):
            raise OSError(code, os.strerror(code))
        on_failure.pop_all()
    return sock, code == 0
