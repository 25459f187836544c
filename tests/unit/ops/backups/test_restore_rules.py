"""What a restore checks before and after it writes to a cluster. Mocks replace the cluster."""

from contextlib import nullcontext
from unittest.mock import MagicMock, Mock, call

import pytest
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.damage import collect_damage
from raftstorage.client.backup.segment import PackEvent, Revision, TransactionHeader
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.errors import RequestRefused
from raftstorage.client.storage.errors import InvalidRequest
from raftstorage.ops.backups import cluster_restore, restore, restore_targets
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.backups.cluster_restore import DatabasesRefused
from raftstorage.ops.backups.gc_mark import has_backup_mark
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.admin_pb2 import DatabaseStatus
from raftstorage.proto.epochs import Ancestry
from raftstorage.proto.tids import Z64

from tests.unit.ops.backups.mocks import attempt, mock_names
from tests.unit.ops.backups.segments import (
    add_segment,
    make_archive,
    store_blob,
    tid,
    update_manifest,
    write_items,
)

pytestmark = pytest.mark.usefixtures("ignore_earlier_threads")

#: The records of each transaction of the backup, by oid. None is a deletion.
SAVED = {1: {0: b"a", 1: b"b", 2: b"c"}, 2: {0: b"d", 2: None}, 3: {0: b"e", 3: b"f"}, 4: {0: b"g"}}


@pytest.fixture
def archive(tmp_path):
    archive, parts = make_archive(tmp_path), []
    for after in (0, 2):
        items = []
        for number in (after + 1, after + 2):
            items += [number, *(Revision(tid(oid), data) for oid, data in SAVED[number].items())]
        parts.append(write_items(archive, after, after + 2, [*items, PackEvent(tid(1), False)]))
    update_manifest(archive, parts=parts)
    return archive


@pytest.fixture
def mocks(monkeypatch):
    names = """read_position find_last_restored begin_filling restore_transactions may_have_collected compare
        SnapshotReader TransactionReader"""
    mocks = mock_names(monkeypatch, cluster_restore, names)
    mocks.compare.return_value, mocks.may_have_collected.return_value = Ancestry.ANCESTOR, False
    mocks.find_last_restored.return_value = Z64
    return mocks


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(
    ("stored", "packed", "is_complete"),
    [
        ({1: "012", 2: "02", 3: "03"}, 0, True),
        ({1: "02", 2: "02", 3: "03"}, 0, False),
        ({1: "012", 3: "023"}, 0, False),
        ({1: "012", 2: "02"}, 0, False),
        ({1: "1", 2: "0", 3: "03"}, 2, True),
        ({1: "01", 3: "03"}, 2, False),
        ({2: "0", 3: "03"}, 2, False),
        ({1: "1", 2: "0", 3: "3"}, 2, False),
        ({1: "1", 3: "03"}, 3, True),
    ],
)
def test_the_target_must_have_every_record_that_no_pack_has_made_obsolete(
    archive, mocks, is_resumed, stored, packed, is_complete
):
    """That is checked before a restore resumes after the transaction 3, and after a pack during a restore."""
    transactions = [{"tid": tid(n), "records": [{"oid": tid(int(oid))}]} for n in stored for oid in stored[n]]
    mocks.TransactionReader().pages.return_value = [pb.Transactions(transactions=transactions)]
    mocks.SnapshotReader().last_pack_tid.return_value = tid(packed)
    mocks.find_last_restored.side_effect = [tid(3) if is_resumed else Z64, tid(3)]
    mocks.may_have_collected.return_value = not is_resumed
    outcome = attempt(cluster_restore.restore_database, RestorePoint("1", archive, tid(3)), Mock(), MagicMock())
    assert outcome == (tid(3) if is_complete else BackupError)
    assert mocks.begin_filling.called == mocks.restore_transactions.called == (is_complete or not is_resumed)
    assert all(each.args[-1] == tid(3 * is_resumed) for each in mocks.restore_transactions.mock_calls)
    mocks.TransactionReader().pages.assert_called_once_with(tid(1), tid(3), only_oids=not packed)


@pytest.mark.parametrize(
    ("last", "ancestry"),
    [(4, Ancestry.ANCESTOR), *((3, each) for each in Ancestry if each is not Ancestry.ANCESTOR)],
)
def test_a_target_that_is_beyond_the_point_or_has_another_history_is_refused(archive, mocks, last, ancestry):
    transactions = [{"tid": tid(n), "records": [{"oid": tid(oid)} for oid in SAVED[n]]} for n in SAVED]
    mocks.TransactionReader().pages.return_value = [pb.Transactions(transactions=transactions[:last])]
    mocks.SnapshotReader().last_pack_tid.return_value = Z64
    mocks.find_last_restored.return_value, mocks.compare.return_value = tid(last), ancestry
    with pytest.raises(BackupError, match="other data"):
        cluster_restore.restore_database(RestorePoint("1", archive, tid(3)), Mock(), MagicMock())
    assert not mocks.begin_filling.called


