"""Tests of `--current`, and of import and export with other kinds of storage."""

from __future__ import annotations

from base64 import encodebytes
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import transaction
import ZODB
import ZODB.config
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientDisconnected, ClientStorage
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.barrier import ReadBarrier
from raftstorage.client.cluster.calls.filling import read_fill_state
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.endpoints import Endpoint
from raftstorage.ops.transfer.kinds import identify_storage
from ZODB.FileStorage import FileStorage
from ZODB.POSException import UndoError
from ZODB.utils import load_current, p64

from tests.unit.ops.transfer.files import append_changes, content, content_of, make_datafs, run_export, run_import
from tests.unit.ops.transfer.histories import copy_between, pickle_references, write_history

pytestmark = pytest.mark.integration

# ---- Current revisions only ------------------------------------------------------------------------------------


def current(storage: Any) -> dict[bytes, tuple[bytes, bytes]]:
    """Return each object's current data and serial."""
    oids = {record.oid for each in storage.iterator() for record in each if record.data is not None}
    found = {}
    for oid in oids:
        try:
            found[oid] = load_current(storage, oid)
        except KeyError:
            continue
    storage.close()
    return found


def test_current_revisions_keep_their_tids(tmp_path: Path, db_address: str, stored: Callable[[], Any]) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    original = content_of(path)
    outcome = run_import(path, db_address, current_only=True)
    assert outcome.problems == []
    records = [record for each in stored() for record in each[5]]
    assert len({record[0] for record in records}) == len(records) < sum(len(each[5]) for each in original)
    assert all(record[3] is None for record in records)
    assert current(ClientStorage(db_address)) == current(FileStorage(str(path), read_only=True))
    # A second run copies the changes and deletions since the first run.
    append_changes(path, 100, 3)
    db = ZODB.DB(FileStorage(str(path)))
    with db.transaction() as connection:
        connection.root()["short-lived"] = PersistentMapping()
    tid = db.lastTransaction()
    db.close()
    assert run_import(path, db_address, current_only=True).copied.transactions == 2
    db = ZODB.DB(FileStorage(str(path)))
    db.undo(db.undoInfo(0, 1)[0]["id"])
    transaction.commit()
    db.close()
    outcome = run_import(path, db_address, current_only=True, verify=True)
    assert outcome.resumed_after == tid
    assert outcome.copied.transactions == 1
    assert current(ClientStorage(db_address)) == current(FileStorage(str(path), read_only=True))
    # The copy can be updated like a packed copy, and the transactions added then can be undone.
    append_changes(path, 200, 3)
    assert run_import(path, db_address, verify=True).copied.transactions == 3
    db = ZODB.DB(ClientStorage(db_address))
    assert [each["user_name"] for each in db.undoLog(0, 10)] == [f"user {n} größer" for n in (202, 201, 200)]
    db.close()


def test_transactions_copied_without_history_cannot_be_undone(tmp_path: Path, db_address: str) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    original = content_of(path)
    run_import(path, db_address, current_only=True, verify=True)
    for n in (100, 101):  # later runs also skip a revision: the first of two changes
        append_changes(path, n, 2)
        run_import(path, db_address, current_only=True, verify=True)
    run_export(tmp_path / "whole.fs", db_address, verify=True)
    run_export(tmp_path / "again.fs", db_address, verify=True, current_only=True)
    storages = (
        ClientStorage(db_address), FileStorage(str(tmp_path / "whole.fs")), FileStorage(str(tmp_path / "again.fs"))
    )  # fmt: skip
    for storage in storages:
        tids = [each.tid for each in storage.iterator()]
        assert {each.status for each in storage.iterator()} == {"p"}
        assert tids[-1] > original[-1][0]
        db = ZODB.DB(storage)
        assert db.undoLog(0, 100) == []
        for tid in (tids[0], tids[-1]):
            db.undo(encodebytes(tid).rstrip())
            with pytest.raises(UndoError, match="non-undoable"):
                transaction.commit()
            transaction.abort()
        with db.transaction() as connection:
            assert connection.root()["m"][102] == "x" * 102
            assert storage.history(connection.root()["m"]._p_oid, 10)[0]["tid"] == tids[-1]
            connection.root()["new"] = 1
        db.undo(db.undoLog(0, 100)[0]["id"])  # later transactions can be undone
        transaction.commit()
        with db.transaction() as connection:
            assert set(connection.root()) == {"m", "other"}
        db.close()


def test_export_of_current_revisions(tmp_path: Path, db_address: str) -> None:
    path, out = make_datafs(tmp_path / "Data.fs"), tmp_path / "out.fs"
    run_import(path, db_address)
    outcome = run_export(out, db_address, current_only=True)
    assert outcome.compared.transactions == outcome.copied.transactions == len(content_of(out))
    assert current(FileStorage(str(out))) == current(FileStorage(str(path), read_only=True))


# ---- Other storages --------------------------------------------------------------------------------------------


def test_a_configuration_file_and_a_uri_name_any_storage(
    tmp_path: Path, db_address: str, stored: Callable[[], Any], config: Callable[[str], str]
) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    original = content_of(path)
    section = f"<filestorage>\n path {path}\n read-only yes\n</filestorage>"
    run_import(config(section), db_address)
    assert stored() == original
    assert run_import(config(f"<zodb>\n{section}\n</zodb>"), db_address, verify=True).compared.transactions == len(
        original
    )
    assert run_import(f"file://{path}?read_only=1", db_address, verify=True).compared.transactions == len(original)
    run_export(f"file://{tmp_path}/out.fs", db_address)
    assert content_of(tmp_path / "out.fs") == original
    with pytest.raises(CommandError, match="exactly one database or storage, but defines 2"):
        run_import(config(f"<zodb>\n{section}\n</zodb>\n{section}"), db_address)
    with pytest.raises(CommandError, match="does not support restore"):
        run_export("memory://there", db_address)


