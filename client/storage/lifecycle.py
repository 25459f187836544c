"""The lifecycle of a storage: opening in the background, closing at exit, and detaching after a fork.

With `wait=False`, a background thread opens the storage.

The main interpreter leaves storages open at exit, because commits are durable and threads end with the process. A
subinterpreter, such as mod_wsgi creates for each application, must close them: Python aborts the process if a
subinterpreter exits with threads still running.

After a fork, the child has neither the threads nor the streams of the parent's storages, so using them there
raises OpenedBeforeFork. Their methods call `check_fork` first, because a fork may bypass Python's hooks.
"""

from __future__ import annotations

import atexit
import functools
import importlib
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol
from weakref import WeakSet

from raftstorage.client import errors as cluster
from raftstorage.client.cluster import Cluster
from raftstorage.client.storage.errors import ClientDisconnected, OpenedBeforeFork
from raftstorage.proto.util.forks import check_fork, register_fork_reset

log = logging.getLogger(__name__)

ClusterFactory = Callable[[], Cluster]

#: Delay between attempts to open a storage.
RETRY_DELAY_SECONDS = 2.0

#: How long a subinterpreter waits at exit for the threads of closed storages.
JOIN_TIMEOUT_SECONDS = 2.0


class BackgroundOpener:
    """Opens a storage in a background thread, by calling `open_all(make, timeout)` until it succeeds.

    `open_all` opens the cluster that `make` returns, together with its cache and blob directory. If it raises, it
    must leave nothing open. `wait_timeout` is the timeout of `wait`, in seconds.
    """

    def __init__(
        self,
        name: str,
        make: ClusterFactory,
        open_all: Callable[[ClusterFactory, float], None],
        wait_timeout: float,
    ) -> None:
        self._name = name
        self._make = make
        self._open_all = open_all
        self._wait_timeout = wait_timeout
        self._lock = threading.Lock()
        self._cluster: Cluster | None = None  # the cluster of the latest attempt
        self._closed = threading.Event()
        self._finished = threading.Event()  # set when the storage is open, or was closed before that
        self._error: Exception | None = None  # why the latest attempt failed; None if nodes were unreachable
        self._thread = threading.Thread(target=self._run, name=f"{name}-opening", daemon=True)
        self._thread.start()

    def succeeded(self) -> bool:
        return self._finished.is_set() and self._error is None

    def wait(self) -> None:
        """Wait until the storage is open.

        Raises ClientDisconnected if no node is reachable in time or the storage is closed. If the latest attempt
        failed for another reason, raises that error immediately.
        """
        finished = self._finished.wait(self._wait_timeout if self._error is None else 0)
        error = self._error
        if error is not None:
            raise error.with_traceback(None)  # otherwise the traceback grows with each raise
        if not finished:
            reason = "" if self._cluster is None else self._cluster.describe_unreachable()
            raise ClientDisconnected(f"{self._name}: no node could be reached yet{reason and f': {reason}'}")

    def close(self) -> None:
        """Stop trying to open the storage. Waiting threads get ClientDisconnected. An open storage stays open."""
        with self._lock:
            self._closed.set()
            connecting = None if self.succeeded() else self._cluster
        if connecting is not None:
            connecting.close()
        self._thread.join()

    def _make_next(self) -> Cluster:
        with self._lock:
            if self._closed.is_set():
                raise ClientDisconnected("the storage is closed")
            self._cluster = self._make()
            return self._cluster

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                self._open_all(self._make_next, threading.TIMEOUT_MAX)
            except cluster.ClientDisconnected as error:
                log.info("%s: not open yet: %s", self._name, error)
                self._error = None
            except Exception as error:
                if str(error) != str(self._error):
                    log.error("%s cannot be opened: %s", self._name, error)
                self._error = error
            else:
                self._error = None
                self._finished.set()
                return
            self._closed.wait(RETRY_DELAY_SECONDS)
        self._error = ClientDisconnected("the storage is closed")
        self._finished.set()


class _DeferredAttribute:
    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, storage: Any, owner: type | None = None) -> Any:
        if storage is None:
            return self
        storage._opener.wait()
        return vars(storage)[self._name]


