"""A new client fetches what earlier clients of its database loaded. The nodes run in this process."""

from __future__ import annotations

from contextlib import closing

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database
from raftstorage.client.cluster import Call
from raftstorage.client.errors import RequestRefused
from raftstorage.client.storage.read import warm_start
from raftstorage.ops.admin.pack_preview import preview_pack
from raftstorage.ops.browser.source import open_read_only
from raftstorage.ops.commands import revert
from raftstorage.ops.connect.storages import open_client, open_objects
from raftstorage.ops.drills.writer import open_storage
from raftstorage.ops.transfer.clusters import ClusterEndpoint
from raftstorage.proto import MAX_SIBLINGS, MAX_WARM_OIDS
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import AFTER_ALL_TIDS

from tests.unit.node.databases import Hosting, write

pytestmark = [pytest.mark.integration, pytest.mark.nodes(count=3)]

NEVER = 1000.0


@pytest.fixture
def hosting(shared_nodes, monkeypatch):
    monkeypatch.setattr(warm_start, "START_DELAY_SECONDS", 0.0)
    monkeypatch.setattr(warm_start, "REPORT_DELAY_SECONDS", NEVER)  # only `close` waits for its report
    monkeypatch.setattr(warm_start, "CLOSE_TIMEOUT_SECONDS", 30.0)
    with Hosting(shared_nodes) as hosting:
        hosting.catalog.create(["shop"])
        yield hosting
    hosting.catalog.drop("shop", force=True)


@pytest.fixture
def connect(hosting, wait_for):
    def connect(name="shop", **options):
        storage = hosting.storage(name, **options)
        wait_for(lambda: len(storage.cluster.table.connected()) == 3, "all nodes")
        return storage

    return connect


@pytest.fixture
def warm_up(connect, wait_for, monkeypatch):
    """Return a function that opens a storage, and runs its warm-up once all nodes are connected."""

    def warm_up(name="shop", **options):
        monkeypatch.setattr(warm_start, "START_DELAY_SECONDS", NEVER)
        storage = connect(name, **options)
        storage.cluster.call_later(0.0, storage._loader.warm_start._request_list)
        wait_for(lambda: storage._loader.warm_start.is_finished, "the warm-up")
        return storage

    return warm_up


def create(hosting, count, size=0, name="shop"):
    pages = [PersistentMapping(text="x" * size) for _ in range(count)]
    with closing(hosting.database(name, warm_start=False)) as db:
        write(db, pages=pages)
    return [page._p_oid for page in pages]


def load(storage, oids):
    for oid in oids:
        storage.load(oid)
    return storage


def lists_of(nodes):
    services = (each for node in nodes.nodes.values() for each in list(node._storage.services.values()))
    return [each.warm_list for each in services if each.row.name == "shop"]


def test_new_client_fetches_current_revisions_of_what_a_reader_loaded(hosting, connect, wait_for):
    oids = create(hosting, 400)[:300]
    load(connect(read_only=True), oids).close()
    with hosting.database("shop", warm_start=False).transaction() as connection:
        connection.get(oids[0])["text"] = "changed"
    storage = connect()
    wait_for(lambda: storage._loader.warm_start.is_finished, "the warm-up")
    stats = load(storage, oids)._loader.read_ahead.stats()
    assert (stats.misses, stats.brought, stats.brought_used) == (0, 300, 300)
    assert b"changed" in storage.load(oids[0])[0]


def test_list_belongs_to_one_database(hosting, connect, warm_up):
    create(hosting, 50, name="1")
    load(connect(), create(hosting, 50)).close()
    assert not set(warm_up("1").cache)


def test_list_survives_a_restart_of_all_nodes(shared_nodes, hosting, connect, warm_up):
    load(connect(), oids := create(hosting, 50)).close()
    for number in list(shared_nodes.nodes):
        shared_nodes.stop(number)
        shared_nodes.start(number)
    shared_nodes.wait_for_leader()
    assert set(warm_up().cache) == set(oids)


def test_node_without_a_list_is_skipped(shared_nodes, hosting, connect, warm_up):
    load(connect(), oids := create(hosting, 50)).close()
    state = lists_of(shared_nodes)[0].state
    for informed in lists_of(shared_nodes):
        for each in lists_of(shared_nodes):
            each.state = state if each is informed else b""
        assert set(warm_up().cache) == set(oids)


