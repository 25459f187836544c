"""One recovery of a real client from a gap in its invalidations, with the events that can interrupt it.

While the client is disconnected, other clients change and delete objects, and a pack removes some of those
transactions. The client then reconnects and receives the rest one by one. It begins a transaction after each.
"""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import wait
from contextlib import ExitStack, closing, suppress
from contextvars import ContextVar
from functools import partial
from unittest import mock

import transaction
import ZODB
from prometheus_client import CollectorRegistry
from raftstorage.client import ClientStorage, CommitOutcomeUnknown
from raftstorage.client.cache.disk import CacheFile
from transaction.interfaces import TransientError
from ZODB.POSException import POSKeyError, ReadConflictError
from ZODB.utils import p64

from tests.support.client_lines import HANG_SECONDS, SWITCH_SECONDS, Interrupt, start_thread
from tests.support.sweeps import Event
from tests.unit.client.storage.model_cluster import ADDRESSES, ModelCluster, inside_loop

OIDS = A, B, C, DELETED_FIRST, DELETED_LATER = [p64(number) for number in range(1, 6)]
#: More conflicts than a commit can have with the few transactions of a recovery.
MAX_COMMIT_ATTEMPTS = 20


class IdleThread(threading.Thread):
    """A background thread that never gets a turn, so that the sweep decides when its work is done."""

    def run(self):
        pass


class PreemptedStorage(ClientStorage):
    """Lets a thread act as if it had been preempted since the storage told it of `earlier_tid`."""

    earlier_tid = ContextVar("earlier_tid", default=None)

    def sync(self, force=True):
        if self.earlier_tid.get() is None:
            super().sync(force)

    def lastTransaction(self):
        return self.earlier_tid.get() or super().lastTransaction()


class Client:
    """A database on a real `ClientStorage`. No new snapshot may be older than `floor`."""

    def __init__(self, cluster, open_database, cache_path=None):
        with (
            mock.patch("raftstorage.client.cluster.cluster.dial", cluster.dial),
            mock.patch.object(threading, "Thread", IdleThread),
        ):
            self.storage = PreemptedStorage(
                ADDRESSES.values(), read_ahead=0, cache_path=cache_path, registry=CollectorRegistry()
            )
        self.cluster, self.db, self.floor = cluster, open_database(self.storage), cluster.last
        self._lock = threading.Lock()

    def raise_floor(self, tid):
        with self._lock:
            self.floor = max(self.floor, tid)

    def close(self):
        self.db.close()
        self.storage.close()


class Reader:
    """A connection that checks each read against the model, and keeps its objects between transactions."""

    def __init__(self, client):
        self._client = client
        self._manager = transaction.TransactionManager()
        connect = client.db.open if isinstance(client.db, ZODB.DB) else client.db.connect
        self._connection = connect(self._manager)
        self._objects = {}
        self.begin()
        self.read()

    def begin(self):
        self._floor, self._reads = self._client.floor, []
        self._manager.begin()

    def resume_begin(self, tid):
        """Take the snapshot of a transaction that began when `tid` was the last tid, and read."""
        self._floor, self._reads = tid, []
        PreemptedStorage.earlier_tid.set(tid)
        self._manager.begin()
        self.reload()

    def read(self):
        """Read all objects. The transaction's reads must all be of one state, at or after the client's floor."""
        for oid in OIDS:
            try:
                number = self._objects.setdefault(oid, self._connection.get(oid))["n"]
            except POSKeyError:
                number = None
            self._reads.append((oid, number))
            matches = self._find_states(self._reads)
            assert matches, f"no state from tid {self._floor.hex()} on has {[n for _, n in self._reads]}"
            self._client.raise_floor(matches[0])

    def reload(self):
        """Continue the transaction by loading all objects again. A pack may make that fail, but not differ."""
        for each in self._objects.values():
            each._p_deactivate()
        with suppress(ReadConflictError):
            self.read()

    def write(self):
        """Commit a change, which every later transaction of the client must see."""
        for _ in range(MAX_COMMIT_ATTEMPTS):
            try:
                self.begin()
                self.read()
                self._objects[C]["n"] = number = next(self._client.cluster.numbers)
                self._manager.commit()
            except (TransientError, CommitOutcomeUnknown):
                self._manager.abort()
            else:
                self._client.raise_floor(self._find_states([(C, number)])[0])
                return
        raise AssertionError("the client cannot commit any more")

    def _find_states(self, reads):
        return [
            tid
            for tid, state in self._client.cluster.states.copy().items()
            if tid >= self._floor and all(getattr(state.get(oid), "number", None) == n for oid, n in reads)
        ]