def deferred_attribute() -> Any:
    """Return a descriptor for an attribute that is set once the storage is open.

    Reading the attribute earlier blocks until the storage is open.
    """
    return _DeferredAttribute()


def take_deferred_attributes(storage: object) -> list[object]:
    """Unset the deferred attributes of a storage, and return their values."""
    values, kind = vars(storage), type(storage)
    return [values.pop(name) for name in list(values) if isinstance(getattr(kind, name, None), _DeferredAttribute)]


class Closeable(Protocol):
    def close(self) -> None: ...


_close_at_exit: WeakSet[Closeable] = WeakSet()


def register_close_at_exit(storage: Closeable) -> None:
    """Close `storage` at exit if this is a subinterpreter."""
    _close_at_exit.add(storage)


def _is_main_interpreter() -> bool:
    for name in ("_interpreters", "_xxsubinterpreters"):  # the module was renamed in Python 3.13
        try:
            interpreters = importlib.import_module(name)
        except ImportError:
            continue
        return bool(interpreters.get_current() == interpreters.get_main())
    return True


def _close_all() -> None:
    if _is_main_interpreter():
        return
    for storage in list(_close_at_exit):
        storage.close()
    deadline = time.monotonic() + JOIN_TIMEOUT_SECONDS
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and thread is not threading.main_thread():
            thread.join(max(0.0, deadline - time.monotonic()))


atexit.register(_close_all)


class Detachable(Protocol):
    def detach_after_fork(self) -> None:
        """Drop all use of the parent's resources. Called in the child after a fork."""


class OpenedInParent:
    """Replaces a storage's `BackgroundOpener` in a forked child, and raises OpenedBeforeFork on use.

    `inherited` keeps the parent's objects alive, because garbage-collecting them would close them. `last_tid` is
    the storage's last transaction at the fork, and `opener_pid` is the process that opened the storage.
    """

    def __init__(self, name: str, inherited: object, last_tid: bytes, opener_pid: int) -> None:
        self.last_tid = last_tid
        self.has_invalidated = False  # whether the connections have been told to drop their loaded objects
        self._name = name
        self._inherited = inherited
        self._opener_pid = opener_pid
        self._child_pid = os.getpid()

    def keep_loaded_objects(self) -> bool:
        """Return True, with a warning, if this process is a direct multiprocessing child of the storage's opener.

        Such a child receives loaded objects as its input. Any other child may be a server's worker, which must not
        serve old data.
        """
        multiprocessing = sys.modules.get("multiprocessing")
        parent = multiprocessing and multiprocessing.parent_process()
        if parent is None or parent.pid != self._opener_pid or os.getpid() != self._child_pid:
            return False
        _warn_of_kept_objects(self._child_pid)
        return True

    def succeeded(self) -> bool:
        return False

    def wait(self) -> None:
        raise OpenedBeforeFork(
            f"{self._name} was opened before os.fork(), so the child cannot use it or load objects from it. Open "
            "another storage in the child, and load the objects from that, or pass plain values to the child. To "
            "keep the objects that the parent has loaded, open the child's connection with a new "
            "TransactionManager. With gunicorn, omit --preload"
        )

    def close(self) -> None:
        """Do nothing, because the storage belongs to the parent."""


@functools.cache
def _warn_of_kept_objects(pid: int) -> None:
    """Log the warning once in each process."""
    log.warning(
        "process %d keeps the objects that its parent loaded before os.fork(), and they do not show later "
        "commits. To read current data, load the objects from a storage that this process has opened",
        pid,
    )


_attached: WeakSet[Detachable] = WeakSet()


def register_detach_after_fork(storage: Detachable) -> None:
    """Call `storage.detach_after_fork()` in every child that this process forks."""
    check_fork()  # the inherited storages must be detached before one of this process is added
    _attached.add(storage)


def _detach_inherited() -> None:
    for storage in list(_attached):
        storage.detach_after_fork()
        _attached.discard(storage)


register_fork_reset(_detach_inherited)
