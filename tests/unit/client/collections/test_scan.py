"""Range scans that read BTrees in batches of leaves."""

from __future__ import annotations

import random
from typing import Any

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.collections.index_trees import (
    MAX_INTERNAL_NODE_CHILDREN,
    Entries,
    EntryLeaf,
    Members,
    Uniques,
)
from raftstorage.client.collections.scan import Range, estimate_count, find_member_ids, scan_range


class Small(Entries):
    """A BTree with tiny nodes, so that few keys create many levels."""

    max_leaf_size = 4
    max_internal_size = 4


@pytest.mark.parametrize("size", [0, 1, 3, 30, 1000])
def test_a_range_is_read_in_either_direction(size: int) -> None:
    chosen = random.Random(size)
    keys = sorted({(2, chosen.randrange(2 * size), chosen.randrange(5)) for _ in range(size)})
    tree = Small(keys)
    for key in chosen.sample(keys, len(keys) // 3):  # deletions leave the separator keys in place
        tree.remove(key)
        keys.remove(key)
    for _ in range(100):
        low, high = ((2, chosen.randrange(-1, 2 * size + 2)) for _ in range(2))
        expected = [key for key in keys if low <= key < high]
        assert [key for some in scan_range(tree, Range(low, high)) for key in some] == expected
        assert [key for some in scan_range(tree, Range(low, high), reverse=True) for key in some] == expected[::-1]


def test_scan_stays_correct_while_the_tree_changes() -> None:
    tree = Small((2, number, 0) for number in range(0, 1000, 10))
    found = []
    for some in scan_range(tree, Range((2,), (3,))):
        found += some
        last = some[-1][1]
        tree.update(
            (2, number, 0) for number in range(last - 20, min(last + 20, 990))
        )  # split leaves on both sides of the scan position
    assert found == sorted(set(found))
    assert {number for _, number, _ in found} >= set(range(0, 1000, 10))


def test_maps_are_read_with_their_values() -> None:
    tree = Uniques({(2, number): -number for number in range(500)})
    read_backwards = [
        pair for some in scan_range(tree, Range((2, 7), (2, 300)), reverse=True, pairs=True) for pair in some
    ]
    assert read_backwards == [((2, number), -number) for number in range(299, 6, -1)]
    members = Members(dict.fromkeys(range(1000)))
    assert [key for some in scan_range(members, Range(5, 2**63 - 1)) for key in some] == list(range(5, 1000))


def test_member_ids_are_looked_up() -> None:
    chosen = random.Random(1)
    tree = Small((2, value, number) for value in range(3) for number in range(value, 1000, 3))
    for expected in (chosen.sample(range(1200), 10), list(range(300, 500)), [7]):
        assert find_member_ids(tree, (2, 1), expected) == {
            number for number in expected if number % 3 == 1 and number < 1000
        }
    assert find_member_ids(Small([(2, 1, 5)]), (2, 1), [4, 5]) == {5}


@pytest.mark.parametrize("size", [10, 1000, 50_000])
def test_range_size_is_estimated_from_internal_nodes(size: int) -> None:
    tree = Entries((2, number, 0) for number in range(size))
    for low, high in ((0, size), (size // 3, size // 2), (size // 2, size // 2 + size // 50), (5, 6)):
        guess = estimate_count(tree, Range((2, low), (2, high)))
        # Ascending inserts leave the first and last internal nodes twice as full as the others, which are not
        # read.
        assert (high - low) / 2 - 60 <= guess <= (high - low) * 3 + 60
    assert estimate_count(tree, Range((2, 5), (2, 5))) == 0


@pytest.mark.integration
def test_many_leaves_are_loaded_in_one_round_trip(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with open_database(f"embedded:{tmp_path}/db") as db:
        with db.transaction() as connection:
            connection.root["tree"] = Entries((2, number, 0) for number in range(20_000))
        round_trips: list[int] = []
        with db.transaction() as connection:
            connection.cache.minimize()
            monkeypatch.setattr(connection, "prefetch", lambda leaves: round_trips.append(len(leaves)))
            assert sum(map(len, scan_range(connection.root["tree"], Range((2,), (3,))))) == 20_000
        assert sum(round_trips) > 300 and len(round_trips) < 30


@pytest.mark.parametrize("kind", [Entries, Uniques])
def test_a_search_in_a_large_index_makes_few_ghosts(kind: Any) -> None:
    keys = [(2, number, 0) for number in range(20_000)]
    with open_database("memory:") as db, db.transaction() as connection:
        tree = connection.root["tree"] = kind(keys if kind is Entries else dict.fromkeys(keys, 0))
        connection.transaction_manager.commit()
        connection.cache.minimize()
        assert (2, 10_000, 0) in tree
        assert len(connection.cache) < 2 * MAX_INTERNAL_NODE_CHILDREN


def test_index_stored_with_wider_nodes_can_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    with open_database("memory:") as db:
        with monkeypatch.context() as patched, db.transaction() as connection:
            patched.setattr(Entries, "max_internal_size", 250)
            connection.root["tree"] = Entries((2, number, 0) for number in range(40_000))
        with db.transaction() as connection:
            connection.cache.minimize()
            tree = connection.root["tree"]
            tree.update((2, number, 1) for number in range(0, 40_000, 2))
            tree._check()
            assert sum(map(len, scan_range(tree, Range((2,), (3,))))) == 60_000


@pytest.mark.parametrize("reverse", [False, True])
def test_no_leaf_outside_the_range_is_loaded(reverse: bool) -> None:
    with open_database("memory:") as db, db.transaction() as connection:
        tree = connection.root["tree"] = Entries((2, number, 0) for number in range(3000))
        connection.transaction_manager.commit()
        connection.cache.minimize()
        assert sum(map(len, scan_range(tree, Range((2, 1000), (2, 1400)), reverse=reverse))) == 400
        leaves = [each for _, each in connection.cache.lru_items() if type(each) is EntryLeaf]
        assert all(leaf.keys((2, 1000), (2, 1400)) for leaf in leaves)
