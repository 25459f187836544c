"""Quotas: what counts toward them, what they refuse, and who is exempt."""

from __future__ import annotations

import os
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest
import raftstorage.client
import ZODB
from persistent.list import PersistentList
from raftstorage.client import CommitOutcomeUnknown, QuotaExceeded
from raftstorage.client.cluster.catalog import CatalogRefused
from raftstorage.node.diagnostics.refusals import MIN_MARGIN_BYTES
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.writes.quota import is_exempt
from raftstorage.proto import storage_pb2 as pb
from transaction.interfaces import TransientError
from ZODB.blob import Blob, is_blob_record
from ZODB.FileStorage import FileStorage
from ZODB.POSException import ConflictError, UndoError

from tests.support.wire import WireSession, carrying, chunk, commit
from tests.unit.node.databases import Hosting, read, write

pytestmark = pytest.mark.integration

QUOTA = 1 << 20
LIMIT = QUOTA + MIN_MARGIN_BYTES


@pytest.fixture
def hosting(shared_nodes):
    with Hosting(shared_nodes) as hosting:
        hosting.catalog.create(["shop"], quota=QUOTA)
        yield hosting
    hosting.catalog.drop("shop", force=True)


@pytest.fixture
def session(hosting):
    with closing(WireSession(hosting.channel(), "shop")) as session:
        yield session


def status(hosting):
    return next(each for each in hosting.catalog.list().databases if each.name == "shop")


@pytest.mark.parametrize("size", [50_000, 400_000], ids=["small", "in parts"])
def test_an_endless_writer_stops_at_its_quota_until_it_packs(hosting, size):
    shop = hosting.database("shop")
    with pytest.raises(QuotaExceeded, match=r"'shop'.* quota of 1\.0 MiB") as refusal:
        for number in range(100):
            write(shop, data=os.urandom(size), number=number)
    assert not isinstance(refusal.value, TransientError)
    assert LIMIT - 2 * size < status(hosting).bytes <= LIMIT
    assert read(shop)["number"] == number - 1
    write(hosting.database(), data=os.urandom(size))
    shop.pack(time.time() + 1)
    assert size < status(hosting).bytes < size + 400
    write(shop, data=os.urandom(size))


def test_blobs_get_no_margin_and_can_be_deleted_past_the_quota(hosting, tmp_path):
    shop = hosting.database("shop", blob_dir=str(tmp_path))
    write(shop, picture=Blob(bytes(900_000)))
    assert 900_000 < status(hosting).bytes < 901_000
    write(shop, text=bytes(200_000))
    with pytest.raises(QuotaExceeded):
        write(shop, other=Blob(b"x"))
    write(shop, picture=None, text=None)
    shop.pack(time.time() + 1)
    write(shop, other=Blob(bytes(900_000)))


def test_metadata_and_uploads_count_also_after_a_restart(hosting, session):
    assert session.call(commit=commit(description=bytes(60_000))).committed.tid
    refusals = [session.call(blob_chunk=chunk(bytes(400_000))).failure for _ in range(3)]
    assert [each.over_quota for each in refusals] == [False, False, True]
    assert "Uncommitted uploads" in refusals[-1].message
    size = status(hosting).bytes
    assert 860_000 < size < 861_000
    hosting.nodes.stop(1)
    hosting.nodes.start(1)
    assert (status(hosting).bytes, status(hosting).quota) == (size, QUOTA)


def test_offloaded_blobs_count(hosting, session):
    hosting.nodes.nodes[1].driver.databases.engines[
        status(hosting).number
    ].offloading.total_bytes = LIMIT  # a mock offload
    assert status(hosting).offloaded_bytes == LIMIT
    assert session.call(commit=commit()).failure.over_quota


def test_votes_reserve_space_and_a_refusal_is_final(hosting, session):
    votes = [commit(records=[{"oid": oid.to_bytes(8), "data": bytes(250_000)}]) for oid in range(9)]
    assert [session.call(vote=each).failure.over_quota for each in votes] == [False] * 8 + [True]
    session.call(abort={"transaction_id": votes[0]["transaction_id"]})
    assert session.call(commit=votes[8]).failure.over_quota, "a delayed copy of a refused request was committed"
    assert session.call(commit=votes[8] | {"transaction_id": os.urandom(16)}).committed.tid
    hosting.catalog.set_quota("shop", 1)
    for _ in range(2):  # Neither a voted nor a committed transaction is refused when it is sent again.
        assert session.call(commit=votes[1]).committed.tid


@pytest.mark.parametrize("path", ["vote", "commit"])
def test_carried_blobs_get_no_margin_and_reserve_space_against_uploads(hosting, session, path):
    requests = [carrying(bytes(250_000), first_oid=oid) for oid in range(5)]
    assert [session.call(**{path: each}).failure.over_quota for each in requests] == [False] * 4 + [True]
    assert session.call(blob_chunk=chunk(bytes(250_000))).failure.over_quota
    assert all(session.call(commit=each).committed.tid for each in requests[:4])
    assert 1_000_000 < status(hosting).bytes < QUOTA


