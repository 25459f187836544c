"""What a copy assumes about each kind of storage. Only ZODB's own storages are real here."""

from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from raftstorage.client import ClientStorage
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.cross_check import read_index
from raftstorage.ops.transfer.kinds import Family, identify_storage
from raftstorage.ops.transfer.opening import open_source, open_target
from ZODB.DemoStorage import DemoStorage
from ZODB.FileStorage import FileStorage
from ZODB.interfaces import IStorageCurrentRecordIteration, IStorageRestoreable
from ZODB.MappingStorage import MappingStorage
from ZODB.POSException import POSKeyError
from ZODB.utils import p64
from zope.interface import directlyProvides

from tests.unit.ops.transfer.histories import make_tid, write_history

FACTS = "is_tested", "has_own_reader", "has_index", "has_undo_log", "may_omit_records"
INDEX = "ZODB.interfaces", "IStorageCurrentRecordIteration"


def make_mock(module, *, declares_index=False, **attributes):
    methods = dict.fromkeys(["lastTransaction", "server_status", "supportsUndo"], lambda self: True)
    storage = type("MockStorage", (), {"__module__": module, **methods, **attributes})()
    directlyProvides(storage, *[IStorageCurrentRecordIteration] * declares_index)
    return storage


def make_zeo(*interfaces, **attributes):
    mocks = {name: Mock() for name in ("notify_connected", "_server", "record_iternext")}
    return make_mock("ZEO.ClientStorage", _info={"interfaces": interfaces}, **mocks, **attributes)


def wrap(storage, module="unknown"):
    return make_mock(module, server_status=None, lastTransaction=storage.lastTransaction)


@pytest.mark.parametrize(
    ("create", "family", "facts"),
    [
        (MappingStorage, "MEMORY", "is_tested has_own_reader"),
        (lambda: wrap(make_mock("ZODB.MappingStorage"), "zc.zlibstorage"), "MEMORY", "is_tested has_own_reader"),
        (lambda: wrap(make_mock("ZODB.MappingStorage")), "MEMORY", ""),
        (lambda: wrap(SimpleNamespace(lastTransaction=Mock(__self__=Mock(ClientStorage)))), "CLUSTER", ""),
        (lambda: make_mock("unknown", record_iternext=Mock()), "OTHER", ""),
        (lambda: make_mock("unknown", record_iternext=Mock(), declares_index=True), "OTHER", "has_index"),
        (lambda: make_mock("relstorage.storage", declares_index=True), "RELSTORAGE", "is_tested"),
        (lambda: make_zeo(INDEX), "ZEO", "is_tested has_index has_undo_log may_omit_records"),
        (lambda: make_zeo(INDEX, supportsUndo=bool), "ZEO", "is_tested has_index may_omit_records"),
        (make_zeo, "ZEO", "is_tested may_omit_records"),
        (lambda: make_zeo(INDEX, ("relstorage.interfaces", "IRelStorage")), "ZEO", "is_tested"),
        (lambda: make_mock("unknown", server_status=make_zeo(INDEX).server_status), "ZEO", "may_omit_records"),
    ],
)
def test_the_facts_of_a_storage(create, family, facts):
    kind = identify_storage(create())
    assert (kind.family.name, [name for name in FACTS if getattr(kind, name)]) == (family, facts.split())


def test_a_wrapper_is_not_the_plain_storage():
    assert identify_storage(storage := make_mock("ZODB.MappingStorage")).is_plain(Family.MEMORY)
    assert not identify_storage(wrap(storage)).is_plain(Family.MEMORY)


def test_a_demo_storage_loads_from_its_changes_and_then_from_its_base(tmp_path):
    histories = {"base": "1: 0 1", "changes": "2: 1"}
    layers = {name: FileStorage(str(write_history(tmp_path / name, each))) for name, each in histories.items()}
    with closing(DemoStorage(**layers)) as storage:
        storage.loadBefore = Mock(side_effect=AssertionError("zodb-pgjsonb's method omits objects"))
        assert [identify_storage(storage).load(p64(oid))[1] for oid in (0, 1)] == [make_tid(1), make_tid(2)]