@pytest.mark.parametrize("timer", ["REPORT_DELAY_SECONDS", "REPEAT_INTERVAL_SECONDS"])
def test_running_client_reports(shared_nodes, hosting, connect, wait_for, monkeypatch, timer):
    monkeypatch.setattr(warm_start, timer, 0.02)
    load(connect(), create(hosting, 50))
    wait_for(lambda: all(each.state for each in lists_of(shared_nodes)), "a report")


def test_short_script_fetches_and_reports_nothing(shared_nodes, hosting, connect, monkeypatch):
    load(connect(), oids := create(hosting, 100)).close()
    monkeypatch.setattr(warm_start, "START_DELAY_SECONDS", NEVER)
    before = [vars(each).copy() for each in lists_of(shared_nodes)]
    load(script := connect(), oids[:10]).close()
    assert set(script.cache) == set(oids[:10])
    assert [vars(each) for each in lists_of(shared_nodes)] == before


def test_warm_up_starts_early_only_if_the_application_follows_the_list(hosting, connect, monkeypatch, wait_for):
    oids = create(hosting, 200)
    load(connect(), oids[:100]).close()
    monkeypatch.setattr(warm_start, "START_DELAY_SECONDS", NEVER)
    script, worker = load(connect(), oids[100:]), load(connect(), oids[:40])
    wait_for(lambda: worker._loader.warm_start.is_finished, "the warm-up")
    assert (set(script.cache), set(worker.cache)) == (set(oids[100:]), set(oids[:100]))


@pytest.mark.parametrize("options", [{"warm_start": False}, {"read_ahead": 0}, {"cache_size": 0}])
def test_warm_start_can_be_disabled(shared_nodes, hosting, connect, options):
    load(storage := connect(**options), create(hosting, 50)).close()
    assert storage._loader.warm_start is None and not any(each.state for each in lists_of(shared_nodes))


def test_missing_objects_and_full_responses_do_not_end_the_warm_up(shared_nodes, hosting, warm_up):
    oids = create(hosting, 30, size=100_000)
    for each in lists_of(shared_nodes):
        each.count_report(b"".join([b"\xff" * 8, *((10**9 + n).to_bytes(8) for n in range(300)), *oids]))
    assert set(warm_up().cache) == set(oids)
    assert set(warm_up(cache_size=4_000_000).cache) == set(oids[:10])


def test_siblings_are_limited_in_size(hosting, connect):
    first, *others = create(hosting, 10, size=50_000)
    storage = connect()
    record = storage.cluster.load(first, AFTER_ALL_TIDS, storage.lastTransaction(), None, [b"\xff" * 8, *others])
    assert record.siblings.oids == others[:2]
    assert storage.cluster.load(first, AFTER_ALL_TIDS, storage.lastTransaction(), None, [b"\xff" * 8]).HasField(
        "siblings"
    )


def test_malformed_requests_are_refused(connect):
    cluster = connect().cluster
    calls = [Call("report_loads", pb.ReportLoads(oids=bytes(size))) for size in (7, 8 * MAX_WARM_OIDS + 8)]
    wrong_siblings = ([b"short"], [bytes(8)] * (MAX_SIBLINGS + 1))
    calls += [
        Call("load_before", pb.LoadBefore(oid=bytes(8), before=AFTER_ALL_TIDS, siblings=each))
        for each in wrong_siblings
    ]
    for call in calls:
        with pytest.raises(RequestRefused, match="at most"):
            cluster.read(call)
    assert cluster.read(Call("report_loads", pb.ReportLoads(oids=bytes(8 * MAX_WARM_OIDS)))).HasField("warm_list")


def test_commands_neither_warm_up_nor_report(hosting, monkeypatch):
    monkeypatch.setattr(warm_start.WarmStart, "__init__", lambda *_: pytest.fail("a command starts warm"))
    addresses = f"{hosting.addresses}/shop"
    open_database(addresses, warm_start=False).close()  # no command creates the root
    for location in (addresses, f"raftstorage://{addresses}"):
        hosting.enter_context(open_objects(location, NEVER))
        hosting.enter_context(open_read_only(location, NEVER))
    hosting.enter_context(revert._open_database(addresses, NEVER, read_only=True))
    open_storage(addresses).close()
    hosting.enter_context(ClusterEndpoint(addresses, NEVER))
    with open_client(addresses, NEVER, "show") as storage:
        preview_pack(addresses, storage.lastTransaction(), False, NEVER)
