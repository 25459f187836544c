"""Ownership of a data directory that several processes share.

The coroutines decide when a process takes the directory and when it gives it up. They do no I/O and use only the
clock that is passed in, so real processes (`node.py`, `daemon.py` and the client) and simulated ones run the same
logic. The directory lock guarantees that there is one owner at a time.

The remaining functions deal with the Unix user who owns the directory. Files that root creates there would lock
that user out.
"""

from __future__ import annotations

import math
import os
import pwd
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Protocol

#: How long to wait for a process that holds the lock but does not accept connections. A process of an earlier
#: release may still be opening the database.
FIND_TIMEOUT_SECONDS = 5.0
#: Bounds on the interval for polling the lock and the socket.
MIN_POLL_SECONDS, MAX_POLL_SECONDS = 0.01, 0.1
#: An application that owns the directory passes it to a daemon once other processes have been connected for this
#: long. It serves short-lived clients, such as CLI commands, itself.
SHARED_USE_SECONDS = 2.0
#: If the daemon cannot be started, the delay before the next attempt doubles, up to this limit.
MAX_SPAWN_BACKOFF_SECONDS = 60.0
#: How long the daemon keeps running in three situations: before its first client connects, after all clients have
#: left, and while its only client could own the directory itself. As the owner, that client would commit without a
#: round trip.
FIRST_CLIENT_TIMEOUT_SECONDS, NO_CLIENT_TIMEOUT_SECONDS, SINGLE_CLIENT_TIMEOUT_SECONDS = 3.0, 0.2, 10.0


class OwnershipCandidate(Protocol):
    """A process that wants to open the database. An exception from any method aborts `acquire_or_connect`."""

    @property
    def can_own(self) -> bool:
        """Whether this process is able to own the directory."""

    def time(self) -> float: ...
    async def pause(self, seconds: float, /) -> None: ...
    async def try_connect(self) -> bool:
        """Return whether another process is serving the database."""

    async def try_acquire(self) -> bool:
        """Try to become the owner. Returns False if another process owns the directory or is about to."""

    async def start_daemon(self) -> None:
        """Start a daemon unless one exists, and wait until it is reachable or has failed."""


class ClientTracker(Protocol):
    """The owner's view of the other processes that use the database through it."""

    def time(self) -> float: ...
    def count(self) -> int: ...
    def can_own_directory(self) -> bool:
        """Return whether any client process could own the directory itself."""

    async def wait_for_change(self, seconds: float, /) -> None:
        """Wait until a client connects or disconnects, for at most `seconds`."""


async def acquire_or_connect(candidate: OwnershipCandidate) -> bool | None:
    """Become the directory's owner, or find the process that is.

    Returns True if this process now owns the directory, False if another process owns and serves it, and None if
    the owner does not accept connections.
    """
    until, pause = candidate.time() + FIND_TIMEOUT_SECONDS, MIN_POLL_SECONDS
    while True:
        is_last = candidate.time() >= until  # checked first: starting a daemon may have used up the timeout
        if await candidate.try_connect():
            return False
        if not candidate.can_own:
            await candidate.start_daemon()
        elif await candidate.try_acquire():
            return True
        if is_last:
            return None
        await candidate.pause(pause)
        pause = min(2 * pause, MAX_POLL_SECONDS)


async def wait_until_daemon_unneeded(clients: ClientTracker) -> None:
    """Return when the daemon is no longer needed and should release the directory."""
    await _wait_until_stable(clients, lambda: 0.0 if clients.count() else FIRST_CLIENT_TIMEOUT_SECONDS)
    await _wait_until_stable(clients, lambda: _daemon_idle_timeout(clients.count(), clients.can_own_directory()))


def _daemon_idle_timeout(count: int, can_own_directory: bool) -> float:
    if not count:
        return NO_CLIENT_TIMEOUT_SECONDS
    return SINGLE_CLIENT_TIMEOUT_SECONDS if count == 1 and can_own_directory else math.inf


async def wait_until_shared(clients: ClientTracker, start_successor: Callable[[], Awaitable[bool]]) -> None:
    """Return when an application should transfer the directory to a daemon.

    The application may be busy computing, so it should not serve other processes for long. `start_successor`
    starts the daemon, which then waits for the directory. It returns False if no daemon can be started.
    """
    pause = SHARED_USE_SECONDS
    while True:
        await _wait_until_stable(clients, partial(_shared_use_timeout, clients, pause))
        if not await start_successor():
            pause = min(2 * pause, MAX_SPAWN_BACKOFF_SECONDS)
        elif clients.count():
            return


def _shared_use_timeout(clients: ClientTracker, seconds: float) -> float:
    return seconds if clients.count() else math.inf


async def _wait_until_stable(clients: ClientTracker, get_timeout: Callable[[], float]) -> None:
    """Wait until `get_timeout()` has returned the same value for that number of seconds."""
    seconds, since = math.inf, clients.time()
    while True:
        if (timeout := get_timeout()) != seconds:
            seconds, since = timeout, clients.time()
        if (left := since + seconds - clients.time()) <= 0:
            return
        await clients.wait_for_change(left)


def _owner_ids(path: Path) -> tuple[int, int]:
    """Return the uid and gid that own the database in `path`, or those of the directory if none is visible.

    The two can differ, because a database may be created in another user's directory. Raises OSError.
    """
    try:
        found = (path / "lock").stat()
    except (FileNotFoundError, PermissionError):
        found = path.stat()
    return found.st_uid, found.st_gid


def is_root_in_user_directory(path: Path) -> bool:
    """Return whether this process runs as root and the directory belongs to another user."""
    try:
        return os.geteuid() == 0 != _owner_ids(path)[0]
    except OSError:
        return False


def permission_hint(path: Path) -> str:
    """Return a suffix for a permission error that names the directory's owner.

    Returns "" if the owner is the current user.
    """
    try:
        user, _ = _owner_ids(path)
    except OSError:
        return ""
    if user == os.geteuid():
        return ""
    try:
        name = pwd.getpwuid(user).pw_name
    except KeyError:
        name = str(user)
    return (
        f". It belongs to user {name}: other users need write permission through the directory's group, "
        "and a process of that user must have the database open"
    )


def drop_root_privileges(path: Path) -> None:
    """If running as root, switch to the user who owns the directory. Raises OSError if that fails."""
    if not is_root_in_user_directory(path):
        return
    # Import this module before switching users, because the directory's owner may be unable to read it.
    from raftstorage.node.service.admin import service as admin  # noqa: F401

    user, group = _owner_ids(path)
    try:
        os.initgroups(pwd.getpwuid(user).pw_name, group)
    except KeyError:  # a uid without a passwd entry, as is common in containers
        os.setgroups([])
    os.setgid(group)
    os.setuid(user)
