"""What `raftstorage revert` overwrites, and the targets that it refuses."""

from contextlib import closing, nullcontext
from unittest.mock import Mock

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import BackupStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.segment import Revision
from raftstorage.client.collections import Collection
from raftstorage.ops.backups import revert_source
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.epochs import Ancestry
from raftstorage.proto.tids import format_tid_time

from tests.support.ledger import run
from tests.unit.node.databases import write
from tests.unit.ops.backups.mocks import mock_names
from tests.unit.ops.backups.segments import add_segment, make_archive, tid

pytestmark = pytest.mark.integration


class Folder(PersistentMapping):
    is_closed = False

    def __setitem__(self, key, value):
        if self.is_closed:
            raise ValueError("the folder is closed")
        super().__setitem__(key, value)


@pytest.fixture
def db(db_address):
    with open_database(db_address, consistency="linearizable") as db:
        yield db


def test_a_time_selects_the_state_at_that_time(db, db_address):
    write(db, page=Folder(text="good"))
    at = format_tid_time(db.storage.lastTransaction())
    with db.transaction() as connection:
        connection.root["page"]["text"], connection.root["order"] = "bad", "paid"
    run("revert", "page", "--at", at, "--cluster", db_address)
    with db.transaction() as connection:
        assert (connection.root["page"]["text"], connection.root["order"]) == ("good", "paid")


def test_a_target_that_cannot_be_put_back_changes_nothing(db, db_address):
    write(db, deleted=Folder(page=Folder()), closed=Folder(page=Folder(text="good")), count=1)
    at = db.storage.lastTransaction().hex()
    with db.transaction() as connection:
        del connection.root()["deleted"]
        connection.root["closed"].pop("page")["text"] = "bad"
        connection.root["closed"].is_closed = True
    before = db.storage.lastTransaction()
    for path, status, message in [
        ("deleted.page", 1, "deleted no longer exists"),
        ("closed.page", 1, "the folder is closed"),
        ("count", 1, "not a persistent object"),
        ("0x7777777", 1, "is missing"),
        ("0xpage", 2, "invalid object id"),
    ]:
        assert message in run("revert", path, "--at", at, "--cluster", db_address, status=status)
    assert db.storage.cluster.read_point() == before


def test_a_path_through_a_missing_class_is_refused(db, db_address, monkeypatch):
    write(db, folder=Folder(page=PersistentMapping(text="good")))
    at = db.storage.lastTransaction().hex()
    db.run(lambda connection: connection.root["folder"]["page"].update(text="bad"))
    before = db.storage.lastTransaction()
    monkeypatch.delitem(globals(), "Folder")
    output = run("revert", "folder.page", "--at", at, "--cluster", db_address, status=1)
    assert "Folder cannot be imported" in output
    assert db.storage.cluster.read_point() == before


def test_a_backup_without_epochs_or_common_revisions_is_refused(db, db_address, tmp_path, monkeypatch):
    with open_database(other_address := f"embedded:{tmp_path}/other") as other:
        write(other, page=Folder(text="foreign"))
        at = other.storage.lastTransaction().hex()
        run("backup", backup := tmp_path / "backup", "--cluster", other_address)
    write(db, page=Folder(text="own"))
    before = db.storage.lastTransaction()
    # Mock a backup of an older release, which has no epochs that show where its transactions were committed.
    monkeypatch.setattr("raftstorage.ops.backups.revert_source.was_committed_separately", lambda *_: False)
    output = run("revert", "page", "--at", at, "--backup", backup, "--cluster", db_address, status=1)
    assert "backup of another database" in output
    assert db.storage.cluster.read_point() == before


