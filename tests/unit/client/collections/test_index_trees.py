"""The compact storage format of text index leaves."""

from __future__ import annotations

import pickle

import pytest
from raftstorage.client.collections.index_trees import WordLeaf
from raftstorage.client.objects.records.index_state import pack_text_leaf, unpack_text_leaf
from raftstorage.ops.browser.btrees import own_items

ENTRIES = {("at", 7): 1, ("at", 2**40): 255, ("本", 7): 80}
NAME = f"{WordLeaf.__module__}.{WordLeaf.__name__}"


@pytest.mark.parametrize("entries", [{}, ENTRIES])
def test_leaf_survives_a_round_trip(entries: dict[tuple[str, int], int]) -> None:
    leaf = WordLeaf(entries)
    loaded = WordLeaf()
    loaded.__setstate__(pickle.loads(pickle.dumps(leaf.__getstate__())))
    assert dict(loaded) == entries
    following = (*leaf.__getstate__(), "the next leaf")
    assert pack_text_leaf(unpack_text_leaf(following)) == following


def test_two_writers_of_a_leaf_are_merged() -> None:
    old, theirs, ours = (WordLeaf(ENTRIES | more).__getstate__() for more in ({}, {("tea", 8): 3}, {("a", 9): 4}))
    merged = WordLeaf()
    merged.__setstate__(merged._p_resolveConflict(old, theirs, ours))
    assert dict(merged) == ENTRIES | {("tea", 8): 3, ("a", 9): 4}


def test_the_browser_shows_its_words() -> None:
    state = WordLeaf(ENTRIES).__getstate__()
    assert list(own_items(NAME, state)) == list(ENTRIES.items())
    damaged = (("at", (1,), "no members", 5),)
    assert list(own_items(NAME, damaged)) == [("at", (1,)), ("no members", 5)]
