"""Serves the client's metrics at a storage's `metrics_address`, with the HTTP server of `prometheus_client`.

The storages of a process that name the same address and registry share one server, which runs while any of them is
open. The address belongs to the process that bound it, so a forked child closes its copy of the socket. While
the port is in use, a thread retries it, because its holder may be a predecessor or a script that is about to exit.
In multiprocess mode, the holder also serves the metrics of the processes that wait: see `worker_metrics`.
"""

from __future__ import annotations

import errno
import logging
import socket
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import REGISTRY, CollectorRegistry, start_http_server
from raftstorage.client.cluster.metrics import get_multiprocess_directory
from raftstorage.proto.addresses import split_address
from raftstorage.proto.transport.sockets import close_after_fork
from raftstorage.proto.util.forks import check_fork, register_fork_reset

if TYPE_CHECKING:
    from raftstorage.client.storage.worker_metrics import WorkerRegistry

log = logging.getLogger(__name__)

#: How long a connection may be silent. Each takes a thread and a file descriptor of the application.
IDLE_TIMEOUT_SECONDS = 10.0
#: The interval between attempts to bind a port that is in use.
BIND_RETRY_SECONDS = 2.0


class _Handler(WSGIRequestHandler):
    timeout = IDLE_TIMEOUT_SECONDS

    def handle(self) -> None:
        with suppress(OSError):  # the peer was silent, or only checked the port
            super().handle()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base class's name
        """Log nothing. The default would print a line for every scrape."""


def _join_workers(address: str, registry: CollectorRegistry) -> WorkerRegistry | None:
    """Return a registry of all processes that use `address`, or None if this process can serve only its own."""
    if registry is REGISTRY and (directory := get_multiprocess_directory()) and sys.platform != "win32":
        from raftstorage.client.storage.worker_metrics import WorkerRegistry

        try:
            return WorkerRegistry(Path(directory), address)
        except OSError as error:
            log.warning("cannot share %s with other processes: %s. Check PROMETHEUS_MULTIPROC_DIR", address, error)
    return None


class _SharedServer:
    """Serves `registry` at `address`, as soon as the port is free. Raises any other error of binding it."""

    def __init__(self, address: str, registry: CollectorRegistry) -> None:
        self.users: set[MetricsServerRef] = set()
        self._address = address
        self._workers = _join_workers(address, registry)
        self._registry = self._workers or registry
        self._server: WSGIServer | None = None
        self._thread: threading.Thread | None = None
        self._retry_thread: threading.Thread | None = None
        self._stopped = threading.Event()
        self._is_inherited = False
        try:
            self._listen()
        except (OSError, UnicodeError) as error:
            if not isinstance(error, OSError) or error.errno != errno.EADDRINUSE:
                self.stop()
                raise
            if self._workers is None or not self._workers.list_running():
                log.warning(
                    "this process serves no metrics yet, because it cannot listen on %s: %s. It takes over the "
                    "port once that is free. To scrape several processes, give each its own metrics_address, or "
                    "set PROMETHEUS_MULTIPROC_DIR for all of them",
                    address,
                    error,
                )
            self._retry_thread = threading.Thread(target=self._retry, name="raftstorage-metrics", daemon=True)
            self._retry_thread.start()

    def _listen(self) -> None:
        host, port = split_address(self._address)
        self._server, self._thread = start_http_server(port, host, self._registry)
        self._server.RequestHandlerClass = _Handler
        close_after_fork(self._server.socket)

    def _retry(self) -> None:
        while not self._stopped.wait(BIND_RETRY_SECONDS):
            check_fork()
            if self._is_inherited:
                return
            with suppress(OSError):
                self._listen()
                check_fork()
                if self._is_inherited:  # under gevent, the process can fork while `_listen` resolves the host
                    self._close_server()
                else:
                    log.info("this process now serves its metrics on %s", self._address)
                return

    def stop(self) -> None:
        if self._workers is not None and not self._stopped.is_set():
            self._workers.leave()
        self._stopped.set()
        if threading.current_thread() in (self._thread, self._retry_thread):
            threading.Thread(target=self.stop, daemon=True).start()  # in a finalizer, which cannot wait for itself
            return
        if self._retry_thread is not None:
            self._retry_thread.join()
        self._close_server()

    def _close_server(self) -> None:
        if self._server is None or self._thread is None:
            return
        # Wake the server's thread, and free the port even if a child that bypassed the fork hooks has the socket.
        if not self._is_inherited:  # otherwise the parent may be listening on the same socket
            with suppress(OSError):  # on macOS this fails for a listening socket
                self._server.socket.shutdown(socket.SHUT_RDWR)
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def detach_after_fork(self) -> None:
        """Stop retrying and serving for good. Under gevent, both run in greenlets, which survive a fork."""
        self._is_inherited = True  # setting `_stopped` could block on a lock that a thread of the parent held
        if self._server is not None:
            self._server.service_actions = threading.Event().wait  # type: ignore[method-assign, assignment]


_lock = threading.RLock()  # reentrant: a signal handler may close a storage while its thread opens another
_servers: dict[tuple[str, int, CollectorRegistry], _SharedServer] = {}


class MetricsServerRef:
    """Keeps a server for `registry` running at `address` until `release` is called.

    If the address cannot be bound, this logs a warning. A port that is in use is taken over once it is free.
    """

    def __init__(self, address: str, registry: CollectorRegistry | None) -> None:
        self._key = (*split_address(address), REGISTRY if registry is None else registry)
        check_fork()
        with _lock:
            if self._key not in _servers:
                try:
                    _servers[self._key] = _SharedServer(address, self._key[2])
                except (OSError, UnicodeError) as error:  # UnicodeError: the host is not a valid DNS name
                    log.warning(
                        "this process serves no metrics, because it cannot listen on %s: %s. Correct "
                        "metrics_address, and restart the process",
                        address,
                        error,
                    )
                    return
            _servers[self._key].users.add(self)

    def release(self) -> None:
        """Release the reference. Releasing the last reference stops the server. Idempotent."""
        with _lock:
            if (server := _servers.get(self._key)) is not None and self in server.users:
                server.users.remove(self)
                if not server.users:
                    del _servers[self._key]
                    server.stop()


def _forget_servers() -> None:
    global _lock
    _lock = threading.RLock()
    for server in _servers.values():
        server.detach_after_fork()
    _servers.clear()


register_fork_reset(_forget_servers)
