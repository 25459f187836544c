"""Startup resets the log only for a complete snapshot that the log does not cover."""

from contextlib import closing

import pytest
from raftstorage.node.datadir.startup import reconcile_log
from raftstorage.node.engine.types import EngineError
from raftstorage.node.snapshots.install import InstalledDatabase

from tests.support.engines import MemoryEngine
from tests.unit.node.engine.commands import feed
from tests.unit.node.wal.log_directory import cut, entries, filled, reopened


def reconcile(directory, applied, installed):
    """Reconcile a log that has the entries 5 to 8 with a database."""
    engine = MemoryEngine()
    feed(engine, *[b""] * applied)
    with closing(filled(directory, 8)) as wal:
        cut(wal, 4)
        reconcile_log(wal, engine.databases, installed)


@pytest.mark.parametrize(
    ("applied", "installed", "message"),
    [
        (6, InstalledDatabase("db-20-1", 20, 1), "is incomplete"),
        (9, InstalledDatabase(), "lost its tail"),
        (3, InstalledDatabase(), "has lost data"),
    ],
)
def test_mismatch_is_refused_and_the_log_is_kept(tmp_path, applied, installed, message):
    with pytest.raises(EngineError, match=message):
        reconcile(tmp_path, applied, installed)
    assert tuple(reopened(tmp_path).entries) == entries(5, 8)


def test_log_that_was_compacted_past_the_snapshot_is_not_reset(tmp_path):
    reconcile(tmp_path, 6, InstalledDatabase("db-2-1", 2, 1))
    assert tuple(reopened(tmp_path).entries) == entries(5, 8)
