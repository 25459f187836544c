"""Tracks the processes that use an embedded node through its Unix socket."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection
from contextlib import suppress
from weakref import WeakKeyDictionary, WeakSet

from raftstorage.node.service.session import ClientSession


class SocketClients:
    """Implements `ownership.ClientTracker` for an embedded node.

    `sessions` contains all of the node's sessions. Instances of `local_type` belong to this process, and the
    others came through the socket.
    """

    def __init__(self, sessions: Collection[ClientSession], local_type: type[ClientSession]) -> None:
        self._sessions = sessions
        self._local_type = local_type
        #: Sessions of processes that could own the directory themselves.
        self._potential_owners: WeakSet[ClientSession] = WeakSet()
        self._tokens: WeakKeyDictionary[ClientSession, int] = WeakKeyDictionary()
        self._changed = asyncio.Event()
        self._leaving: WeakSet[ClientSession] = WeakSet()
        self._last_session: ClientSession | None = None
        #: Set by the daemon to shut itself down. Called when the last client's session ends, after that client was
        #: notified that it is the last.
        self.on_last_left: Callable[[], object] | None = None
        self.time = asyncio.get_running_loop().time

    def count(self) -> int:
        """Return the number of other processes that have completed a handshake."""
        return len(
            {
                (each.client.host, each.client.process, self._tokens.get(each))
                for each in self._sessions
                if each.name and not isinstance(each, self._local_type)
            }
        )

    def can_own_directory(self) -> bool:
        """Return whether any client process could own the directory itself."""
        return any(each in self._potential_owners for each in self._sessions)

    def record_handshake(self, session: ClientSession, *, can_own_directory: bool, token: int = 0) -> None:
        """Record a session's handshake. See `Hello.can_own_directory` and `Hello.process_token`."""
        self._tokens[session] = token
        if can_own_directory:
            self._potential_owners.add(session)
        self.notify_change()

    def record_leave(self, session: ClientSession) -> bool:
        """Record a session's `Leave` request, and return whether the daemon is going to exit."""
        self._leaving.add(session)
        if self.on_last_left is not None and all(each in self._leaving for each in self._sessions):
            self._last_session = self._last_session or session
        return self._last_session is not None

    def notify_change(self) -> None:
        """Signal that a session has started or ended."""
        last = self._last_session
        if self.on_last_left is not None and last is not None and last not in self._sessions:
            self.on_last_left()
        self._changed.set()

    async def wait_for_change(self, seconds: float = math.inf) -> None:
        """Wait until a session starts or ends, for at most `seconds`."""
        self._changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(None if seconds == math.inf else seconds):
                await self._changed.wait()
