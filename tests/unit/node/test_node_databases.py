"""Named databases on three nodes: isolation, identity, and catalog changes under connected clients."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
import raftstorage.client
import ZODB.config
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, CommitOutcomeUnknown, NoSuchDatabase, WrongCluster
from raftstorage.client.cluster import Call
from raftstorage.client.cluster.calls import admin
from raftstorage.client.cluster.catalog import CatalogRefused
from raftstorage.node.replica.admission import AdmissionLimits, Amount
from raftstorage.node.replica.driver import Driver
from raftstorage.proto import admin_pb2
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64
from ZODB.blob import Blob
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import POSKeyError, ReadOnlyError, StorageError

from tests.support.in_process import SECONDS, Nodes
from tests.unit.node.databases import Hosting, read, write

pytestmark = [pytest.mark.integration, pytest.mark.nodes(count=3)]


@pytest.fixture
def hosting(shared_nodes: Nodes) -> Iterator[Hosting]:
    """The shared cluster, with the new databases shop and blog."""
    with Hosting(shared_nodes) as hosting:
        hosting.catalog.create(["shop", "blog"])
        yield hosting
    for each in hosting.catalog.list().databases[1:]:
        hosting.catalog.drop(each.name, force=True)


def vote_one(storage: ClientStorage, oid: bytes = Z64) -> TransactionMetaData:
    transaction = TransactionMetaData()
    storage.tpc_begin(transaction)
    storage.store(oid, Z64, b"root", "", transaction)
    storage.tpc_vote(transaction)
    return transaction


async def compact_log(driver: Driver) -> None:
    await driver.read_barrier(SECONDS)
    await driver.flush()
    log, index = driver._wal, driver.databases.durable_index
    await driver.in_writer(lambda: log.write_base(index))
    log.compact(index)


def test_databases_have_their_own_objects_history_and_identity(hosting: Hosting, tmp_path: Path) -> None:
    names = ("shop", "blog", "1")
    databases = {name: hosting.database(name, blob_dir=tmp_path / name) for name in names}
    for name, db in databases.items():
        write(db, owner=name, blob=Blob(name.encode() * 200_000))
    write(databases["shop"], large=[PersistentMapping(data=os.urandom(100_000)) for _ in range(8)])
    for name in names:
        with hosting.database(name, blob_dir=tmp_path / f"other-{name}").transaction() as connection:
            root = connection.root()
            assert (root["owner"], "large" in root) == (name, name == "shop")
            with root["blob"].open() as file:
                assert file.read() == name.encode() * 200_000
    assert [len(list(databases[name].storage.iterator())) for name in ("shop", "blog")] == [3, 2]
    clusters = [db.storage.cluster for db in databases.values()]
    assert (
        len({db.storage.sortKey() for db in databases.values()})
        == len({each.timeline_id for each in clusters})
        == 3
    )
    assert {each.host_cluster_id for each in clusters} == {clusters[2].database_id}
    listed = {each.name: each for each in hosting.catalog.list().databases}
    assert list(listed) == ["1", "blog", "shop"]
    for name, db in databases.items():
        assert (listed[name].id, listed[name].last_tid) == (db.storage.cluster.database_id, db.lastTransaction())


def test_a_lock_in_one_database_does_not_block_another(hosting: Hosting) -> None:
    shop, blog = hosting.storage("shop"), hosting.storage("blog")
    held = vote_one(shop)
    blog.tpc_finish(vote_one(blog))
    clients = hosting.admin().Clients(admin_pb2.ClientsRequest(database="shop"), timeout=SECONDS).clients
    assert [(each.client.database, len(each.held_locks)) for each in clients] == [("shop", 1)]
    shop.tpc_finish(held)


def test_a_database_that_uses_up_its_share_leaves_room_for_another(hosting: Hosting) -> None:
    """The node's limit on open votes is lowered to 8, of which one database may use half."""
    services = hosting.nodes.nodes[hosting.nodes.wait_for_leader()]._storage.services
    for service in (each for each in services.values() if each.number):
        service._admission.bounds = AdmissionLimits(held=Amount(8, 1 << 30))
        service._admission._light_votes = Amount(4, 1 << 29)

    def vote(storage: ClientStorage) -> pb.Event | None:
        request = pb.Vote(transaction_id=os.urandom(16), transaction=pb.Transaction().SerializeToString())
        return storage.cluster.post(leader, Call("vote", request)).wait(SECONDS)

    leader = hosting.nodes.members[hosting.nodes.wait_for_leader()]
    assert [vote(hosting.storage("shop")).failure.reason for _ in range(5)] == [0, 0, 0, 0, pb.BUSY]
    assert vote(hosting.storage("blog")).HasField("vote")


def test_an_oid_that_a_named_database_cannot_store_fails_the_vote(hosting: Hosting) -> None:
    with pytest.raises(StorageError, match="a named database holds only oids below"):
        vote_one(hosting.storage("shop"), (1 << 48).to_bytes(8))


