"""What a copy assumes about each kind of storage. Only ZODB's own storages are real here."""

from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from raftstorage.client import ClientStorage
from raftstorage.ops.transfer.kinds import Family, identify_storage
from ZODB.DemoStorage import DemoStorage
from ZODB.FileStorage import FileStorage
from ZODB.interfaces import IStorageCurrentRecordIteration
from ZODB.MappingStorage import MappingStorage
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
