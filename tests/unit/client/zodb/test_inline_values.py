"""An outdated `__dict__` must not affect its object. Only Python 3.14 and later need a workaround for that."""

import gc
from contextlib import closing

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database


@pytest.mark.parametrize("is_new", [True, False], ids=["new", "loaded"])
@pytest.mark.parametrize("api", ["open", "zodb"])
def test_collecting_an_old_dict_does_not_erase_attributes(cluster, api, is_new):
    db = open_database("memory:") if api == "open" else ZODB.DB(ClientStorage(cluster.addresses))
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
