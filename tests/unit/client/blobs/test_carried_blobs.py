"""Every way of committing a blob, on real nodes: which blobs are carried, and that no upload is left behind."""

from __future__ import annotations

import os
from contextlib import closing
from itertools import product

import pytest
import raftstorage.client
import ZODB
from BTrees.Length import Length
from raftstorage.client import ClientStorage
from raftstorage.client.routing.payload import BodyWithBlobs
from raftstorage.client.routing.retry import commit_call
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.errors import busy, failure_event, missing_upload
from raftstorage.node.transactions.uploads import UploadScheduler
from raftstorage.proto import BLOB_CHUNK_BYTES, MAX_CARRIED_BLOBS, MAX_PART_BYTES
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.carried_blobs import CarriedBlob
from raftstorage.proto.databases import MAX_JOINT_PARTICIPANTS
from transaction import TransactionManager
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage

from tests.support.in_process import start_nodes
from tests.unit.node.databases import Hosting, write

pytestmark = pytest.mark.integration

#: The sizes of a transaction's blobs, the size of another record, and the number of blobs that need an upload.
CONTENTS = {
    "small": ([50_000] * 10, 0, 0),
    "empty": ([0, 1], 0, 0),
    "one large": ([BLOB_CHUNK_BYTES, BLOB_CHUNK_BYTES + 1], 0, 1),
    "too many bytes": ([BLOB_CHUNK_BYTES] * 3, 0, 1),
    "too many blobs": ([1] * (MAX_CARRIED_BLOBS + 1), 0, 1),
    "in parts": ([1, 2], MAX_PART_BYTES, 2),
}


@pytest.fixture
def hosting(shared_nodes, tmp_path):
    with Hosting(shared_nodes) as hosting:
        hosting.catalog.create(["main", "partner"])
        yield hosting
    for name in ("main", "partner"):
        hosting.catalog.drop(name, force=True)


@pytest.fixture
def uploads(monkeypatch):
    """The ids of the uploads for which a node has received chunks."""
    found, add_chunk = set(), UploadScheduler.add_chunk
    monkeypatch.setattr(
        UploadScheduler, "add_chunk", lambda *args: (found.add(args[2].upload_id), add_chunk(*args))
    )
    return found


def read_blobs(db):
    found = []
    with db.transaction() as connection:
        for blob in connection.root()["blobs"]:
            with blob.open() as file:
                found.append(file.read())
    return found


@pytest.mark.parametrize(
    ("path", "contents"),
    [
        *product(["vote", "copy"], CONTENTS),
        *product(
            ["open", "savepoint", "merge", "joint", "large partner", "undo"], ["small", "one large", "in parts"]
        ),
    ],
)
def test_blobs_are_carried_if_they_fit(hosting, tmp_path, uploads, path, contents):
    sizes, padding, expected_uploads = CONTENTS[contents]
    if path == "merge":  # only the first vote carries blobs
        expected_uploads = len(sizes)
    blobs = [os.urandom(size) for size in sizes]
    storage = hosting.storage("main", blob_dir=str(tmp_path / "own"))
    if path == "copy":
        source = FileStorage(str(tmp_path / "Data.fs"), blob_dir=str(tmp_path / "source"))
    opener = raftstorage.client.open if path == "open" else ZODB.DB
    db = hosting.enter_context(closing(opener(source if path == "copy" else storage)))
    write(db, counter=Length())
    with db.transaction() as connection:
        root = connection.root()
        root.update(blobs=[Blob(data) for data in blobs], padding=bytes(padding))
        if path == "savepoint":
            connection.transaction_manager.savepoint()
        elif path == "merge":
            root["counter"].change(1)
            with hosting.database("main").transaction() as other:
                other.root()["counter"].change(1)
        elif path in ("joint", "large partner"):
            partner = hosting.database("partner").open(connection.transaction_manager)
            partner.root()["padding"] = bytes(1 if path == "joint" else MAX_PART_BYTES)
    if path == "copy":
        storage.copyTransactionsFrom(source)
    elif path == "undo":
        with db.transaction() as connection, connection.root()["blobs"][-1].open("w") as file:
            file.write(b"undone")
        with db.transaction() as connection:
            db.undo(db.undoLog()[0]["id"], connection.transaction_manager.get())
    assert len(uploads) == expected_uploads
    assert read_blobs(hosting.database("main", blob_dir=str(tmp_path / "other"))) == blobs
    assert not any(each.blobs.upload_bytes for each in hosting.nodes.nodes[1].driver.databases.engines.values())


