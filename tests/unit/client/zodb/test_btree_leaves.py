"""No commit hides a BTree's keys: lookups and iteration agree with a Python set."""

import random
from contextlib import closing

import pytest
import transaction
import ZODB
from BTrees.OOBTree import OOBTree, OOBTreePy, OOTreeSet
from raftstorage.client import open as open_database
from raftstorage.client.memory.storage import MemoryStorage
from raftstorage.client.zodb.wrappers.table import protect_zodb_connections

KEYS = range(24)


class SmallTree(OOBTree):
    max_leaf_size = max_internal_size = 2


class SmallPythonTree(OOBTreePy):
    max_leaf_size = max_internal_size = 2


class SmallSet(OOTreeSet):
    max_leaf_size = max_internal_size = 2


def change(tree, model, rng):
    key = rng.choice(KEYS)
    is_set = isinstance(tree, SmallSet)
    if key in model:
        tree.remove(key) if is_set else tree.pop(key)
    else:
        tree.add(key) if is_set else tree.setdefault(key, 0)
    model ^= {key}


@pytest.mark.parametrize("opener", [ZODB.DB, open_database])
@pytest.mark.parametrize("cls", [SmallTree, SmallPythonTree, SmallSet])
@pytest.mark.parametrize("savepoint_share", [0, 0.15])
def test_random_commits_hide_no_key(opener, cls, savepoint_share):
    protect_zodb_connections()
    rng, manager = random.Random(1), transaction.TransactionManager()
    with (
        closing(opener(MemoryStorage())) as db,
        closing((db.open if opener is ZODB.DB else db.connect)(manager)) as connection,
    ):
        empty_cache = connection.cacheMinimize if opener is ZODB.DB else connection.cache.minimize
        for _ in range(120):
            if "tree" not in connection.root() or rng.random() < 0.1:
                connection.root()["tree"], model = cls(), set()
            savepoint = None
            for _ in range(rng.randrange(5, 30)):
                change(connection.root()["tree"], model, rng)
                if rng.random() < savepoint_share:
                    savepoint, saved = manager.savepoint(), model.copy()
                    empty_cache()
            if savepoint is not None and rng.random() < 0.3:
                savepoint.rollback()
                model = saved
            manager.commit()
            empty_cache()
            tree = connection.root()["tree"]
            tree._check()
            assert list(tree) == [key for key in KEYS if key in tree] == sorted(model)
