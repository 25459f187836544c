"""Finds or starts the node of an `embedded:DIR` database.

The node runs without a TCP port, either in this process or in another process that owns the directory.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Protocol

from raftstorage.client.cluster.embedded.transport import Service
from raftstorage.client.cluster.loop import await_in_loop
from raftstorage.client.errors import DirectoryInUse, EmbeddedError
from raftstorage.client.routing.retry import Call
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.addresses import EMBEDDED_PREFIX, UNIX_PREFIX, is_embedded
from raftstorage.proto.stores.locations import absolute_location
from raftstorage.proto.transport.channels import SOCKET_NAME
from raftstorage.proto.util.extras import MissingExtra, missing_extra_message
from raftstorage.proto.util.futures import wait_shielded
from raftstorage.proto.util.paths import expand_path
from raftstorage.proto.util.text import quote_argument

log = logging.getLogger(__name__)

#: The default for the `blob_store` of embedded databases.
BLOB_STORE_VARIABLE = "RAFTSTORAGE_BLOB_STORE"
#: Minimum delay before restarting an in-process node that has stopped itself, for example on a full disk.
RESTART_DELAY_SECONDS = 2.0
#: How long the last client waits for the daemon to close the database.
DAEMON_EXIT_TIMEOUT_SECONDS = 5.0
LEAVE = Call("leave", pb.Leave())
#: Matches a directory that was mistakenly written as a URI, such as `//./data` or `./data?name=value`.
_URI = re.compile(r"//(?!/)|.*\?\w+=")


class NodeHandle(Protocol):
    """One storage's reference to the in-process node, which other storages in the process may share."""

    def service(self) -> Service: ...
    async def close(self) -> None: ...


def embedded_directory(addresses: str | Iterable[str]) -> Path | None:
    """Return the directory of an `embedded:DIR` address, or None for network addresses.

    Raises ValueError if the directory is missing from the address, or is written as a URI or with shell syntax.
    """
    if not isinstance(addresses, str) or not is_embedded(addresses):
        return None
    location = addresses.strip().removeprefix(EMBEDDED_PREFIX)
    path = re.sub(r"\?\w+=.*", "", location).removeprefix("//")
    if not path:
        raise ValueError("embedded: needs a directory, as in embedded:./data")
    directory = expand_path(location).absolute()
    # Older releases created databases at such paths, and those databases must still open.
    if _URI.match(location) and not os.access(directory / "node.json", os.F_OK):
        root = "" if path.startswith("/") else f" (embedded:/{path.removeprefix('./')} for an absolute path)"
        raise ValueError(
            f"{EMBEDDED_PREFIX}{location} is a path, not a URI: use embedded:{path}{root} and pass options as "
            f"arguments, or use raftstorage+embedded://{path}?name=value"
        )
    return directory


def _import_node() -> Any:
    """Import and return the embedded node module. This is the client's only import of node code.

    Raises ImportError if the node's dependencies are not installed or the platform is not supported.
    """
    try:
        from raftstorage.node.embedded import node
    except ModuleNotFoundError as error:
        if error.name in ("fcntl", "resource"):
            raise ImportError(
                "an embedded: storage needs Linux or macOS; this platform cannot run a node"
            ) from error
        raise MissingExtra(missing_extra_message("an embedded: storage", "node")) from error
    return node


def _socket_id(socket: Path) -> tuple[int, int] | None:
    """Return a value that identifies a socket file, or None if the file does not exist.

    The value includes the ctime, because a new socket may reuse the inode.
    """
    try:
        found = socket.stat()
    except OSError:
        return None
    return found.st_ino, found.st_ctime_ns