def test_a_demo_storage_is_imported_as_one_history(
    tmp_path: Path, db_address: str, config: Callable[[str], str]
) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    changes = tmp_path / "changes.fs"
    text = (
        f"<demostorage>\n<filestorage base>\n path {path}\n</filestorage>\n"
        f"<filestorage changes>\n path {changes}\n</filestorage>\n</demostorage>"
    )
    db = ZODB.config.databaseFromString(f"<zodb>\n{text}\n</zodb>")
    with db.transaction() as connection:
        connection.root()["over it"] = PersistentMapping(x=1)
    db.close()
    append_changes(path, 100, 1)  # newer than the transaction in the changes storage
    outcome = run_import(config(text), db_address, verify=True)
    assert outcome.copied.transactions == len(content_of(path)) + 1
    db = ZODB.DB(ClientStorage(db_address))
    with db.transaction() as connection:
        assert connection.root()["over it"]["x"] == 1
        assert connection.root()["m"][100] == "x" * 100
    db.close()


@pytest.mark.parametrize("history", [True, False], ids=["history", "history-free"])
def test_export_to_and_import_from_relstorage(
    tmp_path: Path, db_address: str, stored: Callable[[], Any], relstorage: Callable[..., str], history: bool
) -> None:
    path = make_datafs(tmp_path / "Data.fs")
    run_import(path, db_address, current_only=not history)
    target_config = relstorage("there", keep_history=history)
    outcome = run_export(target_config, db_address, verify=True)
    first = stored()
    assert outcome.compared.transactions == outcome.copied.transactions == len(first)
    append_changes(path, 100, 2)
    run_import(path, db_address, current_only=not history)
    if history:
        assert run_export(target_config, db_address).copied.transactions == 2
    back = f"embedded:{tmp_path}/back"
    outcome = run_import(target_config, back, verify=True)
    storage = ClientStorage(back)
    copied = content(storage.iterator())
    storage.close()
    if history:
        assert [each[:5] for each in copied] == [each[:5] for each in content_of(path)]
        for ours, theirs in zip(copied, content_of(path), strict=True):
            assert sorted(r[:3] for r in ours[5]) == sorted(r[:3] for r in theirs[5])
    else:
        assert {record[:2] for each in copied for record in each[5]} == {
            record[:2] for each in first for record in each[5]
        }


@pytest.mark.parametrize(
    ("data", "has_file", "is_blob"),
    [(b"secret", True, True), (b"secret", False, False), (None, True, False), (pickle_references(), True, False)],
    ids=["encrypted blob", "encrypted object", "undone creation", "plain object"],
)
def test_a_file_makes_only_an_unreadable_record_a_blob(tmp_path, data, has_file, is_blob):
    mock_record = SimpleNamespace(oid=p64(1), tid=p64(2), data=data)
    with Endpoint(
        "source", identify_storage(FileStorage(f"{tmp_path}/Data.fs", blob_dir=f"{tmp_path}/blobs"))
    ) as source:
        if has_file:
            source.storage.fshelper.getPathForOID(mock_record.oid, create=True)
            Path(source.storage.fshelper.getBlobFilename(mock_record.oid, mock_record.tid)).touch()
        with source.blob_of(mock_record) or nullcontext() as blob:
            assert source.has_blob(mock_record) == (blob is not None) == is_blob


def test_a_cluster_is_read_without_a_majority_only_on_request(tmp_path, nodes, monkeypatch):
    def mock_lost_majority(cluster, timeout=None, needs_primary=False):
        raise ClientDisconnected("no leader")

    run_import(path := write_history(tmp_path / "Data.fs", "1: 0"), nodes.addresses)
    monkeypatch.setattr(Cluster, "read_point", mock_lost_majority)
    monkeypatch.setattr(ReadBarrier, "read_point_direct", mock_lost_majority)
    with pytest.raises(ClientDisconnected):
        run_import(path, nodes.addresses)
    with pytest.raises(CommandError, match="use --without-majority"):
        run_export(tmp_path / "out.fs", nodes.addresses)
    run_export(tmp_path / "out.fs", nodes.addresses, without_majority=True)
    assert content_of(tmp_path / "out.fs") == content_of(path)


def test_one_replica_does_not_decide_that_a_source_is_complete(tmp_path, db_address, monkeypatch):
    def mock_stale_replica(cluster, *, local):
        return SimpleNamespace(is_complete=local, position=read_fill_state(cluster).position)

    run_import(write_history(tmp_path / "Data.fs", "1: 0"), db_address)
    monkeypatch.setattr("raftstorage.client.cluster.calls.filling.read_fill_state", mock_stale_replica)
    with pytest.raises(Exception, match="has not finished"):
        run_export(tmp_path / "out.fs", db_address)


@pytest.mark.parametrize("kind", ["filestorage", "relstorage"])
def test_a_read_only_target_can_be_verified_but_not_updated(kind, tmp_path, config, relstorage):
    section = f"<filestorage>\npath {tmp_path}/old.fs\n</filestorage>"
    target = Path(relstorage("old") if kind == "relstorage" else config(section))
    copy_between(source := write_history(tmp_path / "Data.fs", "1: 0"), target)
    target.write_text(target.read_text().replace(f"<{kind}>", f"<{kind}>\nread-only true"))
    assert copy_between(source, target, verify=True).compared.records == 1
    with pytest.raises(CommandError, match=r"is read-only\. Remove `read-only true`"):
        copy_between(write_history(source, "2: 0"), target)