def test_a_storage_needs_neither_load_nor_clear_caches():
    storage = make_mock("zodb_pgjsonb", loadBefore=Mock(return_value=(b"data", make_tid(1), None)))
    assert identify_storage(storage).load(p64(0)) == (b"data", make_tid(1))


def test_a_server_with_relstorage_is_asked_to_load_only_what_exists():
    history = Mock(side_effect=[[{"size": 4}], [{"size": 0}]])
    load = Mock(return_value=(b"data", make_tid(1)))
    kind = identify_storage(make_zeo(("relstorage.interfaces", "IRelStorage"), history=history, load=load))
    assert kind.load(p64(0)) == (b"data", make_tid(1))
    with pytest.raises(POSKeyError):
        kind.load(p64(1))


def test_relstorage_gives_its_wrapper_no_none_for_a_deleted_object():
    read_next = Mock(return_value=(p64(1), make_tid(1), None, None))
    storage = make_mock("relstorage.storage", declares_index=True, record_iternext=read_next)
    assert identify_storage(storage).inner.record_iternext()[2] == b""


def test_the_index_advances_past_deleted_objects_whichever_oid_their_errors_name():
    found = p64(2), make_tid(1), b"data"
    read_next = Mock(side_effect=[POSKeyError(p64(0)), POSKeyError(p64(0)), (*found, None)])
    assert list(read_index(Mock(storage=Mock(record_iternext=read_next)))) == [found]
    assert [each.args[0] for each in read_next.mock_calls] == [None, p64(1), p64(2)]


@pytest.mark.parametrize(("module", "warns"), [("relstorage", False), ("zodb_pgjsonb", True), ("unknown", True)])
def test_an_untested_target_gets_a_warning(module, warns, monkeypatch, capsys):
    storage = make_mock(module, close=Mock(), lastTransaction=lambda self: None)
    directlyProvides(storage, IStorageRestoreable)
    monkeypatch.setattr("raftstorage.ops.transfer.opening.open_storage", lambda *_: storage)
    with open_target("mock://") as target:
        assert target.last_tid() == p64(0)
    assert ("untested kind of storage" in capsys.readouterr().err) == warns


@pytest.mark.parametrize("supports_undo", [False, True])
def test_pgjsonb_keeps_history_if_it_supports_undo(supports_undo):
    storage = make_mock("zodb_pgjsonb", supportsUndo=lambda self: supports_undo)
    assert identify_storage(storage).keeps_history == supports_undo


def test_a_file_storage_is_a_tested_source(tmp_path, capsys):
    (blobs := tmp_path / "blobs").mkdir()
    with open_source(f"file://{write_history(tmp_path / 'Data.fs', '1: 0')}", blobs) as source:
        assert source.kind.has_own_reader and source.open_blob and not capsys.readouterr().err


def test_a_source_without_an_iterator_is_refused(monkeypatch):
    storage = make_mock("unknown", close=Mock())
    monkeypatch.setattr("raftstorage.ops.transfer.opening.open_storage", lambda *_: storage)
    with pytest.raises(CommandError, match="has no iterator"):
        open_source("mock://")
    assert storage.close.called


def test_a_wrapper_that_forwards_the_iterator_is_an_untested_source(tmp_path, monkeypatch, capsys):
    class MockBlobWrapper:
        """Like zodb-s3blobs, it forwards attributes, and declares none of the inner storage's interfaces."""

        def __getattr__(self, name):
            if name.startswith("__"):
                raise AttributeError(name)
            return getattr(inner, name)

    inner = FileStorage(str(write_history(tmp_path / "Data.fs", "1: 0")), read_only=True)
    monkeypatch.setattr("raftstorage.ops.transfer.opening.open_storage", lambda *_: MockBlobWrapper())
    with open_source("mock://") as source:
        assert [each.tid for each in source.kind.iterate(p64(0), None)] == [inner.lastTransaction()]
    assert "untested kind of storage" in capsys.readouterr().err
