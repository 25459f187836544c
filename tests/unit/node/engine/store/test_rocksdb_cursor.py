"""Lookups in oid order find the right revision, with bounded work however many revisions precede it."""

from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import pytest
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.store.rocksdb_cursor import MAX_ITERATOR_STEPS

from tests.support.engine_commands import p64
from tests.support.memory_store import MemoryStore

#: The number of revisions of each object.
REVISIONS = (1, 1, 100, 1, 0, MAX_ITERATOR_STEPS - 1, MAX_ITERATOR_STEPS, MAX_ITERATOR_STEPS + 1, 100, 100, 2)


@pytest.mark.parametrize("stride", [1, 2, 3])
def test_a_lookup_does_not_step_through_a_long_history(tmp_path, stride):
    keys = [p64(oid) + p64(tid) for oid, count in enumerate(REVISIONS) for tid in range(1, count + 1)]
    model, spy = MemoryStore(), mock.Mock()
    with closing(RocksStore(tmp_path)) as store:
        for each in (store, model):
            each.write([("records", key, key) for key in keys])
        database = store._db

        def open_iterator(options):
            iterator = database.iter(options)
            methods = {name: getattr(iterator, name) for name in dir(iterator) if not name.startswith("_")}
            return SimpleNamespace(**methods | {"next": lambda: (spy.step(), iterator.next())})

        with mock.patch.object(store, "_db", SimpleNamespace(iter=open_iterator)):
            for tid in (0, 1, 50, 200):
                bounds = [p64(oid) + p64(tid) for oid in range(0, len(REVISIONS) + 1, stride)]
                for key in bounds:
                    spy.reset_mock()
                    assert store.find_neighbors("records", key) == model.find_neighbors("records", key)
                    assert spy.step.call_count <= 2 * MAX_ITERATOR_STEPS + 1
                spy.reset_mock()
                assert store.floor_items("records", bounds) == model.floor_items("records", bounds)
                assert spy.step.call_count <= len(bounds) * (MAX_ITERATOR_STEPS + 1)