@pytest.mark.parametrize("path", ["vote", "commit"])
def test_carried_blobs_count_once_if_an_earlier_attempt_has_left_them_as_uploads(hosting, session, path):
    write(hosting.database("shop"), text=bytes(200_000))
    request = carrying(bytes(250_000), bytes(250_000))
    for upload_id in request["blob_ids"]:  # as after a conflict in the log, or a failover that lost the commit
        upload = chunk(bytes(250_000))
        upload.upload_id = upload_id
        assert session.call(blob_chunk=upload).blob_stored.size
    assert not session.call(**{path: request}).HasField("failure")
    assert session.call(commit=request).committed.tid
    assert 700_000 < status(hosting).bytes < 702_000


def test_the_error_names_what_keeps_a_pack_from_freeing_space(hosting, session):
    session.call(subscribe={"name": "nightly", "tid": bytes(8)})
    session.call(keep_garbage=pb.KeepGarbage())
    shop = hosting.database("shop")
    with pytest.raises(QuotaExceeded, match=r"'nightly'.*keep-garbage"):
        write(shop, data=bytes(LIMIT))
    hosting.catalog.set_quota("shop", 0)
    write(shop, data=bytes(LIMIT))
    assert "already uses more" in hosting.catalog.set_quota("shop", QUOTA).warnings[0]


def test_a_restore_is_exempt_unless_a_tenant_runs_it(hosting, tmp_path):
    with closing(ZODB.DB(FileStorage(str(tmp_path / "Data.fs"), blob_dir=str(tmp_path / "source")))) as source:
        write(source, large=Blob(bytes(LIMIT)))
        write(source, small=Blob(b"x"))
        hosting.storage("shop", blob_dir=str(tmp_path / "target")).copyTransactionsFrom(source.storage)
    assert status(hosting).bytes > LIMIT
    assert not is_exempt(Caller("shop", frozenset({"writer/shop"})), restores=True)


def test_the_default_database_cannot_have_a_quota(hosting):
    with pytest.raises(CatalogRefused, match="named database"):
        hosting.catalog.set_quota("1", QUOTA)


def test_content_can_be_deleted_when_the_margin_is_used_up(hosting):
    shop, count = hosting.database("shop"), 0
    for size in (200_000, 20_000, 2000, 0):
        with pytest.raises(QuotaExceeded):
            while count := count + 1:
                write(shop, **{f"page {count}": PersistentList([bytes(size)])})
    hosting.catalog.set_quota("shop", status(hosting).bytes - MIN_MARGIN_BYTES)  # leaves not one byte
    with shop.transaction() as connection:
        del connection.root()["page 1"]
    shop.pack(time.time() + 1)
    write(shop, page=bytes(100_000))
    hosting.catalog.set_quota("shop", 1)
    with pytest.raises(QuotaExceeded):  # shrinking an object adds history, so it has a limit too
        for size in range(99_999, 99_990, -1):
            write(shop, page=bytes(size))


