"""A transaction's totals, in its trace and in the log of slow transactions."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage import client
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import timing
from ZODB.blob import Blob

pytestmark = pytest.mark.integration

#: How long a test keeps another transaction waiting.
HOLD_SECONDS = 0.2


@pytest.fixture
def trace():
    """Return a function that runs a request in a span, and adds up the totals of its transactions."""
    from opentelemetry.sdk.trace import TracerProvider

    tracer = TracerProvider().get_tracer("application")

    def run_traced(request):
        with tracer.start_as_current_span("request") as span:
            request()
        names = *(f"{each}_seconds" for each in (*timing.ACTIVITIES, "total")), "blocking_loads"
        return {
            name.removesuffix("_seconds"): sum(each.attributes[f"raftstorage.{name}"] for each in span.events)
            for name in names
        }

    return run_traced


@pytest.fixture
def db(nodes, tmp_path):
    with closing(ZODB.DB(ClientStorage(nodes.addresses, blob_dir=tmp_path / "writer"))) as db:
        with db.transaction() as connection:
            link = PersistentMapping(blob=Blob(bytes(100_000)))
            for _ in range(19):
                link = PersistentMapping(next=link)
            connection.root().update(chain=link, hot=PersistentMapping(), other=PersistentMapping())
        yield db


def read_chain(connection):
    link = connection.root()["chain"]
    while "next" in link:
        link = link["next"]
    with link["blob"].open() as file:
        file.read()


@pytest.mark.parametrize("layer", ["ZODB", "open", "asyncio"])
@pytest.mark.parametrize("writes", [False, True])
def test_a_trace_has_the_totals_of_each_activity(db, nodes, trace, tmp_path, layer, writes):
    def work(connection):
        read_chain(connection)
        if writes:
            connection.root()["hot"]["value"] = 1

    def request():
        with reader.transaction() as connection:
            work(connection)

    async def serve():
        async with await client.open_async(storage) as database, database.transaction() as connection:
            await connection.call(work)

    storage = ClientStorage(nodes.addresses, blob_dir=tmp_path / "reader", read_ahead=0)
    if layer == "asyncio":
        totals = trace(lambda: asyncio.run(serve()))
    else:
        with closing(ZODB.DB(storage) if layer == "ZODB" else client.open(storage)) as reader:
            totals = trace(request)
            assert trace(request)["blocking_loads"] == 0
    busy = {"barrier", "loads", "blobs", *(["commit"] if writes else [])}
    assert {each for each in timing.ACTIVITIES if totals[each] > 0} == busy
    assert 21 + writes <= totals["blocking_loads"] <= 22 + writes  # opening may have loaded the root
    assert sum(totals[each] for each in timing.ACTIVITIES) == pytest.approx(totals["total"])


class Gate:
    """A mock resource that votes last, and then keeps its transaction from finishing."""

    def __init__(self):
        self.has_voted, self.may_finish = threading.Event(), threading.Event()

    def sortKey(self):
        return "~"

    def tpc_vote(self, _):
        self.has_voted.set()
        assert self.may_finish.wait(60)

    abort = tpc_begin = commit = tpc_finish = tpc_abort = lambda self, _: None


def write(db, key, *resources):
    with db.transaction() as connection:
        connection.root()[key]["value"] = time.time()
        for each in resources:
            connection.transaction_manager.get().join(each)


def test_only_the_thread_that_waits_for_a_lock_counts_the_wait(db, nodes, trace, wait_for):
    def lose():
        with pytest.raises(client.ConflictError):
            write(db, "hot")

    gate = Gate()
    with ThreadPoolExecutor(2) as pool:
        holder = pool.submit(trace, lambda: write(db, "hot", gate))
        assert gate.has_voted.wait(60)
        waiter = pool.submit(trace, lose)
        wait_for(lambda: nodes.call(nodes.nodes[1]._storage.default.clients.held_locks), "the second vote to wait")
        bystander = trace(lambda: write(db, "other"))
        time.sleep(HOLD_SECONDS)
        gate.may_finish.set()
    assert waiter.result()["locks"] >= 0.9 * HOLD_SECONDS
    assert holder.result()["locks"] == bystander["locks"] == 0
    assert holder.result()["commit"] > 0


def test_the_wait_for_a_reservation_is_no_part_of_the_commit(db, trace):
    with closing(db.open(transaction.TransactionManager())) as loser, ThreadPoolExecutor(1) as pool:
        loser.root()["hot"]["value"] = 1
        pool.submit(write, db, "hot").result()
        with pytest.raises(client.ConflictError):
            loser.transaction_manager.commit()
        loser.transaction_manager.abort()
        loser.transaction_manager.begin()  # holds the reservation until it expires
        started = time.perf_counter()
        totals = pool.submit(trace, lambda: write(db, "hot")).result()
        assert 0 < totals["total"] <= time.perf_counter() - started
        assert totals["reservations"] > 0


def test_slow_transactions_are_logged_at_a_limited_rate_without_data(db_address, caplog, monkeypatch):
    def commit_and_log(db, count):
        caplog.clear()
        for _ in range(count):
            with db.transaction("secret") as connection:
                connection.root()["secret"] = time.time()
        return [each.message for each in caplog.records if each.name == timing.log.name]

    caplog.set_level(logging.WARNING, timing.log.name)
    now = 0.0
    monkeypatch.setattr(timing, "monotonic", lambda: now)
    with closing(ZODB.DB(ClientStorage(db_address, slow_threshold=600))) as db:
        assert commit_and_log(db, 1) == []
    with closing(ZODB.DB(ClientStorage(db_address, slow_threshold=0, name="shop"))) as db:
        now += timing.LOG_INTERVAL_SECONDS
        (line,) = commit_and_log(db, 5)
        assert line.startswith("shop: ") and "commit=" in line and "secret" not in line
        now += timing.LOG_INTERVAL_SECONDS
        (line,) = commit_and_log(db, 1)
        assert "and 4 more" in line


GREENLETS = """
from gevent import monkey
monkey.patch_all()
import gevent, sys, ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import timing

timing.LOG_INTERVAL_SECONDS = 0
db = ZODB.DB(ClientStorage(sys.argv[1], read_ahead=0, slow_threshold=0))

def read(count):
    with db.transaction() as connection:
        link = connection.root()["chain" if count else "hot"]
        for _ in range(count):
            link = link["next"]
        len(link)

gevent.joinall([gevent.spawn(read, count) for count in (15, 0)], raise_error=True)
db.close()
"""


def test_each_greenlet_has_its_own_totals(db, nodes):
    command = [sys.executable, "-c", GREENLETS, nodes.addresses]
    lines = subprocess.run(command, capture_output=True, text=True, timeout=90, check=True).stderr.splitlines()
    assert [each.rpartition("blocking_loads=")[2] for each in lines][-2:] == ["1", "16"]
