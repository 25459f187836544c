"""Random changes with frequent declarations and rebuilds. The indexes must match the members after every step."""

from itertools import repeat

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.collections.index_trees import Entries, Uniques
from raftstorage.client.collections.indexing import repair

from tests.unit.client.collections.random_changes import Library


@pytest.mark.parametrize(
    "seed", [*range(8), *(pytest.param(n, marks=pytest.mark.thorough) for n in range(8, 200))]
)
def test_indexes_match_the_members_while_declarations_change(seed, monkeypatch):
    monkeypatch.setattr(repair, "_batch_sizes", lambda: repeat(4))
    for tree in (Entries, Uniques) if seed % 4 > 1 else ():  # deep trees from few members
        monkeypatch.setattr(tree, "max_leaf_size", 2)
        monkeypatch.setattr(tree, "max_internal_size", 3)
    with open_database("memory:") as db:
        library = Library(db, seed, declares=0.25, bulk=3)
        try:
            for _ in range(50):
                library.step()
                assert library.problems() == [], library.done
        finally:
            library.close()
