"""A database that receives partial history refuses to read the times that it lacks."""

from __future__ import annotations

from contextlib import closing
from types import SimpleNamespace

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster.calls import admin
from raftstorage.client.storage.commit.gaps import end_copy
from raftstorage.client.storage.history.transaction_reader import CommittedTransaction
from raftstorage.ops.backups import writer
from raftstorage.ops.sites.promote import force_promote, new_takeover_id
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.ops.sites.sources import ClusterSource
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64
from ZODB.BaseStorage import copy
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ReadConflictError, StorageError
from ZODB.utils import p64

pytestmark = pytest.mark.integration


def source(statuses, first=1, failing_at=0):
    """Return a mock storage with a transaction for each status. Each transaction changes the root."""

    def iterator():
        for number, status in enumerate(statuses, 1):
            if number >= first:
                records = [pb.StoredRecord(oid=Z64, data=b"%d" % number)]
                yield CommittedTransaction(
                    pb.CommittedTransaction(tid=p64(number), status=status.encode(), records=records)
                )
            if number == failing_at:
                raise OSError("interrupted")

    return SimpleNamespace(iterator=iterator)


def copy_and_end(other, storage):
    """Copy through two-phase commits, which have no last step, and then do what `raftstorage end-copy` does."""
    copy(other, storage)
    end_copy(storage.cluster, storage.lastTransaction())


@pytest.mark.parametrize(
    ("statuses", "interrupted_after"),
    [("   ", 0), (" p ", 0), ("p p ", 0), ("ppp", 0), (" p ", 2), (" p  ", 3), (" pp", 3)],
)
def test_only_times_inside_a_gap_are_refused(tmp_path, statuses, interrupted_after):
    with closing(ClientStorage(f"embedded:{tmp_path}")) as storage:
        admin.subscribe(storage.cluster, "a backup that has read nothing", Z64)
        if interrupted_after:
            with pytest.raises(OSError, match="interrupted"):
                storage.copyTransactionsFrom(source(statuses, failing_at=interrupted_after))
        storage.copyTransactionsFrom(source(statuses, first=interrupted_after + 1))
        start = len(statuses) - len(statuses.lstrip("p"))
        assert (storage.lastPack(), storage.lastTransaction()) == (p64(start), p64(len(statuses)))
        for number in range(1, len(statuses) + 1):
            if statuses[number - 1 : number + 1] == "pp":
                with pytest.raises(ReadConflictError):
                    storage.loadAt(Z64, p64(number))
            else:
                assert storage.loadAt(Z64, p64(number))[0] == b"%d" % number


@pytest.mark.parametrize("statuses", [" pp ", " pp"])
def test_a_copy_through_two_phase_commits_records_its_gap(tmp_path, statuses):
    """Storage wrappers and ZEO servers copy in this way."""
    with closing(ClientStorage(f"embedded:{tmp_path}")) as storage:
        copy(source(statuses), storage)
    with closing(ClientStorage(f"embedded:{tmp_path}")) as storage:
        with pytest.raises(ReadConflictError):
            storage.loadAt(Z64, p64(2))
        assert storage.loadAt(Z64, p64(1))[0] == b"1"


def test_an_aborted_packed_transaction_leaves_no_gap(tmp_path):
    with closing(ClientStorage(f"embedded:{tmp_path}")) as storage:
        copy(source("  "), storage)
        storage.tpc_begin(transaction := TransactionMetaData(), p64(3), "p")
        storage.tpc_abort(transaction)
        copy(source("   ", first=3), storage)
        assert storage.lastPack() == Z64


