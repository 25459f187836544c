"""Commits, undos and reverts leave BTrees in which lookups and iteration agree."""

import random

import pytest
from BTrees.check import check
from BTrees.OOBTree import OOBTree
from raftstorage.client import CannotBeStored, ConflictError, UndoError
from raftstorage.client import open as open_database
from raftstorage.client.collections.index_trees import Uniques


class SmallTree(OOBTree):
    max_leaf_size, max_internal_size = 4, 3


@pytest.fixture
def db(request, tmp_path):
    with open_database(getattr(request, "param", "memory:").format(tmp_path)) as db:
        yield db


@pytest.mark.parametrize("cls", [OOBTree, Uniques])
def test_the_only_leaf_of_a_new_interior_node_is_stored_once(db, cls):
    with db.transaction() as connection:
        tree = connection.root.tree = cls(dict.fromkeys(range(12_000)))
        for key in range(10, 11_990):
            del tree[key]
    db.run(lambda connection: connection.cache.minimize())
    db.run(lambda connection: connection.root.tree.insert(12_000, None))
    with db.transaction() as connection:
        connection.root.tree._check()
        assert list(connection.root.tree) == [*range(10), *range(11_990, 12_001)]


@pytest.mark.parametrize("cls", [SmallTree, Uniques])
@pytest.mark.parametrize("flush", ["never", "succeeds", "fails"])
def test_a_deep_tree_matches_a_set(db, monkeypatch, cls, flush):
    monkeypatch.setattr(cls, "max_leaf_size", 4)
    monkeypatch.setattr(cls, "max_internal_size", 3)
    choose, model = random.Random(1), set()
    db.run(lambda connection: setattr(connection.root, "tree", cls()))
    for _ in range(60):
        with db.transaction() as connection:
            connection.cache.minimize()
            tree = connection.root.tree
            tree._check()
            assert list(tree) == sorted(model)
            for key in choose.choices(range(60), k=150):
                tree.pop(key) if key in model else tree.insert(key, None)
                model ^= {key}
            if flush == "succeeds":
                connection.flush()
            elif flush == "fails":
                tree[key := choose.choice(sorted(model))] = lambda: None
                with pytest.raises(CannotBeStored):
                    connection.flush()
                tree[key] = None


def move_boundary(db, deleted):
    """Create leaves that start at 0, 30, 60 and so on, and delete keys. Return the tids of both steps."""
    db.run(lambda connection: setattr(connection.root, "tree", OOBTree(dict.fromkeys(range(0, 200, 2)))))
    created = db.storage.lastTransaction()
    db.run(lambda connection: [connection.root.tree.pop(key) for key in deleted])
    return created, db.storage.lastTransaction()


@pytest.mark.integration
@pytest.mark.parametrize("db", ["memory:", "embedded:{}/db"], indirect=True)
@pytest.mark.parametrize(("deleted", "added"), [([30], 31), (range(0, 30, 2), 1)])
def test_an_undo_is_refused_only_if_it_would_hide_a_key(db, deleted, added):
    _, tid = move_boundary(db, deleted)
    db.run(lambda connection: connection.root.tree.insert(added, None))
    later = db.storage.lastTransaction()
    db.run(lambda connection: connection.root.tree.insert(101, None))
    with pytest.raises(UndoError, match="no longer find"):
        db.undo(tid)
    db.undo(later, tid)
    db.run(lambda connection: check(connection.root.tree))


def test_a_revert_conflicts_with_a_key_that_it_would_hide(db):
    tid, _ = move_boundary(db, [30])
    with pytest.raises(ConflictError), db.at(tid) as past, db.transaction() as connection:
        connection.revert(past.root.tree)
        db.run(lambda other: other.root.tree.insert(31, None))
