"""`readCurrent` on a BTree of any size detects concurrent changes to the nodes that were read."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest
import transaction
from BTrees.Length import Length
from BTrees.OOBTree import OOBTree, OOTreeSet
from raftstorage.client import ConflictError, Connection, Database, ReadConflictError
from raftstorage.client import open as open_database
from raftstorage.client.objects.changes.read_set import ReadSet

pytestmark = pytest.mark.integration


@pytest.fixture(params=["embedded", "of ZODB's"])
def db(db_address: str, request: pytest.FixtureRequest) -> Iterator[Database]:
    with open_database(db_address if request.param == "embedded" else "memory:") as db:
        yield db


def key(number: int) -> str:
    return f"{number:05}"


@pytest.fixture(params=[0, 5, 100, 3000])
def size(db: Database, request: pytest.FixtureRequest) -> int:
    size: int = request.param
    with db.transaction() as connection:
        connection.root["banned"] = OOBTree({key(number): True for number in range(size)})
        connection.root["members"] = OOTreeSet(map(key, range(size)))
    return size


def both(db: Database, ours: Callable[[Connection], Any], theirs: Callable[[Any], Any]) -> None:
    """Run two transactions, committing `theirs` while the transaction of `ours` is open."""
    manager = transaction.TransactionManager()
    connection = db.connect(manager)
    try:
        ours(connection)
        with db.transaction() as other:
            theirs(other.root)
        manager.commit()
    finally:
        manager.abort()
        connection.close()


READS: dict[str, Callable[[Connection, Any], None]] = {
    "before": lambda connection, banned: (connection.readCurrent(banned), "eve" in banned),
    "after": lambda connection, banned: ("eve" in banned, connection.readCurrent(banned)),
    "walked": lambda connection, banned: (connection.readCurrent(banned), list(banned.values("eva"))),
}


@pytest.mark.parametrize("when", READS)
def test_concurrent_change_of_a_read_node_conflicts(db: Database, size: int, when: str) -> None:
    def register(connection: Connection) -> None:
        READS[when](connection, connection.root["banned"])
        connection.root["members"].add("eve")

    def ban(root: Any) -> None:
        root["banned"]["eve"] = True

    with pytest.raises(ReadConflictError):
        both(db, register, ban)


def test_node_that_was_read_and_changed_is_not_merged(db: Database, size: int) -> None:
    """Otherwise the two changes would be merged, and two buyers would get the last seat."""

    def take(name: str) -> Callable[[Connection], None]:
        def seat(connection: Connection) -> None:
            members = connection.root["members"]
            connection.readCurrent(members)
            assert len(members) == size
            members.add(name)

        return seat

    with pytest.raises(ConflictError):
        both(db, take("eve"), lambda root: root["members"].add("eva"))


def test_change_without_read_current_does_not_guard_other_nodes(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["members"] = OOTreeSet(map(key, range(3000)))
    both(
        db,
        lambda connection: connection.root["members"].update(["eve", key(0) + "a"]),
        lambda root: root["members"].add(key(1500) + "a"),
    )
    with db.transaction() as connection:
        assert len(connection.root["members"]) == 3003


def test_read_current_of_a_length_prevents_merging(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["seats"] = Length(3)

    def sell(connection: Connection) -> None:
        connection.readCurrent(connection.root["seats"])
        connection.root["sold"] = connection.root["seats"]()

    with pytest.raises(ReadConflictError):
        both(db, sell, lambda root: root["seats"].change(-3))


def test_an_exclusive_object_is_checked_unless_it_is_new() -> None:
    read_set, stored, new = ReadSet(), Length(), Length()
    stored._p_oid, stored._p_serial, new._p_oid = b"stored..", b"serial..", b"new....."
    for each in (stored, new):
        read_set.add_exclusive(each)
    assert (read_set.serials, read_set.exclusive) == ({b"stored..": b"serial.."}, {b"stored.."})
    read_set.clear()
    assert not any(vars(read_set).values())


def test_each_node_of_a_tree_is_visited_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each leaf also refers to the next leaf, so the cost would otherwise be quadratic."""
    visited = []
    monkeypatch.setattr(ReadSet, "_add_explicit", lambda self, node: visited.append(id(node)))
    ReadSet().add(OOTreeSet(range(300)))
    assert len(visited) == len(set(visited)) > 10


def test_an_unloaded_node_is_pending_until_it_is_loaded() -> None:
    read_set, tree = ReadSet(), OOTreeSet(range(100))
    nodes = [tree, *tree.__getstate__()[0][::2]]
    for number, node in enumerate(nodes):
        node._p_oid, node._p_serial = number.to_bytes(8), b"serial.."
    ghost, state = nodes[-1], nodes[-1].__getstate__()
    ghost._p_jar = Mock(setstate=lambda node: node.__setstate__(state))  # a mock connection
    ghost._p_deactivate()
    read_set.add(tree)
    assert read_set.pending_nodes == {ghost._p_oid} and len(nodes) > 2
    assert read_set.explicit == read_set.serials.keys() == {each._p_oid for each in nodes[:-1]}
    ghost._p_activate()
    ghost._p_serial = b"serial.."
    read_set.add(ghost)
    assert not read_set.pending_nodes and len(read_set.explicit) == len(nodes)
    read_set.pending_nodes.add(b"another.")
    read_set.clear()
    assert not any(vars(read_set).values())