@pytest.mark.parametrize("reuses_oid", [False, True])
def test_a_later_state_is_refused_if_its_oid_belongs_to_another_object(
    db, db_address, tmp_path, monkeypatch, reuses_oid
):
    write(db, page=Folder(text="old"))
    point = db.storage.lastTransaction().hex()
    with db.transaction() as connection:
        child = connection.root()["page"]["child"] = Folder(text="later")
    at = db.storage.lastTransaction().hex()
    run("backup", backup := tmp_path / "backup", "--cluster", db_address)
    run("restore", backup, "--at", point, "--dir", tmp_path / "restored")
    with open_database(address := f"embedded:{tmp_path}/restored", consistency="linearizable") as restored:
        with restored.transaction() as connection:
            if reuses_oid:  # mocks a restore by an older release, which did not skip the later oids
                monkeypatch.setattr(restored.storage, "new_oid", lambda: child._p_oid)
            connection.add(other := Folder(text="unrelated"))
            connection.root()["other"] = other
        assert (other._p_oid == child._p_oid) == reuses_oid
        output = run(
            "revert", "page", "--at", at, "--backup", backup, "--cluster", address, status=int(reuses_oid)
        )
        assert ("to another object" in output) == reuses_oid
        with restored.transaction() as connection:
            assert connection.root()["other"]["text"] == "unrelated"
            assert ("child" in connection.root()["page"]) != reuses_oid


def test_a_revert_that_would_break_a_foreign_key_is_refused(db, db_address):
    write(db, folders=Collection(Folder), pages=Collection(Folder, indexes=["folder"], protects=["folder"]))
    at = db.storage.lastTransaction().hex()
    with db.transaction() as connection:
        connection.root["pages"].add(Folder()).folder = connection.root["folders"].add(Folder())
    before = db.storage.lastTransaction()
    assert "refer to it through .folder" in run("revert", "folders", "--at", at, "--cluster", db_address, status=1)
    assert db.storage.cluster.read_point() == before


ROOT, PAGE, OTHER = map(tid, range(3))
COMMON = {OTHER: b"a"}
REUSED = [COMMON, {PAGE: b"b"}], [COMMON, {PAGE: b"c"}]
#: The transactions of the backup and of the database, whose tids count from 1, the circumstances, and the refusal.
DIVERGED_HISTORIES = {
    "older object": ([COMMON | {PAGE: b"a"}, {PAGE: b"b"}], [COMMON, {PAGE: b"c"}], {"packed": 2}, ""),
    "root": ([COMMON, {ROOT: b"b"}], [COMMON, {ROOT: b"c"}], {"packed": 2}, ""),
    "same first revision": ([COMMON, {PAGE: b"a"}, {OTHER: b"b"}], [COMMON, {PAGE: b"a"}], {}, ""),
    "reused, forced": (*REUSED, {"packed": 1, "force": True}, "another object"),
    "maybe reused": (*REUSED, {"packed": 2}, "another object"),
    "maybe reused, forced": (*REUSED, {"packed": 2, "force": True}, ""),
    "equal tids": ([{PAGE: b"a"}], [{PAGE: b"b"}], {}, "another database"),
    "equal tids, forced": ([{PAGE: b"a"}], [{PAGE: b"b"}], {"force": True}, ""),
    "joint commit": ([COMMON], [COMMON], {"is_separate": True}, "another database"),
}


@pytest.mark.parametrize("case", DIVERGED_HISTORIES)
def test_a_diverged_backup_needs_proof_of_identity_and_force_accepts_only_doubt(tmp_path, monkeypatch, case):
    """A second backup is the mock of the database."""
    saved, current, given, refusal = DIVERGED_HISTORIES[case]
    for name, history in ("saved", saved), ("current", current):
        revisions = [[Revision(*record) for record in each.items()] for each in history]
        add_segment(make_archive(tmp_path / name), revisions)
    mocks = mock_names(monkeypatch, revert_source, "read_position compare_restore_point was_committed_separately")
    mocks.compare_restore_point.return_value = Ancestry.DIVERGED
    mocks.was_committed_separately.return_value = "is_separate" in given
    monkeypatch.setattr(revert_source, "MAX_COMPARED_RECORDS", 1)
    with (
        closing(BackupStorage(f"{tmp_path}/current")) as storage,
        pytest.raises(CommandError, match=refusal) if refusal else nullcontext(),
    ):
        storage.cluster = Mock(**{"limits.packed": tid(given.get("packed", 0))})
        source = revert_source.RevertSource(
            f"{tmp_path}/saved", tid(len(saved)).hex(), storage, force="force" in given
        )
        with closing(source.backup):
            source.check_identity([ROOT, PAGE])
