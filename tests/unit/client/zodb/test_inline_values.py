"""An outdated `__dict__` must not affect its object. Only Python 3.14 and later need a workaround for that."""

import gc
import importlib
from contextlib import closing

import pytest
import ZODB
from persistent import Persistent
from persistent.mapping import PersistentMapping
from raftstorage.client import BackupStorage, ClientStorage, MemoryStorage
from raftstorage.client import open as open_database
from raftstorage.client.zodb.wrappers.inline_values import detach_inline_values


@pytest.mark.parametrize("is_new", [True, False], ids=["new", "loaded"])
@pytest.mark.parametrize("api", ["open", "zodb"])
def test_collecting_an_old_dict_does_not_erase_attributes(mock_cluster, api, is_new):
    db = open_database("memory:") if api == "open" else ZODB.DB(ClientStorage(mock_cluster.addresses))
    with closing(db), db.transaction() as connection:
        connection.root()["mapping"] = mapping = PersistentMapping(a=1)
        connection.transaction_manager.savepoint()
        if not is_new:
            del mapping
            connection.cache.minimize() if api == "open" else connection.cacheMinimize()
            mapping = connection.root()["mapping"]
            mapping._p_activate()
        cycle = [vars(mapping)]
        cycle.append(cycle)
        mapping._p_invalidate()
        mapping._p_activate()
        del cycle
        gc.collect()
        assert mapping == {"a": 1}
        assert list(vars(mapping)) == ["data"]


@pytest.mark.parametrize("hook", ["__getattr__", "__getattribute__"])
@pytest.mark.parametrize("slots", [("target",), ("target", "__dict__")], ids=["slots", "dict"])
def test_detaching_runs_no_code_of_the_application(hook, slots):
    calls = []
    proxy = type("Proxy", (Persistent,), {"__slots__": slots, hook: lambda _, name: calls.append(name)})
    detach_inline_values(proxy())
    assert not calls


@pytest.mark.parametrize("storage", [ClientStorage, MemoryStorage, BackupStorage])
def test_every_storage_protects_zodb(monkeypatch, storage):
    def mock_protect():
        raise InterruptedError

    monkeypatch.setattr(
        importlib.import_module(storage.__init__.__module__), "protect_zodb_connections", mock_protect
    )
    with pytest.raises(InterruptedError):
        storage("unused")