@pytest.mark.parametrize(
    ("names", "existing", "problem", "renamed", "created"),
    [
        ("1 shop blog", "1 blog", "", [], ["shop"]),
        ("main shop", "1", "", ["main"], ["shop"]),
        ("main shop", "main shop", "", [], []),
        ("main", "main", "", [], []),
        ("1 shop", "shop", "the default database has that name", [], []),
        ("1 shop used", "1 used", "secondary or fenced", [], []),
    ],
)
def test_all_databases_are_checked_before_any_is_changed(
    archive, mocks, names, existing, problem, renamed, created
):
    def connect(name):
        return nullcontext(Mock(location=name, **{"site.accepts_writes": name != "used"}))

    mocks.catalog.list().databases = [DatabaseStatus(name=name) for name in existing.split()]
    sources = [RestorePoint(name, archive, tid(4)) for name in names.split()]
    with pytest.raises(BackupError, match=problem) if problem else nullcontext():
        restored = cluster_restore.restore_databases(sources, mocks.catalog, connect, MagicMock())
        assert list(restored) == names.split()
    filled = [each.args[0].location for each in mocks.begin_filling.mock_calls]
    assert filled == ([] if problem else ["1", *names.split()[1:], *names.split()])
    assert [each.args[1] for each in mocks.catalog.rename.mock_calls] == renamed
    assert mocks.catalog.create.mock_calls == ([call(created, if_missing=True)] if created else [])


def test_a_refused_database_does_not_stop_the_others(archive, mocks):
    mocks.restore_transactions.side_effect = [None, InvalidRequest("reason"), None]
    sources = [RestorePoint(name, archive, tid(4)) for name in ("1", "shop", "blog")]
    with pytest.raises(DatabasesRefused) as raised:
        cluster_restore.restore_databases(sources, mocks.catalog, MagicMock(), MagicMock())
    assert raised.value.reasons == {"shop": "reason"} and mocks.restore_transactions.call_count == 3


@pytest.mark.parametrize(
    ("description", "previous", "expected"),
    [(gc_marker.DESCRIPTION, 3, 3), (gc_marker.DESCRIPTION, 2, 9), (b"", 3, 9)],
)
def test_only_the_mark_of_the_same_restore_is_not_other_data(
    archive, monkeypatch, description, previous, expected
):
    headers = pb.Transactions(transactions=[{"tid": tid(9), "description": description}, {"tid": tid(previous)}])
    monkeypatch.setattr(
        restore, "read_latest_headers", lambda _, count: pb.Transactions(transactions=headers.transactions[:count])
    )
    assert restore.find_last_restored(archive, tid(3), Mock(read_point=lambda: tid(9))) == tid(expected)


@pytest.mark.parametrize(
    ("reason", "lost", "first_free", "outcome"),
    [
        (None, None, 4, ""),
        (None, 1, 3, "may reuse"),
        (pb.INVALID, None, 4, "INVALID"),
        (pb.READ_ONLY, None, 4, RequestRefused),
    ],
)
def test_a_restore_that_cannot_skip_the_later_oids_says_so(
    archive, monkeypatch, caplog, reason, lost, first_free, outcome
):
    monkeypatch.setattr(restore, "skip_oids", skip_oids := Mock(return_value=99))
    target = Mock()
    target.call_leader.side_effect = reason and RequestRefused(pb.Failure(reason=reason))
    if lost:
        archive.store.remove(archive.manifest.parts[lost].name)
    with collect_damage() as damage:
        error = attempt(restore.skip_issued_oids, archive, target)
    assert error is outcome or (outcome in caplog.text and bool(outcome) == bool(caplog.records))
    assert (skip_oids.call_args.args[0], bool(damage)) == (first_free, bool(lost))
    assert target.call_leader.called


@pytest.mark.parametrize(("has_manifest", "first_free"), [(True, 8), (False, 4)])
def test_the_oids_that_were_saved_during_the_restore_are_skipped_too(
    archive, tmp_path, monkeypatch, has_manifest, first_free
):
    add_segment(Archive(archive.store), [[Revision(tid(7), b"later")]])
    if not has_manifest:
        for path in tmp_path.glob("BACKUP-*"):
            path.unlink()
    monkeypatch.setattr(restore, "skip_oids", skip_oids := Mock(return_value=99))
    restore.skip_issued_oids(archive, Mock())
    assert skip_oids.call_args.args[0] == first_free


def test_a_deleted_root_has_no_mark(archive):
    add_segment(archive, [[Revision(Z64, None)]])
    assert not has_backup_mark(archive)


def test_unread_records_are_skipped_and_packs_keep_their_place():
    first, second = PackEvent(tid(1), False), PackEvent(tid(2), True)
    items = [first, TransactionHeader(tid(3)), Revision(Z64, b"a"), second, TransactionHeader(tid(4))]
    assert [each.tid[-1] for each in restore.group_transactions(iter(items))] == [1, 3, 2, 4]


@pytest.mark.parametrize("shortage", [0, 1])
def test_a_restore_warns_if_the_records_and_blobs_exceed_the_free_space(tmp_path, monkeypatch, capsys, shortage):
    archive = make_archive(tmp_path)
    part = write_items(archive, 0, 1, [1, Revision(Z64, b"root", blob=store_blob(archive, b"blob"))])
    update_manifest(archive, parts=[part])
    mocks = mock_names(monkeypatch, restore_targets, "shutil build_directory PrivateNode restore_database")
    mocks.shutil.disk_usage().free = part.raw + len(b"blob") - shortage
    restored = restore_targets.restore_to_directory([RestorePoint("1", archive, tid(1))], tmp_path / "a/b")
    assert restored == {"1": mocks.restore_database()} and ("warning" in capsys.readouterr().err) == bool(shortage)
    mocks.shutil.disk_usage.assert_called_with(tmp_path)
