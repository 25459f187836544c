"""Runs the node that a restore into a directory writes to. See `node/private.py` for the other side."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Self, cast

from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.proto.addresses import UNIX_PREFIX
from raftstorage.proto.databases import is_default_name
from raftstorage.proto.transport.channels import SOCKET_NAME

log = logging.getLogger(__name__)

#: How many lines from the end of a failed node's log an error quotes.
MAX_LOG_LINES = 12
#: The start of the node's warnings about disk space. The restore waits for space, so the operator must see them.
DISK_WARNING_PREFIX = "disk: "


class PrivateNode:
    """A node process that creates the data directory `path`, and that only this user can reach.

    The node applies transactions on a second core while this process reads the backup. It never outlives this
    process. If the `with` block succeeds, the node has stopped cleanly. Otherwise the directory must be discarded.

    Raises:
        BackupError: The node has failed. This replaces the errors that the failure caused in the block.
    """

    def __init__(self, path: Path, wait_timeout: float) -> None:
        self._path = path
        self._wait_timeout = wait_timeout
        self._log: deque[str] = deque(maxlen=MAX_LOG_LINES)
        self._clusters: list[Cluster] = []
        self._lock = threading.Lock()  # held while a cluster is being closed
        self._has_exited = False

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            socket = Path(stack.enter_context(_create_socket_directory(self._path.parent)), SOCKET_NAME).absolute()
            self._address = f"{UNIX_PREFIX}{socket}"
            # A launcher script, such as buildout's, may have extended `sys.path`.
            modules = os.pathsep.join(str(Path(each).absolute()) for each in sys.path if each)
            self._process = process = stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-P", "-m", "raftstorage.node.private", self._path, socket],
                    bufsize=0,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    env=os.environ | {"PYTHONPATH": modules},
                    start_new_session=True,  # Ctrl-C must reach only this process
                )
            )
            self._watcher = threading.Thread(target=self._watch, name="raftstorage-private-node", daemon=True)
            self._watcher.start()
            stack.callback(self._watcher.join)
            stack.callback(process.kill)
            if not cast(IO[bytes], process.stdout).readline():
                raise self._describe_failure()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, _: object, error: BaseException | None, *__: object) -> None:
        with self._stack:
            if error is None:
                with suppress(BrokenPipeError):
                    cast(IO[bytes], self._process.stdin).write(b"\n")
                if self._process.wait():
                    raise self._describe_failure()
            elif isinstance(error, Exception) and self._has_exited:
                raise self._describe_failure() from error

    @property
    def catalog(self) -> Catalog:
        return Catalog(self._address, False, self._wait_timeout)

    @contextmanager
    def connect(self, name: str) -> Iterator[Cluster]:
        """Open the database `name`."""
        database = None if is_default_name(name) else name
        cluster = Cluster(self._address, name="restore", database=database, wait_timeout=self._wait_timeout)
        self._clusters.append(cluster)
        try:
            if self._has_exited:
                raise self._describe_failure()
            cluster.open(timeout=self._wait_timeout)
            yield cluster
        finally:
            with self._lock:
                self._clusters.remove(cluster)
                cluster.close()

    def _watch(self) -> None:
        """Read the node's log until it exits. Then fail the calls that would wait for it to come back."""
        for line in cast(IO[bytes], self._process.stderr):
            self._log.append(text := line.decode(errors="replace"))
            if text.startswith(DISK_WARNING_PREFIX):
                log.warning("%s", text.rstrip())
        self._has_exited = True
        with self._lock:
            for cluster in self._clusters:
                cluster.close()

    def _describe_failure(self) -> BackupError:
        code = self._process.wait()
        self._watcher.join()
        outcome = f"was killed by signal {-code}" if code < 0 else f"failed with exit code {code}"
        return BackupError(
            f"nothing was restored: the node that writes the directory {outcome}. Check the free disk space and "
            f"memory, and run the command again\n{''.join(self._log)}".rstrip()
        )


def _create_socket_directory(fallback: Path) -> tempfile.TemporaryDirectory[str]:
    """Return a directory that only this user can enter.

    The temporary directory is preferred, because the target's file system may not support sockets.
    """
    try:
        parent = "/tmp" if "," in tempfile.gettempdir() else None  # noqa: S108 - a comma would split the address
        return tempfile.TemporaryDirectory(prefix="raftstorage-", dir=parent)
    except OSError:  # as in a container with a read-only root
        return tempfile.TemporaryDirectory(dir=fallback)
