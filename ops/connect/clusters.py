"""Opens a cluster or an embedded database for a command-line tool.

If an application has opened an `embedded:` database exclusively, commands connect to that application's socket.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TypeVar

from raftstorage.client.cluster.cluster import Cluster
from raftstorage.client.cluster.embedded.node import embedded_directory
from raftstorage.client.errors import DirectoryInUse
from raftstorage.proto.addresses import EMBEDDED_PREFIX, UNIX_PREFIX
from raftstorage.proto.transport.channels import SOCKET_NAME
from raftstorage.proto.transport.sockets import short_path
from raftstorage.proto.transport.tls import client_access
from raftstorage.proto.util.presence import is_socket

T = TypeVar("T")

#: How long to wait for the process that owns a directory to respond before assuming that it is suspended.
CONNECT_TIMEOUT_SECONDS = 10.0


def open_or_connect(addresses: str, opener: Callable[[str], T]) -> T:
    """Return `opener(addresses)`. If another process owns the directory, call `opener` with its socket instead.

    Raises DirectoryInUse if the owning process has no socket.
    """
    try:
        return opener(addresses)
    except DirectoryInUse:
        directory = embedded_directory(addresses)
        path = None if directory is None else Path(os.path.realpath(directory)) / SOCKET_NAME
        if path is None or not is_socket(path):
            raise
    return opener(f"{UNIX_PREFIX}{path}")


@contextmanager
def open_cluster(
    addresses: str, name: str, wait_timeout: float, *, read_only: bool = True, database: str | None = None
) -> Iterator[Cluster]:
    """Open a cluster or an embedded database for the duration of one command.

    Raises the errors of `Cluster.open`.
    """

    def opened(where: str) -> Cluster:
        access = None if where.strip().startswith((EMBEDDED_PREFIX, UNIX_PREFIX)) else client_access()
        cluster = Cluster(
            where, name=name, database=database, read_only=read_only, wait_timeout=wait_timeout, access=access
        )
        try:
            cluster.open(timeout=wait_timeout)
        except BaseException:
            cluster.close()
            raise
        return cluster

    with closing(open_or_connect(addresses, opened)) as cluster:
        yield cluster


@contextmanager
def admin_address(addresses: str, name: str) -> Iterator[str]:
    """Keep an `embedded:` database open, and yield the socket address on which its node serves admin requests.

    Raises the errors of `Cluster.open`.
    """
    directory = embedded_directory(addresses)
    if directory is None:
        raise ValueError(f"not an embedded: database address: {addresses}")
    with open_cluster(addresses, name, CONNECT_TIMEOUT_SECONDS) as cluster:
        yield f"{UNIX_PREFIX}{short_path(str(Path(os.path.realpath(directory)) / SOCKET_NAME), cluster)}"
