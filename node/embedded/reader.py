"""Direct reads from application threads, so that most loads do not go through the node's event loop."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence

from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import EngineError, Revision
from raftstorage.node.transactions.locks import RELEASE_TIMEOUT_SECONDS


class LocalReader:
    """Reads from the engine in any thread, until `close` is called.

    If the database is corrupt, a read finds nothing. The caller then falls back to the service, which hits the
    same error and fails the node.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._closed = False
        self._active_readers: deque[None] = deque()  # one item per thread that is reading
        self._reader_exited = threading.Event()
        #: Approximate number of loads. The counter is not locked, so that threads do not wait for each other.
        self.count = 0

    def load(self, oid: bytes, tid: bytes) -> Revision | None:
        """Return the revision of `oid` as of `tid`, or None if the caller must use the service."""
        self.count += 1
        try:
            self._active_readers.append(None)
            return None if self._closed else self._engine.reader.try_load(oid, tid)
        except EngineError:
            return None
        finally:
            self._exit_read()

    def load_all(self, oids: Sequence[bytes], tid: bytes) -> dict[bytes, tuple[bytes, bytes]]:
        """Load several objects as of `tid`. Objects that must be loaded through the service are left out."""
        self.count += len(oids)
        try:
            self._active_readers.append(None)
            found = {} if self._closed else self._engine.reader.try_load_many(oids, tid)
            return {oid: (data, serial) for oid, (data, serial, _) in found.items() if serial}
        except EngineError:
            return {}
        finally:
            self._exit_read()

    def serials_match(self, serials: Mapping[bytes, bytes]) -> bool:
        """Return whether `serials` are the current serials of their objects."""
        try:
            self._active_readers.append(None)
            return not self._closed and self._engine.commits.has_serials(serials)
        except EngineError:
            return False
        finally:
            self._exit_read()

    def latest_tid(self) -> bytes:
        """Return a tid that is at least as recent as every commit acknowledged before this call."""
        return self._engine.state.written_tid

    def _exit_read(self) -> None:
        if self._active_readers:  # empty if an asynchronous exception hit this thread before it registered
            self._active_readers.pop()
        if self._closed:
            self._reader_exited.set()

    def close(self) -> None:
        """Reject new reads, and wait for the active reads to finish.

        RocksDB keeps the directory locked while it has readers. The wait is limited to one second. A thread that
        is still reading by then was interrupted by a signal handler, and that handler may itself be waiting for
        `close`.
        """
        self._closed = True
        until = time.monotonic() + RELEASE_TIMEOUT_SECONDS
        while self._active_readers and time.monotonic() < until:
            self._reader_exited.wait(0.1)  # poll: Ctrl-C may have hit the thread before it set the event
