"""Sets every flush and batch threshold to one value, and samples the cells of a table."""

import sys

import pytest
from raftstorage.client.collections import collection, unloading
from raftstorage.client.collections.indexing import repair
from raftstorage.client.collections.query import deletion
from raftstorage.client.objects.changes import change_watcher, implicit_flush
from raftstorage.client.objects.indexes import update as index_update

THRESHOLDS = (
    (index_update, "MAX_UNFLUSHED_CHANGES"),
    (implicit_flush, "MAX_KEPT_OBJECTS"),
    (change_watcher, "MAX_UNWATCHED_OBJECTS"),
    (collection, "REINDEX_BATCH_MEMBERS"),
    (deletion, "FLUSH_INTERVAL_MEMBERS"),
    (repair, "BATCH_SIZE"),
    (unloading, "UNLOAD_INTERVAL_MEMBERS"),
)
UNLIMITED = sys.maxsize // 8

each_threshold = pytest.mark.parametrize("threshold", [1, UNLIMITED], ids=["at 1", "unlimited"])


def set_thresholds(monkeypatch, value):
    for module, name in THRESHOLDS:
        monkeypatch.setattr(module, name, value)


def sample(request, rng, cells, count):
    """Return `count` of the cells, or all of them with `--thorough`."""
    cells = list(cells)
    return cells if request.config.option.thorough else rng.sample(cells, min(count, len(cells)))
