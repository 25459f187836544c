"""Tests of the staging directory on a real file system."""

import google_crc32c
import pytest
from raftstorage.node.snapshots.files import SystemSnapshotFiles
from raftstorage.node.snapshots.rate_limit import RateLimiter
from raftstorage.node.snapshots.staging import StagingArea
from raftstorage.node.snapshots.types import FORMAT, SnapshotError
from raftstorage.proto import raft_pb2 as pb

from tests.support.inline_worker import InlineWorker
from tests.unit.node.snapshots.sources import run

NAME, DATA = "000001.sst", b"0123456789"


def open_area(directory):
    return StagingArea(directory / "staging", SystemSnapshotFiles(), InlineWorker(), RateLimiter(1e9, 1e9), 1)


def receive(area, end):
    data = DATA[area.done_bytes : end]
    run(
        area.write(pb.SnapshotData(file=NAME, offset=area.done_bytes, data=data, crc32c=google_crc32c.value(data)))
    )
    run(area.close())


@pytest.fixture
def area(tmp_path):
    """A staging area that has received four bytes."""
    area = open_area(tmp_path)
    file = pb.SnapshotFile(name=NAME, size=len(DATA), crc32c=google_crc32c.value(DATA))
    run(area.begin(pb.SnapshotManifest(snapshot_id="a" * 32, index=1, term=1, format=FORMAT, files=[file])))
    receive(area, 4)
    return area


@pytest.mark.parametrize("has_positions", [True, False])
def test_restart_truncates_a_file_to_its_verified_bytes(area, tmp_path, has_positions):
    path = tmp_path / "staging" / "files" / NAME
    path.write_bytes(DATA[:4] + b"a torn write")
    if not has_positions:
        (tmp_path / "staging" / "positions").unlink()
    restarted = open_area(tmp_path)
    run(restarted.load())
    assert path.read_bytes() == (DATA[:4] if has_positions else b"")
    receive(restarted, len(DATA))
    run(restarted.finish(tmp_path / "db-1-1"))
    assert (tmp_path / "db-1-1" / NAME).read_bytes() == DATA


def test_incomplete_snapshot_does_not_replace_the_target(area, tmp_path):
    (target := tmp_path / "db-1-1").mkdir()
    (target / NAME).write_bytes(b"old")
    with pytest.raises(SnapshotError, match="incomplete"):
        run(area.finish(target))
    receive(area, len(DATA))
    (tmp_path / "staging" / "files" / NAME).unlink()
    with pytest.raises(OSError, match="missing or unexpected"):
        run(area.finish(target))
    assert (target / NAME).read_bytes() == b"old"


@pytest.mark.parametrize("is_finished", [True, False])
def test_foreign_files_in_the_staging_directory_stay(area, tmp_path, is_finished):
    (foreign := tmp_path / "staging" / "upload.pdf").touch()
    receive(area, len(DATA))
    run(area.finish(tmp_path / "db-1-1") if is_finished else area.discard())
    assert list(foreign.parent.iterdir()) == [foreign]