@pytest.mark.parametrize("copy_all", [copy_and_end, lambda other, storage: storage.copyTransactionsFrom(other)])
def test_repeated_copies_keep_earlier_history(tmp_path, copy_all):
    for first, statuses in (1, "  "), (5, "    pp"), (9, "        p"):
        with closing(ClientStorage(f"embedded:{tmp_path}")) as storage:
            copy_all(source(statuses, first), storage)
    with closing(ClientStorage(f"embedded:{tmp_path}")) as storage:
        for number in 1, 2, 6, 9:
            assert storage.loadAt(Z64, p64(number))[0] == b"%d" % number
        assert storage.loadBefore(Z64, p64(3))[2] == p64(3)  # caches must not use this revision in the gap
        for number in 3, 4, 5, 7, 8:
            with pytest.raises(ReadConflictError):
                storage.loadAt(Z64, p64(number))


@pytest.mark.parametrize("is_packed_meanwhile", [False, True])
def test_a_secondary_site_is_unusable_inside_a_gap(tmp_path, is_packed_meanwhile):
    class FailingSource(ClusterSource):
        def blob_of(self, record):
            if record.tid == p64(4):
                raise OSError("interrupted")

    def follow(site):
        replicator = Replicator(site, secondary.cluster, "127.0.0.1:1")
        replicator.begin()
        replicator.catch_up()

    with (
        closing(ClientStorage(f"embedded:{tmp_path}/primary")) as primary,
        closing(ClientStorage(f"embedded:{tmp_path}/secondary")) as secondary,
    ):
        primary.copyTransactionsFrom(source("  pp "))
        with pytest.raises(OSError, match="interrupted"):
            follow(FailingSource(primary.cluster))
        with pytest.raises(admin.SiteRoleRefused, match="no consistent state"):
            force_promote(secondary.cluster, new_takeover_id())
        if is_packed_meanwhile:
            admin.unsubscribe(primary.cluster, admin.list_subscriptions(primary.cluster)[0].name)
            admin.pack(primary.cluster, p64(4), False)
        follow(primary.cluster)
        assert secondary.lastPack() == primary.lastPack()
        for number in (4, 5) if is_packed_meanwhile else (1, 2, 4, 5):
            assert secondary.loadAt(Z64, p64(number))[0] == b"%d" % number


def test_a_backup_cannot_restore_a_segment_that_ends_inside_a_gap(tmp_path, monkeypatch):
    monkeypatch.setattr("raftstorage.client.storage.history.transaction_reader.PAGE_BYTES", 1)
    monkeypatch.setattr(writer, "MAX_SEGMENT_SECONDS", 0.0)
    with closing(ClientStorage(f"embedded:{tmp_path}/source")) as storage:
        storage.copyTransactionsFrom(source("  ppp "))
        writer.back_up(archive := Archive(open_store(f"{tmp_path}/backup")), storage.cluster)
    assert archive.manifest.ranges() == [(p64(1), p64(2)), (p64(5), p64(6))]


@pytest.mark.parametrize("statuses", ["ppp", " pp"])
@pytest.mark.parametrize("copy_all", [copy_and_end, lambda other, storage: storage.copyTransactionsFrom(other)])
def test_no_garbage_is_collected_in_an_unfinished_gap(tmp_path, statuses, copy_all):
    with closing(ClientStorage(f"embedded:{tmp_path}")) as storage:
        with pytest.raises(OSError, match="interrupted"):
            storage.copyTransactionsFrom(source(statuses, failing_at=2))
        with pytest.raises(StorageError, match="import or restore has not finished"):
            storage.pack()
        copy_all(source(statuses, first=3), storage)
        storage.pack()
        assert storage.lastPack() == p64(3)


@pytest.mark.parametrize("statuses", ["ppp", " pp"])
def test_a_pack_does_not_end_an_unfinished_gap(tmp_path, statuses):
    with closing(ClientStorage(f"embedded:{tmp_path}")) as storage:
        with pytest.raises(OSError, match="interrupted"):
            storage.copyTransactionsFrom(source(statuses, failing_at=2))
        storage.pack(gc=False)
        with pytest.raises(StorageError, match="import or restore has not finished"):
            storage.pack()
        storage.copyTransactionsFrom(source(statuses, first=3))
        with pytest.raises(ReadConflictError):
            storage.loadAt(Z64, p64(2))
