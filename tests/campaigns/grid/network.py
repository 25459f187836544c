"""The path of an operation's data, which a condition can slow down, measure and cut."""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from tests.support.proxy import Link, ThreadedProxy

LINK_BYTES_PER_SECOND, LINK_ROUND_TRIP_SECONDS = 1_000_000, 0.03


class _MeteredProxy(ThreadedProxy):
    on_bytes: Callable[[str, int], None]

    async def _take_burst(self, data: bytes) -> tuple[bytes, bytes]:
        burst, rest = await super()._take_burst(data)
        self.on_bytes(self.target, len(burst))
        return burst, rest


class Network:
    """Proxies between an operation's processes and their servers. It routes nothing until `enable` is called."""

    def __init__(self, stack: ExitStack) -> None:
        #: Set once the bytes that `watch` has named have passed.
        self.is_midway = threading.Event()
        self._stack = stack
        self._library: Path | None = None
        self._proxies: list[_MeteredProxy] = []
        self._lock = threading.Lock()
        self._bytes: Counter[str] = Counter()  # in both directions, by the server's address
        self._midway_bytes = math.inf

    def enable(self, library: Path) -> None:
        """`library` is the compiled `redirect.c`."""
        self._library = library

    def route(self, variables: dict[str, str], addresses: list[str]) -> None:
        """Route the connections that a process with the environment `variables` makes to `addresses`."""
        if self._library is None:
            return
        proxies = [self._stack.enter_context(closing(_MeteredProxy(address))) for address in addresses]
        for proxy in proxies:
            proxy.on_bytes = self._record_bytes
        pairs = (f"{proxy.target.rpartition(':')[2]}:{proxy.port}" for proxy in proxies)
        variables.update(LD_PRELOAD=str(self._library), REDIRECTED_PORTS=" ".join(pairs))
        self._proxies += proxies

    def set_slow(self, is_slow: bool) -> None:
        link = Link(LINK_BYTES_PER_SECOND) if is_slow else None
        for proxy in self._proxies:
            proxy.link = link
            proxy.delay_seconds = LINK_ROUND_TRIP_SECONDS / 2 if is_slow else 0

    def watch(self, size: float) -> None:
        """Count from zero, and slow down after `size` bytes, so that the transfer cannot outrun a fault."""
        with self._lock:
            self._bytes.clear()
            self._midway_bytes = size

    def count_bytes(self) -> Counter[str]:
        """Return the bytes that have passed, by the server's address."""
        with self._lock:
            return self._bytes.copy()

    def cut(self) -> None:
        """Close all connections. New connections succeed."""
        for proxy in self._proxies:
            proxy.cut()
        for proxy in self._proxies:
            proxy.reconnect()

    def _record_bytes(self, address: str, size: int) -> None:
        with self._lock:
            self._bytes[address] += size
            if self._bytes.total() >= self._midway_bytes:
                self._midway_bytes = math.inf
                self.set_slow(True)
                self.is_midway.set()