def test_a_blob_that_cannot_fit_leaves_room_for_other_blobs(hosting, tmp_path):
    shop = hosting.database("shop", blob_dir=str(tmp_path))
    with pytest.raises(QuotaExceeded):
        write(shop, film=Blob(bytes(2 * QUOTA)))
    write(shop, picture=Blob(bytes(QUOTA // 2)))


def test_the_size_follows_what_is_stored_through_a_random_history(hosting, tmp_path, rng):
    hosting.catalog.set_quota("shop", 1 << 30)
    shop = hosting.database("shop", blob_dir=str(tmp_path))

    def stored_bytes():
        """Add up the history that a client can read. An undo shares the blob of an earlier revision."""
        total, blobs, overhead = 0, set(), 0
        for each in shop.storage.iterator():
            overhead += 400
            for record in each:
                total += len(record.data or b"")
                if is_blob_record(record.data):
                    blobs.add(Path(shop.storage.loadBlob(record.oid, record.tid)).read_bytes())
        return total + sum(map(len, blobs)), overhead

    def empty_size():
        with shop.transaction() as connection:
            connection.root().clear()
            connection.root.end = True
        shop.pack(time.time() + 1)
        return status(hosting).bytes

    initial_size = empty_size()
    for _ in range(40):
        action = rng.choice(["blob", "record", "both", "delete", "undo", "undo", "pack"])
        size = rng.choice([10, 20_000, 300_000])
        if action == "pack":
            shop.pack(time.time() + 1)
        with suppress(UndoError), shop.transaction() as connection:
            if action in ("blob", "both"):
                with connection.root().setdefault(rng.choice("ab"), Blob()).open("w") as file:
                    file.write(rng.randbytes(size))
            if action in ("record", "both"):
                connection.root().setdefault(rng.choice("cd"), PersistentList())[:] = [bytes(size)]
            elif action == "delete":
                connection.root().pop(rng.choice("abcd"), None)
            elif action == "undo" and (entries := shop.undoLog(0, 1)):
                shop.undo(entries[0]["id"], connection.transaction_manager.get())
        expected, overhead = stored_bytes()
        assert 0 <= status(hosting).bytes - expected <= overhead, action
    assert empty_size() == initial_size


def test_a_refusal_does_not_resolve_an_unknown_outcome(hosting, session):
    storage = hosting.database("shop").storage
    while not session.call(commit=commit(description=bytes(60_000))).failure.over_quota:
        pass
    delayed = pb.Commit(
        transaction_id=os.urandom(16), transaction=pb.Transaction(description=bytes(60_000)).SerializeToString()
    )
    with pytest.raises(CommitOutcomeUnknown, match="quota") as unknown:
        storage.commit_outcome(CommitOutcomeUnknown("", delayed.transaction_id, delayed.transaction))
    hosting.catalog.set_quota("shop", 10 * QUOTA)
    hosting.nodes.stop(1)
    hosting.nodes.start(1)
    with closing(WireSession(hosting.channel(), "shop")) as later:
        assert later.call(commit=delayed).committed.tid == storage.commit_outcome(unknown.value)


class Veto:
    """A data manager that votes after the storage, and refuses."""

    def sortKey(self):
        return "~~~~"

    def tpc_vote(self, transaction):
        raise ZeroDivisionError

    abort = tpc_begin = commit = tpc_finish = tpc_abort = lambda self, transaction: None


@pytest.mark.parametrize("cause", ["conflict", "veto", "quota"])
@pytest.mark.parametrize("api", ["ZODB.DB", "open"])
def test_an_aborted_transaction_frees_its_uploads_at_once(hosting, tmp_path, api, cause):
    shop = hosting.database("shop", blob_dir=str(tmp_path / "other"))
    storage = hosting.storage("shop", blob_dir=str(tmp_path / "own"), consistency="linearizable")
    db = hosting.enter_context(closing(ZODB.DB(storage) if api == "ZODB.DB" else raftstorage.client.open(storage)))
    errors = {"conflict": ConflictError, "veto": ZeroDivisionError, "quota": QuotaExceeded}
    with pytest.raises(errors[cause]), db.transaction() as connection:
        connection.root()["picture"] = Blob(bytes(600_000))
        if cause == "conflict":
            write(shop, number=1)
        elif cause == "veto":
            connection.transaction_manager.get().join(Veto())
        else:
            connection.root()["second"] = Blob(bytes(600_000))
    with db.transaction() as connection:
        connection.root()["picture"] = Blob(b"x" * 600_000)
    assert 600_000 < status(hosting).bytes < 602_000


@pytest.mark.parametrize("size", [100_000, 300_000])  # one chunk, and several
def test_a_failed_copy_frees_its_uploads_at_once(hosting, tmp_path, wait_for, size):
    source = FileStorage(str(tmp_path / "Data.fs"), blob_dir=str(tmp_path / "source"))
    write(hosting.enter_context(closing(ZODB.DB(source))), pictures=[Blob(bytes(size)) for _ in range(3)])
    *_, last = (each for transaction in source.iterator() for each in transaction if is_blob_record(each.data))
    Path(source.loadBlob(last.oid, last.tid)).unlink()
    with pytest.raises(KeyError, match="missing in the source"):
        hosting.storage("shop").copyTransactionsFrom(source)
    wait_for(lambda: status(hosting).bytes < 2000, "the uploads to be freed")


def test_repeated_discards_free_an_upload_once_and_never_a_committed_blob(session):
    stored, unused = chunk(b"x" * 700_000), chunk(bytes(200_000))
    for upload in (stored, unused):
        assert session.call(blob_chunk=upload).blob_stored.size == len(upload.data)
    blob = pb.Blob(upload_id=stored.upload_id, size=700_000, crc32c=stored.crc32c)
    record = pb.NewRecord(oid=bytes(8), base_serial=bytes(8), data=b"record", blob=blob)
    tid = session.call(commit=commit(records=[record])).committed.tid
    for _ in range(3):
        request = pb.DiscardUploads(upload_ids=[unused.upload_id, unused.upload_id, stored.upload_id])
        assert session.call(discard_uploads=request).HasField("aborted")
    results = [session.call(blob_chunk=chunk(bytes(200_000))) for _ in range(2)]
    assert [each.failure.over_quota for each in results] == [False, True]
    load = pb.LoadBlob(oid=bytes(8), serial=tid, at_least=tid, max_bytes=1 << 20)
    assert session.call(load_blob=load).blob_data.data == stored.data
