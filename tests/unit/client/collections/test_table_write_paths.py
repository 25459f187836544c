"""Every write path against every pair of changes. `write_paths.txt` has the expected outcome of each cell."""

import re
from itertools import product
from pathlib import Path

import pytest
from raftstorage.client.collections import index_trees

from tests.unit.client.collections.thresholds import each_threshold, sample, set_thresholds
from tests.unit.client.collections.write_paths import CHANGES, PATHS, run_cell


def read_expected(path, timing):
    text = Path(__file__).with_name("write_paths.txt").read_text()
    rows = re.search(rf"^\[{path}, {timing}\]\n(.*?)(\n\n|\Z)", text, re.DOTALL | re.MULTILINE)[1].splitlines()
    return {
        (row[:16].strip(), second): outcome
        for row in rows
        for second, outcome in zip(CHANGES, row[16:].split(), strict=True)
    }


@each_threshold
@pytest.mark.parametrize(("path", "timing"), PATHS)
def test_each_cell_has_its_outcome(request, rng, monkeypatch, path, timing, threshold):
    set_thresholds(monkeypatch, threshold)
    for tree in (index_trees.Members, index_trees.Entries, index_trees.Uniques, index_trees.Words):
        monkeypatch.setattr(tree, "max_leaf_size", 4)  # so that leaves split
    cells, expected = sample(request, rng, product(CHANGES, CHANGES), 5), read_expected(path, timing)
    assert {cell: run_cell(path, timing, *cell) for cell in cells} == {cell: expected[cell] for cell in cells}
