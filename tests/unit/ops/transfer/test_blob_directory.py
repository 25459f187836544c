"""The cached listings of a source's blob directory find exactly the files that exist."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import pytest
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.blob_directory import SourceBlobDirectory, require_unused, write_claim
from ZODB.blob import FilesystemHelper
from ZODB.utils import p64


@pytest.mark.parametrize("layout", ["bushy", "lawn"])
def test_exactly_the_existing_files_are_found(tmp_path: Path, layout: str) -> None:
    helper, oids = FilesystemHelper(str(tmp_path), layout), [0, 10, 255, 256, 1023]
    for oid in oids:
        helper.getPathForOID(p64(oid), create=True)
        Path(helper.getBlobFilename(p64(oid), p64(7))).touch()
    Path(helper.getPathForOID(p64(256))).with_name(".DS_Store").touch()
    directory = SourceBlobDirectory(tmp_path, layout)
    assert [oid for oid in range(1300) if directory.has_file(p64(oid), p64(7))] == oids
    assert not any(directory.has_file(p64(oid), p64(8)) for oid in oids)


@pytest.mark.parametrize("layout", ["bushy", "lawn"])
def test_an_unreadable_directory_does_not_count_as_empty(tmp_path: Path, layout: str) -> None:
    """Only its file shows that an encrypted record is a blob. A loop of links is unreadable even for root."""
    path = Path(FilesystemHelper(str(tmp_path), layout).getPathForOID(p64(1)))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(path)
    with pytest.raises(OSError, match="symbolic links"):
        SourceBlobDirectory(tmp_path, layout).has_file(p64(1), p64(7))


@pytest.mark.parametrize(("owner", "is_allowed"), [("a.fs", True), ("blobs/../a.fs", True), ("b.fs", False)])
def test_a_claim_covers_the_first_blob_of_its_owner_only(tmp_path: Path, owner: str, is_allowed: bool) -> None:
    (blobs := tmp_path / "blobs").mkdir()
    write_claim(blobs, f"{tmp_path}/a.fs")
    (blobs / "0x01.blob").touch()
    with nullcontext() if is_allowed else pytest.raises(CommandError, match="already has files"):
        require_unused(blobs, f"{tmp_path}/{owner}")