class Leader:
    """Gives each vote or commit of the database "main" the next of `obstacles`, and observes the blob bytes."""

    def __init__(self, monkeypatch, obstacles):
        self.obstacles = list(obstacles)
        self.requests = []  # for each vote, commit or chunk: its blob bytes, and whether a merge lock was held
        self.had_merge_lock = False
        begin, add_chunk, coordinators = Coordinator.begin, UploadScheduler.add_chunk, set()

        def record(size):
            is_locked = any(each._merge_locks.held for each in coordinators)
            self.had_merge_lock |= is_locked
            self.requests.append((size, is_locked))

        def on_begin(coordinator, txn, now):
            coordinators.add(coordinator)
            record(sum(len(each.data) for each in txn.carried_blobs.values()))
            is_rival = txn.transaction.description == b"rival"
            if is_rival or not self.obstacles or (obstacle := self.obstacles.pop(0)) == "pass":
                begin(coordinator, txn, now)
            elif obstacle != "silence":
                txn.reply(REJECTIONS[obstacle]())

        monkeypatch.setattr(Coordinator, "begin", on_begin)
        monkeypatch.setattr(
            UploadScheduler, "add_chunk", lambda *args: (record(len(args[2].data)), add_chunk(*args))
        )


REJECTIONS = {
    "busy": lambda: pb.Event(failure=busy("overloaded", retry_after_ms=1)),
    "reserved": lambda: failure_event(pb.RESERVED, "reserved"),
    "expired": lambda: missing_upload(bytes(8)),
}


@pytest.mark.parametrize("opener", [ZODB.DB, raftstorage.client.open], ids=["zodb", "open"])
@pytest.mark.parametrize(
    ("obstacles", "merges", "is_joint", "sendings"),
    [
        ("", 0, False, 1),
        ("", 1, False, 2),
        ("", 2, False, 2),
        ("busy busy busy", 2, False, 2),
        ("silence", 2, False, 2),
        ("reserved", 2, False, 2),
        ("pass busy reserved", 2, False, 2),
        ("pass pass expired", 2, False, 3),
        ("", 0, True, 1),
        ("", 2, True, 2),
        ("pass reserved", 0, True, 2),
        ("reserved", 2, True, 2),
    ],
)
def test_repeated_votes_upload_the_blobs_once_and_without_a_merge_lock(
    hosting, tmp_path, monkeypatch, opener, obstacles, merges, is_joint, sendings
):
    def overtake():
        if next(left, None) is not None:
            with rival.transaction("rival") as connection:
                connection.root()["counter"].change(1)

    if "silence" in obstacles:
        monkeypatch.setattr("raftstorage.client.routing.leader.MAX_DIRECT_WAIT_SECONDS", 0.05)
    storage, blobs = hosting.storage("main", blob_dir=str(tmp_path / "own")), [os.urandom(1000)] * 2
    db, left = hosting.enter_context(closing(opener(storage))), iter(range(merges))
    write(db, counter=Length())
    rival, merge = hosting.database("main", blob_dir=str(tmp_path / "rival")), storage.tryToResolveConflict
    partner = hosting.database("partner", blob_dir=str(tmp_path / "partner"))
    monkeypatch.setattr(storage, "tryToResolveConflict", lambda *args: (overtake(), merge(*args))[1])
    leader = Leader(monkeypatch, obstacles.split())
    with db.transaction() as connection:
        connection.root()["blobs"] = [Blob(data) for data in blobs]
        connection.root()["counter"].change(1)
        if is_joint:
            partner.open(connection.transaction_manager).root()["blobs"] = [Blob(data) for data in blobs]
        overtake()
    assert not leader.obstacles and leader.had_merge_lock == (merges == 2)
    assert not any(size for size, is_locked in leader.requests if is_locked)
    assert sum(size for size, _ in leader.requests) <= sendings * 2000 * (1 + is_joint)
    assert read_blobs(rival) == blobs and (not is_joint or read_blobs(partner) == blobs)
    assert not any(each.blobs.upload_bytes for each in hosting.nodes.nodes[1].driver.databases.engines.values())