class Recovery(ExitStack):
    """A client that is about to reconnect. Call `run` once, and `inject` from the lines that it traces.

    Args:
        open_database: Returns a database for a storage.
        has_proof: See `ModelCluster`. Without a proof, the client handles the gap like a rollback.
        cache_path: A new file for the cache, which is needed for a restart.
    """

    def __init__(self, open_database, has_proof, cache_path=None):
        super().__init__()
        self._open_database, self._cache_path = open_database, cache_path
        self._cluster = cluster = ModelCluster(OIDS, has_proof=has_proof)
        self._client = self.enter_context(closing(Client(cluster, open_database)))
        self.cache = self._client.storage.cache
        self._readers = [Reader(self._client) for _ in range(5)]
        self._traced, self._old, self._preempted, self._writer, _idle = self._readers
        self._snapshots = [cluster.last]  # the tids as of which a load may be in flight
        self._threads = []
        self._after_failure = ()
        self.injected = []  # the events that have happened
        if cache_path is not None:
            self._cache_file = self.enter_context(closing(CacheFile.open(cache_path)))
            self._save_cache()
        cluster.disconnect()
        cluster.commit([A], [DELETED_FIRST])  # the pack removes this transaction
        cluster.commit([B])
        cluster.commit([A], [DELETED_LATER])  # the pack removes this transaction too
        cluster.commit([A])
        cluster.pack()
        cluster.commit([B])

    def run(self, loop_tracer, thread_tracer):
        """Recover, with one tracer for the event loop and one for the calling thread. Check the result."""
        for receive in itertools.chain([self._cluster.reconnect], itertools.repeat(self._cluster.send_next)):
            with inside_loop(loop_tracer.tracing()):
                if not receive():
                    break
            self._run_transaction(thread_tracer)
        for thread in self._threads:
            thread.result(HANG_SECONDS)
        self._old.reload()
        self._check_latest(self._client, self._readers)
        if self._cache_path is not None:
            self.close()  # as if the process were killed: the file stays as it was last saved
            with closing(Client(self._cluster, self._open_database, self._cache_path)) as restarted:
                self._check_latest(restarted, [Reader(restarted)])

    def _run_transaction(self, tracer):
        try:
            with tracer.tracing():
                self._traced.begin()
        except Interrupt:
            self.inject(self._after_failure)
            self._traced.begin()
        self._snapshots.append(self._client.storage.lastTransaction())
        with suppress(ReadConflictError):
            self._traced.read()

    def _check_latest(self, client, readers):
        """Check the objects that each connection has kept, and then the cache."""
        client.storage.catch_up()
        client.raise_floor(self._cluster.last)
        for reader in readers:
            reader.begin()
            reader.read()
        readers[0].reload()

    # ---- interruptions ----------------------------------------------------------------------------------

    def inject(self, events):
        for position, event in enumerate(events):
            match event:
                case Event.COMMIT:
                    self._cluster.commit([A, B])
                    resume_begin = partial(self._preempted.resume_begin, self._snapshots[-1])
                    self._switch_to(self.store_late_answers, self._old.reload, resume_begin, self._writer.write)
                case Event.FAILURE:
                    self._after_failure = events[position + 1 :]
                    self.injected.append(event)
                    raise Interrupt
                case Event.RESTART:  # of the session, with a second gap, and later of the process
                    self._switch_to(self._save_cache)
                    self._cluster.pack()
                case Event.NEW_LEADER:
                    self._cluster.elect_other_node()
            self.injected.append(event)

    def _switch_to(self, *functions):
        """Run each function in another thread of the client, until it returns or seems to be blocked."""
        threads = [start_thread(function) for function in functions]
        self._threads += threads
        wait(threads, SWITCH_SECONDS)

    def _save_cache(self):
        assert self._cache_file.save(self.cache, self._client.storage.cluster.database_id)

    def store_late_answers(self):
        """Finish the loads that transactions have begun so far. A lagging replica calls each revision current."""
        for as_of in self._snapshots:
            for oid, revision in self._cluster.states[as_of].items():
                self.cache.store(oid, revision.data, revision.serial, None, as_of)

    def list_stale_records(self):
        """Return the oids that a save of the cache would now record as current, although they are not."""
        tid = self.cache.invalidated_through
        state = self._cluster.states[tid]
        cached = {oid: found.serial for oid in OIDS if (found := self.cache.current_at(oid, tid))}
        return [oid for oid, serial in cached.items() if oid not in state or state[oid].serial != serial]
