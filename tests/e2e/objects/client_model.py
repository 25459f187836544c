"""Model test harness: disturbs one transaction at a chosen line of the client, and checks what is read afterwards.

The database has three objects, and every transaction writes a unique number to some of them. The oracle is the
committed history, read from the storage's iterator by another client: whatever a transaction reads must be the
state after one committed transaction, and must not be older than the consistency level allows.
"""

from __future__ import annotations

import io
import itertools
import pickle
import threading
import time
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager, suppress

import transaction
from persistent.mapping import PersistentMapping
from raftstorage.client.objects.database import Database
from raftstorage.proto.tids import Z64, next_tid
from ZODB.POSException import ConflictError

from tests.support.client_lines import HANG_SECONDS, SWITCH_SECONDS, Breakpoint, Interrupt, start_thread

NAMES = "abc"


@contextmanager
def begin(db):
    """A transaction on a pooled connection, of `open()` or of `ZODB.DB`."""
    if isinstance(db, Database):
        with db.transaction() as connection:
            yield connection
        return
    manager = transaction.TransactionManager()
    connection = db.open(manager)
    try:
        manager.begin()
        yield connection
        manager.commit()
    except BaseException:
        manager.abort()
        raise
    finally:
        connection.close()


def catch_up(db):
    if hasattr(db.storage, "catch_up"):
        db.storage.catch_up()


class Model:
    """`db` is the client under test, and `other` an undisturbed client of the same database.

    `is_fresh`: whether a transaction of `db` must see the other client's acknowledged commits, or only its own.
    `conflicts`: whether the other client changes the objects of the disturbed transaction while that runs.
    """

    def __init__(self, db, other, *, is_fresh, conflicts):
        self.db, self.other = db, other
        self._is_fresh, self._conflicts = is_fresh, conflicts
        self._numbers = itertools.count(1)
        self._invalidations = db.storage.cluster.invalidations if hasattr(db.storage, "cluster") else None
        self._locks = ExitStack()
        catch_up(other)
        self._tid = other.storage.lastTransaction() or Z64
        with begin(other) as connection:
            for name in NAMES:
                connection.root()[name] = PersistentMapping(n=0)
        with begin(other) as connection:
            self._names = {connection.root()[name]._p_oid: name for name in NAMES}
        self._states = []  # after each committed transaction
        self._positions = {}  # index into `_states`, by the number that the transaction wrote
        self._required = {0}  # numbers of the transactions that `db` must see from now on
        catch_up(db)

    def list_points(self):
        """The lines of an undisturbed transaction, once the caches are filled and the streams are open."""
        for _ in range(4):
            tracer = Breakpoint()
            self._run(tracer)
            self._check()
        return [point for point in tracer.points if point.can_raise]

    def interrupt_at(self, point):
        """Raise an exception at `point`. Return whether the transaction reached it."""

        def interrupt():
            raise Interrupt

        tracer = Breakpoint(point, interrupt)
        with suppress(Interrupt):
            self._run(tracer)
        start_thread(self._check).result(HANG_SECONDS)
        return tracer.is_done

    def switch_at(self, point):
        """Let another thread begin, read and commit at `point`. Return whether the transaction reached it."""
        paused, resumed, rivals = Future(), threading.Event(), []

        def rival():
            required = set(self._required)
            with begin(self.db) as connection:
                connection.root()["b"]._p_deactivate()
                state = {"a": connection.root()["a"]["n"]}
                self._write(self.db, "c")
                paused.set_result(None)
                resumed.wait(HANG_SECONDS)
                catch_up(self.db)
                state |= {name: connection.root()[name]["n"] for name in "bc"}
            return state, required

        def switch():
            self._locks.close()
            rivals.append(start_thread(rival))
            wait([paused], SWITCH_SECONDS)

        def run():
            try:
                self._run(Breakpoint(point, switch))
            finally:
                resumed.set()

        start_thread(run).result(HANG_SECONDS)
        for each in rivals:
            self._check_state(*each.result(HANG_SECONDS))
        start_thread(self._check).result(HANG_SECONDS)
        return bool(rivals)

    def _run(self, tracer):
        """One traced transaction that receives invalidations at its begin and at its commit, and loads objects."""
        with self._locks, suppress(ConflictError):
            if (
                self._invalidations is not None
            ):  # keeps the background thread from delivering instead of this thread
                self._locks.enter_context(self._invalidations.lock)
            self._write_elsewhere(NAMES)
            required, number = set(self._required), next(self._numbers)
            with tracer.tracing(), begin(self.db) as connection:
                root = connection.root()
                state = {name: root[name]["n"] for name in NAMES}
                root["a"]["n"] = root["b"]["n"] = number
                with tracer.tracing(enabled=False):
                    self._check_state(state, required)
                    self._write_elsewhere("ab" if self._conflicts else "c")
            self._required.add(number)

    def _write(self, db, names):
        number = next(self._numbers)
        while True:
            with suppress(ConflictError):  # an interrupted commit may still be in flight
                with begin(db) as connection:
                    for name in names:
                        connection.root()[name]["n"] = number
                break
        if db is self.db or self._is_fresh:
            self._required.add(number)

    def _write_elsewhere(self, names):
        """Commit with the other client, and wait until the invalidation is queued in the client under test."""
        self._write(self.other, names)
        tid, deadline = self.other.storage.lastTransaction(), time.monotonic() + HANG_SECONDS
        while self._invalidations is not None and self._invalidations.latest < tid:
            assert time.monotonic() < deadline, "the invalidation did not arrive"
            time.sleep(0.0002)

    def _check(self):
        """Check every pooled connection, with the storage advancing between its reads. Then commit."""
        required = set(self._required)
        with ExitStack() as stack:
            roots = [stack.enter_context(begin(self.db)).root() for _ in range(3)]
            for name in NAMES:  # the other connections keep their objects, which reveals lost invalidations
                roots[-1][name]._p_deactivate()
            states = [{"a": root["a"]["n"]} for root in roots]
            catch_up(self.db)
            for root, state in zip(roots, states, strict=True):
                state |= {name: root[name]["n"] for name in "bc"}
        for state in states:
            self._check_state(state, required)
        self._write(self.db, "c")

    def _check_state(self, state, required):
        if state not in self._states or not required <= self._positions.keys():
            self._read_history()
        assert state in self._states, f"{state} was never committed; the latest states are {self._states[-4:]}"
        position = max(self._positions[number] for number in state.values())
        oldest = max(self._positions[number] for number in required)
        assert position >= oldest, f"{state} is older than {self._states[oldest]}"
        self._required.add(max(state.values(), key=self._positions.get))  # snapshots never go back

    def _read_history(self):
        catch_up(self.other)
        for committed in self.other.storage.iterator(next_tid(self._tid)):
            self._tid = committed.tid
            written = {
                self._names[each.oid]: _number_in(each.data) for each in committed if each.oid in self._names
            }
            if written:
                (number,) = set(written.values())
                assert number not in self._positions, f"transaction {number} was committed twice"
                self._positions[number] = len(self._states)
                self._states.append((self._states[-1] if self._states else {}) | written)


def _number_in(record):
    unpickler = pickle.Unpickler(io.BytesIO(record))
    unpickler.load()  # the class
    return unpickler.load()["data"]["n"]
