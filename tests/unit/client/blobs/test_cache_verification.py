"""A blob file is served only if the storage has written it or has verified it against the cluster."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import google_crc32c
import pytest
from raftstorage.client.blobs import BlobDirectory, cache
from raftstorage.client.cluster.calls.blobs import is_intact
from raftstorage.client.errors import ClientDisconnected
from ZODB.utils import p64

from tests.unit.client.blobs.directories import SERIAL, FakeDownloader

INTACT = b"\1" * 100


@pytest.fixture
def checksum_requests() -> list[int]:
    return []


@pytest.fixture
def open_checked(opened: Callable[..., BlobDirectory], checksum_requests: list[int]):
    def sums(oid: bytes, serial: bytes) -> tuple[int, int]:
        checksum_requests.append(int.from_bytes(oid))
        return len(INTACT), google_crc32c.value(INTACT)

    return partial(opened, fetch_checksum=sums)


def overwrite(path: Path, data: bytes) -> None:
    modified = path.stat().st_mtime_ns
    path.chmod(0o600)
    path.write_bytes(data)
    os.utime(path, ns=(modified, modified + 10**9))  # the file system's clock may not have advanced yet


@pytest.mark.parametrize("shared", [False, True], ids=["cache", "shared"])
@pytest.mark.parametrize("reader", ["the writer", "another storage"])
@pytest.mark.parametrize("content", [INTACT, b"", INTACT[:50], b"\0" * 100, INTACT + b"\0"], ids=len)
def test_a_changed_or_foreign_file_is_verified_once(
    open_checked, remote: FakeDownloader, checksum_requests: list[int], shared: bool, reader: str, content: bytes
) -> None:
    blobs = open_checked(shared=shared)
    overwrite(path := blobs.load(p64(1), SERIAL), content)
    if reader == "another storage":
        blobs = open_checked(shared=shared)
    for _ in range(2):
        with blobs.open(p64(1), SERIAL) as file:
            assert file.read() == INTACT
    assert (remote.requested, checksum_requests) == ([1] if content == INTACT else [1, 1], [1])
    kept = [each.read_bytes() for each in path.parent.glob("*.corrupt")]
    assert kept == ([content] if shared and content != INTACT else [])


def test_own_files_are_verified_only_after_the_storage_has_forgotten_them(
    open_checked, checksum_requests: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "MAX_VERIFIED_FILES", 1)
    blobs = open_checked()
    for number in (1, 1, 2, 2):
        blobs.load(p64(number), SERIAL)
    assert not checksum_requests
    blobs.load(p64(1), SERIAL)
    assert checksum_requests == [1]


def test_a_file_that_cannot_be_verified_is_kept_but_not_returned(opened: Callable[..., BlobDirectory]) -> None:
    def sums(oid: bytes, serial: bytes) -> tuple[int, int]:
        raise ClientDisconnected("nobody is there")

    blobs = opened(fetch_checksum=sums)
    path = blobs.load(p64(1), SERIAL)
    overwrite(path, INTACT)
    with pytest.raises(ClientDisconnected):
        blobs.load(p64(1), SERIAL)
    assert path.read_bytes() == INTACT


@pytest.mark.parametrize("shared", [False, True], ids=["cache", "shared"])
@pytest.mark.parametrize("code", [errno.EMFILE, errno.EACCES, errno.EIO, errno.ESTALE], ids=errno.errorcode.get)
def test_an_unreadable_file_is_not_taken_for_corrupt(open_checked, remote, monkeypatch, caplog, shared, code):
    def mock_checksum(*_):
        raise OSError(code, os.strerror(code))

    path = open_checked(shared=shared).load(p64(1), SERIAL)
    blobs, inode = open_checked(shared=shared), path.stat().st_ino
    with monkeypatch.context() as patch:
        patch.setattr("raftstorage.client.cluster.calls.blobs.file_checksum", mock_checksum)
        if shared:
            with pytest.raises(OSError, match=os.strerror(code)):
                blobs.load(p64(1), SERIAL)
            assert path.stat().st_ino == inode
        else:
            blobs.load(p64(1), SERIAL)
    assert blobs.load(p64(1), SERIAL).read_bytes() == INTACT
    assert "does not match" not in caplog.text
    assert not list(path.parent.glob("*.corrupt"))
    assert remote.requested == ([1] if shared else [1, 1])


def test_a_missing_file_is_not_intact(tmp_path: Path) -> None:
    assert not is_intact(tmp_path / "none", 0, 0)
