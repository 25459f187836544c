"""A full client disk during a blob download gives a clear error and leaves no partial blob.

The download succeeds once there is space. These tests need root to mount a small file system.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import ZODB
from raftstorage.client.storage.errors import BlobDirectoryFull
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage

from tests.campaigns.nemesis.disk import SmallDisk
from tests.support import sample_database as databases
from tests.support.command_helpers import raftstorage
from tests.support.network import NetworkError

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

SIZE = 1_500_000
DISK = 5 * SIZE // 2


@pytest.fixture
def small(disk_directory: Path) -> Iterator[SmallDisk]:
    """A disk with space for two of the three blobs."""
    disk = SmallDisk(disk_directory / "small", DISK)
    try:
        disk.mount()
    except NetworkError as error:
        pytest.skip(f"cannot mount a file system: {error}")
    yield disk
    disk.unmount()


@pytest.fixture
def source(single_node: LocalCluster, disk_directory: Path, rng: random.Random) -> tuple[Path, Path]:
    """A Data.fs and its blob directory, which have also been imported into the cluster."""
    path, blobs = disk_directory / "Data.fs", disk_directory / "blobs"
    db = ZODB.DB(FileStorage(str(path), blob_dir=str(blobs)))
    for n in range(3):
        with db.transaction() as connection:
            connection.root()[f"blob {n}"] = Blob(rng.randbytes(SIZE))
    db.close()
    assert (
        raftstorage("import", str(path), "--blob-dir", str(blobs), "--cluster", single_node.addresses).returncode
        == 0
    )
    return path, blobs


def whole_files(directory: Path, blobs: Path) -> int:
    """Return the number of blobs in `directory`. Check that all are complete, and that no other large file
    exists.
    """
    originals = {each.read_bytes() for each in blobs.rglob("*.blob")}
    blob_files = [each for each in directory.rglob("*.blob") if each.is_file()]
    assert all(each.read_bytes() in originals for each in blob_files)
    others = [each for each in directory.rglob("*") if each.is_file() and each not in blob_files]
    assert sum(each.stat().st_size for each in others if each.name != "filler") < SIZE // 10, others
    return len(blob_files)


def test_export_resumes_once_there_is_space(
    single_node: LocalCluster, source: tuple[Path, Path], small: SmallDisk
) -> None:
    out, out_blobs = small.path / "out.fs", small.path / "blobs"
    arguments = ["export", str(out), "--blob-dir", str(out_blobs), "--cluster", single_node.addresses]
    result = raftstorage(*arguments)
    assert result.returncode == 1
    assert (
        f"no disk space for {out}.part: No space left on device. Earlier transactions were copied" in result.stderr
    )
    assert result.stderr.count("raftstorage: ") == 1
    assert not out.exists()
    assert whole_files(small.path, source[1]) == 2
    again = raftstorage(*arguments)  # a retry changes nothing
    assert again.returncode == 1
    assert whole_files(small.path, source[1]) == 2
    small.make_room()
    result = raftstorage(*arguments, "--verify")
    assert result.returncode == 0
    assert "exported: 1 transaction, " in result.stdout
    assert databases.of_file(out, out_blobs) == databases.of_file(*source)


def test_export_names_the_full_temporary_directory(
    single_node: LocalCluster, source: tuple[Path, Path], small: SmallDisk, disk_directory: Path
) -> None:
    out, out_blobs = disk_directory / "out.fs", disk_directory / "out-blobs"
    arguments = ["export", str(out), "--blob-dir", str(out_blobs), "--cluster", single_node.addresses]

    def export() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "raftstorage.ops.cli", *arguments],
            capture_output=True,
            text=True,
            timeout=120,
            env=os.environ | {"TMPDIR": str(small.path)},
        )

    (small.path / "taken").write_bytes(bytes(DISK - SIZE // 2))
    result = export()
    assert result.returncode == 1
    assert f"no space left in the blob directory {small.path}/raftstorage-blobs-" in result.stderr
    assert result.stderr.count("raftstorage: ") == 1
    assert "Traceback" not in result.stderr
    assert [each.name for each in small.path.iterdir()] == ["taken"]
    (small.path / "taken").unlink()
    small.make_room()
    result = export()
    assert result.returncode == 0, result.stderr
    assert databases.of_file(out, out_blobs) == databases.of_file(*source)
    assert list(small.path.iterdir()) == []


def test_application_continues_once_there_is_space(
    single_node: LocalCluster, source: tuple[Path, Path], small: SmallDisk, open_storage: Callable[..., Any]
) -> None:
    storage = open_storage(single_node.addresses, blob_dir=small.path / "blobs", consistency="linearizable")
    db = ZODB.DB(storage)
    with db.transaction() as connection:
        root = connection.root()
        for n in range(2):
            with root[f"blob {n}"].open() as file:
                assert len(file.read()) == SIZE
        with pytest.raises(
            BlobDirectoryFull, match=r"no space left in the blob directory .*/small/blobs/? for the blob of"
        ):
            root["blob 2"].open()
        assert whole_files(small.path, source[1]) == 2
        with root["blob 0"].open() as file:  # cached blobs remain readable
            assert len(file.read()) == SIZE
        with pytest.raises(BlobDirectoryFull):
            root["blob 2"].open()
        small.make_room()
        with root["blob 2"].open() as file:
            assert len(file.read()) == SIZE
        assert whole_files(small.path, source[1]) == 3
    # Writing a new blob also fails, and commits nothing.
    small.fill()
    with pytest.raises(BlobDirectoryFull), db.transaction() as connection:
        connection.root()["new"] = Blob(b"x" * SIZE)
    small.make_room()
    with db.transaction() as connection:
        assert "new" not in connection.root()
        connection.root()["new"] = Blob(b"x" * SIZE)
    db.close()
