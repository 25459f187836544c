"""Truncated, altered, swapped or missing backup files are reported by name, and never yield wrong data."""

from __future__ import annotations

import json
import random
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest
from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import blob_name
from raftstorage.client.backup.segment import Revision
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.client.backup.stores import BackupError, DirectoryStore, Refused, Unavailable
from raftstorage.ops.backups import reads
from raftstorage.ops.backups.restore import _Source
from raftstorage.ops.backups.verify import verify
from raftstorage.ops.backups.writer import back_up

from tests.support.offloading import run
from tests.unit.ops.backups.comparison import digest

pytestmark = pytest.mark.integration


def made(directory: Path, count: int = 3) -> Path:
    """Each transaction is in a segment of its own, and has a blob."""
    location = directory / "backup"
    with open_database(f"embedded:{directory}/data", blob_dir=directory / "blobs") as db:
        for number in range(count):
            with db.transaction() as connection:
                connection.root[str(number)] = Blob(b"%d" % number * 1000)
            back_up(Archive(open_store(str(location))), db.storage.cluster)
    return location


def restored(location: Path) -> list[object]:
    """Return everything that a restore reads."""
    archive = Archive(open_store(str(location)))
    source = _Source(archive, archive.manifest.last)
    found: list[object] = []
    for transaction in source.iterator():
        found.append(transaction.tid)
        for record in transaction:
            assert isinstance(record, Revision)
            file = source.blob_of(record)
            found.append((record, file and file.read()))
    return found


def read_contents(location: Path) -> str:
    storage = BackupStorage(str(location))
    return digest(storage, storage.lastTransaction())


def files(location: Path) -> list[Path]:
    """Return the files that the backup uses, starting with the latest manifest."""
    archive = Archive(open_store(str(location)))
    parts = [location / part.name for part in archive.manifest.parts]
    blobs = [
        location / blob_name(each) for part in archive.manifest.parts for each, _ in archive.segment(part).blobs()
    ]
    return [min(location.glob("BACKUP-*")), *parts, *blobs]


def refused(location: Path, path: Path, expected: tuple[list[object], str]) -> None:
    name = path.name
    try:
        output = "\n".join(verify(Archive(open_store(str(location)))))
    except BackupError as error:
        output = str(error)
    assert name in output
    with pytest.raises(BackupError, match=name):
        restored(location)
    with suppress(BackupError):  # this reads only parts of the files
        assert read_contents(location) == expected[1]


def test_corruption_is_reported_and_never_returned(tmp_path: Path, rng: random.Random) -> None:
    location = made(tmp_path)
    expected = restored(location), read_contents(location)
    assert verify(Archive(open_store(str(location)))) == []
    for path in files(location):
        data = path.read_bytes()

        def altered(data: bytes = data) -> bytes:
            at = rng.randrange(len(data))
            return data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]

        def cut(data: bytes = data) -> bytes:
            return data[: rng.randrange(len(data))]

        kinds: list[Callable[[], bytes]] = [altered] * 20 + [cut] * 5
        for kind in kinds:
            path.write_bytes(kind())
            refused(location, path, expected)
        path.write_bytes(data)
    assert (restored(location), read_contents(location)) == expected


def test_exchanged_and_missing_files(tmp_path: Path) -> None:
    location, other = made(tmp_path), made(tmp_path / "other")
    expected = restored(location), read_contents(location)
    found, foreign = files(location), files(other)
    kept_manifest = shutil.copy(found[0], tmp_path)
    for path, others in [*pairwise(found), *pairwise(reversed(found)), *zip(found[1:], foreign[1:], strict=True)]:
        if path.read_bytes() == others.read_bytes():
            continue  # a blob's name depends only on its content
        kept = path.rename(path.with_name(".kept"))
        shutil.copy(others, path)
        refused(location, path, expected)
        kept.replace(path)
    shutil.copy(foreign[0], found[0])  # the manifest lists files of another backup
    refused(location, foreign[1], expected)
    shutil.copy(kept_manifest, found[0])
    for path in found[1:]:
        kept = path.rename(path.with_name(".kept"))
        refused(location, path, expected)
        kept.replace(path)
    assert (restored(location), read_contents(location)) == expected


def fail_requests(monkeypatch, error, is_failing):
    """Make a directory behave like a store that fails some files. Returns the names of the failed requests."""
    failed = []

    def wrap(method):
        def request(store, name, *arguments):
            if is_failing(name):
                failed.append(name)
                raise error(f"{name}: injected")
            return method(store, name, *arguments)

        return request

    for name in ("read", "stream", "stat"):
        monkeypatch.setattr(DirectoryStore, name, wrap(getattr(DirectoryStore, name)))
    return failed


@pytest.fixture(scope="module")
def intact(tmp_path_factory):
    return made(tmp_path_factory.mktemp("intact"))


@pytest.mark.parametrize("error", [Unavailable, Refused, BackupError])
@pytest.mark.parametrize("kind", ["segments", "blobs"])
@pytest.mark.parametrize("has_damage", [False, True])
def test_an_unreadable_file_is_neither_intact_nor_damaged(intact, tmp_path, monkeypatch, error, kind, has_damage):
    location = shutil.copytree(intact, tmp_path / "backup")
    unreadable, _, last = sorted(path for path in files(location) if path.is_relative_to(location / kind))
    if has_damage:
        last.write_bytes(last.read_bytes()[::-1] + b"!")
    fail_requests(monkeypatch, error, lambda name: location / name == unreadable)
    result = json.loads(run("backup", "verify", str(location), "--json", status=1))
    *damage, summary = result["problems"]
    assert [last.name in each for each in damage] == [True] * has_damage
    assert "may be intact" in summary
    assert result["unreadable"] == [f"{unreadable.relative_to(location)}: injected"]


def test_verification_stops_when_the_whole_store_fails(intact, monkeypatch):
    archive = Archive(open_store(str(intact)))
    failed = fail_requests(monkeypatch, Unavailable, lambda name: True)
    with pytest.raises(BackupError, match="may be intact") as caught:
        verify(archive)
    assert caught.value.problems == []
    assert archive.manifest.parts[-1].name not in failed


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a device that is always full")
@pytest.mark.parametrize("command", ["verify", "restore"])
def test_a_full_temporary_directory_is_named(intact, tmp_path, monkeypatch, command):
    monkeypatch.setattr(reads, "BLOB_CHUNK_BYTES", 1)  # otherwise the small blobs stay in memory
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **options: Path("/dev/full").open("w+b", buffering=0))  # noqa: SIM115
    words = ["backup", "verify", intact] if command == "verify" else ["restore", intact, "--dir", tmp_path / "new"]
    output = run(*map(str, words), status=1)
    assert f"temporary directory {tempfile.gettempdir()}" in output and "set TMPDIR" in output