class EmbeddedDirectory:
    """One storage's access to `directory`, through an in-process node or through the socket of the owning process.

    This class implements the `OwnershipCandidate` protocol of the ownership transfer.

    Args:
        directory: The database directory.
        failed: Called on the client's loop when the in-process node stops itself. `find` starts a new node
            once the directory is usable again.
        limits: Size limits in bytes and the blob store, keyed by node option name. Invalid values raise
            ValueError.
        exclusive: Keep the storages of other processes from using the directory.
    """

    def __init__(
        self,
        directory: Path,
        failed: Callable[[EmbeddedError], None],
        limits: Mapping[str, int | str],
        *,
        exclusive: bool = False,
    ) -> None:
        self.address = f"{EMBEDDED_PREFIX}{directory}"
        if blob_store := str(limits.get("blob_store") or os.environ.get(BLOB_STORE_VARIABLE, "")):
            limits = {**limits, "blob_store": absolute_location(blob_store)}  # a daemon has another directory
        self._limits = limits
        self._directory = directory
        self._socket = f"{UNIX_PREFIX}{Path(os.path.realpath(directory)) / SOCKET_NAME}"
        self._failed = failed
        self._exclusive = exclusive
        self._create = False
        self._handle: NodeHandle | None = None
        self._locating: asyncio.Task[Service | str] | None = None
        self._closed_error: EmbeddedError | None = None
        self._stop_reason = ""  # why the last in-process node stopped itself
        self._restart_at = 0.0
        self._module = _import_node()
        self._module.check_limits(limits)

    def open(self, *, create: bool) -> None:
        """Wait until the directory is usable. Raises EmbeddedError or DirectoryInUse if it cannot be opened."""
        self._create = create
        await_in_loop(self.find(), runs_inline=True)

    def close(self) -> None:
        """Release the directory. Raises OSError if closing the node fails.

        The last storage in the process stops the node, which writes everything to disk and unlocks the directory.
        """
        await_in_loop(self._release(), runs_inline=True)

    @contextmanager
    def waiting_for_daemon_exit(self) -> Iterator[None]:
        """Wait, after the block has closed the daemon's last session, until the daemon has written everything.

        The directory can then be copied or removed safely.
        """
        socket = Path(self._socket.removeprefix(UNIX_PREFIX))
        socket_id, until = _socket_id(socket), time.monotonic() + DAEMON_EXIT_TIMEOUT_SECONDS
        yield
        while socket_id is not None and _socket_id(socket) == socket_id and time.monotonic() < until:
            time.sleep(0.002)  # poll, because there is no notification when the socket is removed

    async def find(self) -> Service | str:
        """Return the in-process node if this process owns the directory, or else the owning process's address.

        Raises EmbeddedError or DirectoryInUse if no node is available.
        """
        if self._handle is not None:
            try:
                return self._handle.service()
            except EOFError:  # the node has stopped, or another process has taken ownership
                self._handle = None
        if self._closed_error is not None:
            raise self._closed_error
        if self._stop_reason and asyncio.get_running_loop().time() < self._restart_at:
            raise EmbeddedError(self._stop_reason)
        if self._locating is None or self._locating.done():
            self._locating = asyncio.get_running_loop().create_task(self._locate())
        return await wait_shielded(self._locating)  # finish opening even if cancelled, so the node can be closed

    async def _locate(self) -> Service | str:
        try:
            is_here = await self._module.acquire_or_connect(self)
        except self._module.CannotOpen as error:
            raise EmbeddedError(str(error)) from error
        if is_here is None:
            raise DirectoryInUse(
                f"{self._module.in_use_message(self._directory)}. To share the database between processes, run "
                f"`raftstorage serve --dir {quote_argument(self._directory)}` and connect to raftstorage://HOST:PORT"
            )
        if self._stop_reason:
            self._stop_reason = ""
            log.warning("the database in %s is usable again", self._directory)
        self._create = False  # do not recreate the database if it is deleted later
        return self._socket if self._handle is None else self._handle.service()

    @property
    def can_own(self) -> bool:
        """See `OwnershipCandidate`."""
        return self._exclusive or not self._module.must_use_daemon(self._directory)

    def time(self) -> float:
        """See `OwnershipCandidate`."""
        return asyncio.get_running_loop().time()

    async def pause(self, seconds: float) -> None:
        """See `OwnershipCandidate`."""
        await asyncio.sleep(seconds)
        if self._closed_error is not None:
            raise self._closed_error

    async def try_connect(self) -> bool:
        """See `OwnershipCandidate`."""
        return not self._exclusive and await self._module.is_served_by_other_process(self._directory)

    async def try_acquire(self) -> bool:
        """See `OwnershipCandidate`. This process may already own the directory."""
        self._handle = await self._module.acquire_node(
            self._directory, self._on_node_stopped, self._limits, create=self._create, exclusive=self._exclusive
        )
        return self._handle is not None

    async def start_daemon(self) -> None:
        """See `OwnershipCandidate`."""
        await self._module.start_daemon(self._directory, self._limits, create=self._create)

    def _on_node_stopped(self, reason: str) -> None:
        self._stop_reason, self._restart_at = reason, asyncio.get_running_loop().time() + RESTART_DELAY_SECONDS
        self._failed(EmbeddedError(reason))

    async def _release(self) -> None:
        self._closed_error = self._closed_error or EmbeddedError(f"{self.address} is closed")
        if self._locating is not None:
            with suppress(Exception):  # `find` reports this error
                await self._locating
        share, self._handle = self._handle, None
        if share is not None:
            await share.close()

    def can_own_directory(self) -> bool:
        """Return whether this process could take ownership of the directory if it had no owner."""
        return not self._exclusive and bool(self._module.can_own_directory(self._directory))

    def unresponsive_error(self) -> DirectoryInUse:
        """Return the error to raise when the process that owns the directory does not respond."""
        return DirectoryInUse(f"{self._module.in_use_message(self._directory)}, which does not respond")

    def exclusive_error(self) -> DirectoryInUse:
        """Return the error to raise when another process has opened the directory exclusively."""
        return DirectoryInUse(f"{self._module.in_use_message(self._directory)}, which has opened it exclusively")
