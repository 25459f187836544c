"""Tests of the snapshots that a node refuses: invalid, too large for its disk, or not needed."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftstorage.node.snapshots.install import database_name, switch_database
from raftstorage.node.snapshots.receiver import Requirements
from raftstorage.node.snapshots.types import (
    SnapshotCorrupt,
    SnapshotRefused,
    SnapshotTooLarge,
    SnapshotUnavailable,
    is_file_name,
)
from raftstorage.proto import raft_pb2 as pb

from tests.simulation.model_disk import ModelDisk
from tests.unit.node.snapshots.sources import (
    CONTENTS,
    NODE,
    TOTAL,
    FetchObserver,
    Source,
    breaks_at,
    check_fetched,
    fetcher,
    manifest_of,
    run,
)


def files(*names: str, size: int = 3, crc32c: int = 1) -> dict[str, Any]:
    return {"files": [pb.SnapshotFile(name=name, size=size, crc32c=crc32c) for name in names]}


INVALID_FIELDS: dict[str, dict[str, Any]] = {
    "format": {"format": 2},
    "no format": {"format": 0},
    "id": {"snapshot_id": "../db"},
    "index 0": {"index": 0},
    "a negative term": {"term": 1 << 63},
    "no files": {"files": []},
    "the folder": files("."),
    "the folder above": files(".."),
    "a path": files("db/CURRENT"),
    "an absolute path": files("/etc/passwd"),
    "a Windows path": files("C:\\x"),
    "a hidden file": files(".hidden"),
    "a dot at the end": files("a."),
    "two dots": files("a..b"),
    "a line": files("a\nb"),
    "no name": files(""),
    "a NUL": files("a\0b"),
    "a long name": files("a" * 200),
    "a name twice": files("a", "b", "a"),
    "a size beyond all": files("a", size=1 << 63),
    "an empty file with a checksum": files("a", size=0, crc32c=1),
    "a large membership": {"membership": bytes((1 << 20) + 1)},
}


@pytest.mark.parametrize("what", INVALID_FIELDS)
def test_invalid_manifest_is_refused_before_anything_is_written(disk: ModelDisk, what: str) -> None:
    source = Source(manifest=manifest_of(CONTENTS, **INVALID_FIELDS[what]))
    seen = FetchObserver()
    with pytest.raises(SnapshotRefused):
        run(fetcher(disk, observer=seen).fetch(source))
    assert disk.steps == [] and disk.names(NODE) == ["db"]
    assert len(source.requests) == 1 and source.streams == 0
    assert seen.failed == ["fetch"]


@given(st.text(max_size=12) | st.from_regex(r"[A-Za-z0-9_.-]*", fullmatch=True))
def test_accepted_file_name_stays_within_its_directory(name: str) -> None:
    if is_file_name(name):
        assert (NODE / name).parent == NODE and (NODE / name).name == name
        assert not name.startswith(".") and "/" not in name and "\\" not in name and name.isascii()


def test_snapshot_larger_than_the_disk_is_refused_with_both_sizes(disk: ModelDisk) -> None:
    disk.free = TOTAL - 1
    with pytest.raises(SnapshotTooLarge, match=f"needs {TOTAL} bytes, but only {TOTAL - 1} are available"):
        run(fetcher(disk).fetch(Source()))
    assert disk.steps == []
    disk.free = TOTAL
    check_fetched(disk, run(fetcher(disk).fetch(Source())))


def test_staged_data_counts_as_available_space(disk: ModelDisk) -> None:
    with pytest.raises(SnapshotUnavailable):
        run(fetcher(disk).fetch(Source(always=breaks_at(12, final=True))))
    disk.free = TOTAL - 1050
    check_fetched(disk, run(fetcher(disk).fetch(Source())))


def test_already_installed_snapshot_is_refused(disk: ModelDisk) -> None:
    fetched = run(fetcher(disk).fetch(Source()))
    switch_database(NODE, fetched.path.name, fetched.index, fetched.term, disk)
    with pytest.raises(SnapshotRefused, match="already"):
        run(fetcher(disk).fetch(Source()))
    assert disk.directory_contents(fetched.path) == CONTENTS


def test_inactive_directory_with_the_same_name_is_replaced(disk: ModelDisk) -> None:
    disk.put(NODE / "db-9-2" / "CURRENT", b"left behind")
    check_fetched(disk, run(fetcher(disk).fetch(Source())))


def test_the_receiver_checks_the_requirements_that_an_older_sender_ignores(disk: ModelDisk) -> None:
    with pytest.raises(SnapshotRefused, match="before 10"):
        run(fetcher(disk).fetch(Source(), Requirements(min_index=10)))
    with pytest.raises(SnapshotCorrupt):
        run(fetcher(disk).fetch(Source(), Requirements(rejected_id="a" * 32)))
    wanted = Requirements(min_index=9, spare_name=database_name(8, 2))
    for name in (database_name(9, 2), wanted.spare_name):
        assert run(fetcher(disk).fetch(Source(), wanted)).path.name == name
        switch_database(NODE, database_name(9, 2), 9, 2, disk)