def test_a_busy_leader_does_not_cost_a_transaction_its_large_uploads(hosting, tmp_path, monkeypatch):
    db, blobs = hosting.database("main", blob_dir=str(tmp_path)), [b"small", bytes(BLOB_CHUNK_BYTES + 1)]
    leader = Leader(monkeypatch, ["busy"])
    write(db, blobs=[Blob(data) for data in blobs])
    assert sum(size for size, _ in leader.requests) == 2 * len(blobs[0]) + len(blobs[1])


@pytest.mark.parametrize("size", [1000, BLOB_CHUNK_BYTES + 1], ids=["carried", "uploaded"])
@pytest.mark.parametrize("undone", [2, 3], ids=["by a blob", "by a deletion"])
def test_a_copy_keeps_no_blob_of_a_record_that_its_transaction_replaces(hosting, tmp_path, size, undone):
    source = FileStorage(str(tmp_path / "Data.fs"), blob_dir=str(tmp_path / "source"))
    db, blobs = hosting.enter_context(closing(ZODB.DB(source))), [os.urandom(size) for _ in range(3)]
    write(db, blobs=[])
    write(db, blobs=[Blob(blobs[0])])
    for data in blobs[1:]:
        with db.transaction() as connection, connection.root()["blobs"][0].open("w") as file:
            file.write(data)
    with db.transaction() as connection:  # FileStorage writes a record for each undo
        db.undoMultiple([each["id"] for each in db.undoLog(0, undone)], connection.transaction_manager.get())
    hosting.storage("main", blob_dir=str(tmp_path / "own")).copyTransactionsFrom(source)
    copied = hosting.database("main", blob_dir=str(tmp_path / "other"))
    assert read_blobs(copied) == blobs[: 3 - undone]
    write(copied, blobs=None)  # follows the copy's discard in the log
    assert not any(each.blobs.upload_bytes for each in hosting.nodes.nodes[1].driver.databases.engines.values())


@pytest.mark.parametrize("limit", [1 << 20, 8 << 20])
def test_blobs_do_not_use_up_the_memory_that_a_low_transaction_limit_leaves_for_votes(tmp_path, limit):
    blobs, names = [bytes(BLOB_CHUNK_BYTES)] * 2, [f"db{number}" for number in range(MAX_JOINT_PARTICIPANTS)]
    with (
        start_nodes(tmp_path, 1, max_transaction_bytes=limit, max_record_bytes=limit) as nodes,
        Hosting(nodes) as hosting,
    ):
        hosting.catalog.create(names)
        dbs = [hosting.database(name, blob_dir=str(tmp_path / name)) for name in names]
        with (manager := TransactionManager()):
            for db in dbs:
                db.open(manager).root()["blobs"] = [Blob(data) for data in blobs]
        assert read_blobs(dbs[-1]) == blobs


def test_an_embedded_database_needs_no_upload(tmp_path, uploads):
    for number in range(2):
        with closing(ZODB.DB(ClientStorage(f"embedded:{tmp_path}/db", blob_dir=tmp_path / str(number)))) as db:
            if not number:
                write(db, blobs=[Blob(b"small")])
            assert read_blobs(db) == [b"small"]
    assert not uploads


def test_a_connection_sends_no_blobs_to_a_node_that_would_ignore_them(hosting):
    cluster = hosting.storage("main").cluster
    (replica,) = cluster.table.connected()
    call = commit_call(os.urandom(16), BodyWithBlobs(b"", (CarriedBlob(bytes(16), b"data", 0),)))
    assert cluster.post(replica.address, call).wait(None).HasField("failure")
    replica.max_carried_blob_bytes = 0  # a mock of a node with a low transaction limit, behind a proxy
    assert cluster.post(replica.address, call).wait(None) is None
