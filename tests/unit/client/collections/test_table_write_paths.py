"""Every write path against every pair of changes. `write_path_rules` predicts the outcome of each cell."""

from itertools import product

import pytest
from raftstorage.client.collections import index_trees

from tests.unit.client.collections.thresholds import each_threshold, sample, set_thresholds
from tests.unit.client.collections.write_path_rules import predict_cell
from tests.unit.client.collections.write_paths import CHANGES, PATHS, run_cell


@each_threshold
@pytest.mark.parametrize(("path", "timing"), PATHS)
def test_each_cell_has_its_outcome(request, rng, monkeypatch, path, timing, threshold):
    set_thresholds(monkeypatch, threshold)
    for tree in (index_trees.Members, index_trees.Entries, index_trees.Uniques, index_trees.Words):
        monkeypatch.setattr(tree, "max_leaf_size", 4)  # so that leaves split
    cells = sample(request, rng, product(CHANGES, CHANGES), 5)
    expected = {cell: predict_cell(path, timing, *cell) for cell in cells}
    assert {cell: run_cell(path, timing, *cell) for cell in cells} == expected