def test_a_new_database_collects_its_garbage_and_has_its_own_metrics(hosting: Hosting) -> None:
    garbage = {}
    for name in ("shop", "blog"):
        db, item = hosting.database(name), PersistentMapping()
        write(db, item=item)
        write(db, item=None)
        garbage[name] = item._p_oid
    shop = hosting.storage("shop")
    admin.pack(shop.cluster, shop.lastTransaction(), collect=True)
    admin.subscribe(shop.cluster, "nightly", shop.lastTransaction())
    with pytest.raises(POSKeyError):
        hosting.storage("shop").load(garbage["shop"])
    assert hosting.storage("blog").load(garbage["blog"])
    assert admin.list_subscriptions(hosting.storage("blog").cluster) == []
    value = hosting.nodes.nodes[hosting.nodes.wait_for_leader()].metrics.registry.get_sample_value
    assert value("raftstorage_database_commits_total", {"database": "blog"}) == 3
    assert value("raftstorage_database_objects", {"database": "1"}) is not None
    assert value("raftstorage_pack_removed_objects", {"database": "shop"}) == 1
    assert value("raftstorage_pack_removed_objects") == 0
    assert value("raftstorage_copy_missing", {"database": "shop", "copy": "nightly"}) == 0
    status = hosting.admin().Status(admin_pb2.StatusRequest(database="shop"), timeout=SECONDS)
    assert (status.database, [each.name for each in status.subscribers]) == ("shop", ["nightly"])
    *_, report = hosting.admin().Verify(admin_pb2.VerifyRequest(database="blog"), timeout=SECONDS)
    assert (report.database, report.records, list(report.problems)) == ("blog", 4, [])


def test_every_spelling_opens_the_same_database(hosting: Hosting) -> None:
    addresses, key = hosting.addresses, hosting.storage("shop").sortKey()
    section = f"%import raftstorage.client\n<raftstorage>\nserver {addresses}\nstorage shop\n</raftstorage>"
    for storage in (ClientStorage(addresses, storage="shop"), ZODB.config.storageFromString(section)):
        with closing(storage):
            assert storage.sortKey() == key
    for location in (
        f"{addresses}/shop",
        f"raftstorage://{addresses}/shop",
        f"raftstorage://{addresses}?storage=shop",
    ):
        with raftstorage.client.open(location) as db:
            assert db.storage.sortKey() == key


@pytest.mark.parametrize("location", ["{}/none", "raftstorage://{}?storage=none&read_only=1"])
def test_an_unknown_name_is_refused(hosting: Hosting, location: str) -> None:
    with pytest.raises(NoSuchDatabase, match="no database named 'none'") as caught:
        raftstorage.client.open(location.format(hosting.addresses), wait_timeout=SECONDS)
    assert isinstance(caught.value, StorageError)
    assert len(hosting.catalog.list().databases) == 3


def test_a_read_only_client_is_told_that_a_new_database_is_empty(hosting: Hosting) -> None:
    with pytest.raises(ReadOnlyError, match="/shop read-only: it is empty"):
        raftstorage.client.open(f"{hosting.addresses}/shop", read_only=True, wait_timeout=SECONDS)


def test_a_follower_that_has_not_applied_a_creation_does_not_deny_the_database(hosting: Hosting) -> None:
    nodes = hosting.nodes
    follower = next(number for number in nodes.members if number != nodes.wait_for_leader())
    assert hosting.handshake(node=follower, database="shop").HasField("welcome")
    paused = nodes.nodes[follower].driver.pause_applying()
    nodes.call(paused.__enter__)
    try:
        hosting.catalog.create(["late"])
        failure = hosting.handshake_once(node=follower, database="late").failure
        assert failure.reason == pb.NOT_LEADER
        assert {member.node_id for member in failure.leader.members} == set(nodes.members)
    finally:
        nodes.call(lambda: paused.__exit__(None, None, None))
    hosting.catalog.create(["later"])
    assert hosting.handshake(node=follower, database="late").welcome.database == "late"


def test_a_rename_disconnects_clients_and_keeps_the_data(hosting: Hosting) -> None:
    db = hosting.database("shop")
    write(db, kept=True)
    key = db.storage.sortKey()
    assert hosting.catalog.rename("shop", "store", dry_run=True).warnings
    write(db, still=True)
    hosting.catalog.rename("shop", "store")
    with pytest.raises(NoSuchDatabase):
        db.storage.catch_up()
    renamed = hosting.database("store")
    assert (read(renamed), renamed.storage.sortKey()) == ({"kept": True, "still": True}, key)


def test_a_new_database_under_an_old_name_is_not_mistaken_for_the_old_one(
    hosting: Hosting, tmp_path: Path
) -> None:
    files = {"cache_path": tmp_path / "cache", "blob_dir": tmp_path / "blobs"}
    with closing(hosting.database("shop", **files)) as db:
        write(db, old=True)
        old_id = db.storage.cluster.database_id
    hosting.catalog.drop("shop", force=True)
    hosting.catalog.create(["shop"])
    assert hosting.handshake(database="shop", database_id=old_id).failure.reason == pb.WRONG_CLUSTER
    with pytest.raises(CatalogRefused, match="another database"):
        hosting.catalog.drop("shop", id=old_id)
    with pytest.raises(WrongCluster, match="the blob directory"):
        hosting.storage("shop", blob_dir=files["blob_dir"])
    assert read(hosting.database("shop", cache_path=files["cache_path"])) == {}


def test_a_drop_needs_force_and_frees_what_its_clients_held(hosting: Hosting) -> None:
    storage = hosting.storage("shop")
    admin.subscribe(storage.cluster, "nightly", Z64)
    voted = vote_one(storage)
    with pytest.raises(CatalogRefused, match="1 connected client and the subscriber 'nightly'"):
        hosting.catalog.drop("shop")
    leader = hosting.nodes.nodes[hosting.nodes.wait_for_leader()]
    votes = lambda: leader.metrics.registry.get_sample_value("raftstorage_node_queue_items", {"queue": "votes"})  # noqa: E731
    assert votes() == 1
    assert [each.name for each in hosting.catalog.drop("shop", force=True).databases] == ["1", "blog"]
    assert votes() == 0
    # The outcome is unknown if the Finish was sent before the client noticed that its session had ended.
    with pytest.raises((NoSuchDatabase, CommitOutcomeUnknown)):
        storage.tpc_finish(voted)
    write(hosting.database("blog"), unaffected=True)


def test_a_commit_that_meets_a_drop_has_an_unknown_outcome(hosting: Hosting) -> None:
    storage, nodes = hosting.storage("shop"), hosting.nodes
    driver = nodes.nodes[nodes.wait_for_leader()].driver
    voted = vote_one(storage)
    drop = pb.CatalogCommand(request_id=os.urandom(16), drop=pb.CatalogCommand.Drop(name="shop"))
    view = driver.views[driver.databases.catalog.find("shop").number]

    def propose_after_drop(data: bytes, propose: Callable[[bytes], int] = view.propose) -> int:
        driver.propose(pb.Command(catalog=drop).SerializeToString())
        return propose(data)

    view.propose = propose_after_drop
    with pytest.raises(CommitOutcomeUnknown):
        storage.tpc_finish(voted)


def test_catalog_requests_are_checked_and_applied_once(hosting: Hosting) -> None:
    stub, code = hosting.admin(), grpc.StatusCode
    request = admin_pb2.ChangeDatabasesRequest(request_id=os.urandom(16), create={"names": ["once"]})
    first, again = (stub.ChangeDatabases(request, timeout=SECONDS).databases for _ in range(2))
    assert [each.id for each in first] == [each.id for each in again]
    for change, expected in (
        ({"create": {"names": ["new", "once"]}}, code.ALREADY_EXISTS),
        ({"create": {"names": ["a/b"]}}, code.INVALID_ARGUMENT),
        ({"create": {"names": ["x"] * 20_000}}, code.INVALID_ARGUMENT),
        ({"rename": {"name": "none", "new_name": "new"}}, code.NOT_FOUND),
        ({"drop": {"name": "1"}}, code.ABORTED),
        ({"drop": {"name": "once", "id": "not hexadecimal"}}, code.INVALID_ARGUMENT),
        ({}, code.INVALID_ARGUMENT),
    ):
        with pytest.raises(grpc.RpcError) as caught:
            stub.ChangeDatabases(admin_pb2.ChangeDatabasesRequest(request_id=os.urandom(16), **change))
        assert caught.value.code() is expected, change
    hosting.catalog.create(["dry"], dry_run=True)
    found = hosting.catalog.create(["once"], if_missing=True).databases
    assert [each.name for each in found] == ["1", "blog", "once", "shop"]


def test_a_node_that_missed_changes_serves_the_databases_of_its_snapshot(
    hosting: Hosting, wait_for: Callable[..., Any]
) -> None:
    """The stopped node is the leader, so the clients also go through a failover."""
    nodes, shop = hosting.nodes, hosting.database("shop")
    write(shop, before=True)
    old = nodes.wait_for_leader()
    nodes.stop(old)
    hosting.catalog.create(["meanwhile"])
    hosting.catalog.drop("blog")
    write(shop, after=True)
    for node in nodes.nodes.values():
        nodes.run(compact_log(node.driver))
    nodes.start(old)
    installed = partial(
        nodes.nodes[old].metrics.registry.get_sample_value,
        "raftstorage_node_snapshots_total",
        {"event": "installed"},
    )
    wait_for(installed, "the snapshot")
    assert hosting.handshake(node=old, database="shop").welcome.last_tid == shop.lastTransaction()
    assert hosting.handshake(node=old, database="meanwhile").HasField("welcome")
    assert hosting.handshake(node=old, database="blog").failure.reason == pb.NO_SUCH_DATABASE
