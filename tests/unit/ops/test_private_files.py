"""Whatever the umask, other accounts cannot read the data that RaftStorage writes."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.backup.locations import open_store, open_subdirectory
from raftstorage.node.datadir.identity import NodeDirectory
from raftstorage.ops.cli import app
from raftstorage.proto.stores.directory import DirectoryStore
from typer.testing import CliRunner
from ZODB.blob import Blob

from tests.support.in_process import start_nodes


@pytest.fixture(autouse=True)
def open_umask() -> Iterator[None]:
    before = os.umask(0)
    yield
    os.umask(before)


def get_mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def fill(location: str, **options: str) -> None:
    with closing(ZODB.DB(ClientStorage(location, **options))) as db, db.transaction() as connection:
        connection.root()["file"] = Blob(b"secret")


@pytest.mark.integration
@pytest.mark.usefixtures("as_command")
@pytest.mark.parametrize("is_prepared", [False, True])
def test_every_location_is_private(tmp_path: Path, is_prepared: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    tmp_path.chmod(0o755)
    directories = ["node-1", "embedded", "blob-cache", "backup", "exported-blobs", "restored"]
    if is_prepared:
        Path("Data.fs").touch()
        for name in directories:
            Path(name).mkdir()
    with start_nodes(tmp_path, 1) as nodes:
        fill(nodes.addresses, blob_dir="blob-cache", cache_path="cache")
        for words in ("backup backup", "export Data.fs --blob-dir=exported-blobs"):
            assert CliRunner().invoke(app, [*words.split(), f"--cluster={nodes.addresses}"]).exit_code == 0
    assert CliRunner().invoke(app, ["restore", "backup", "--dir=restored"]).exit_code == 0
    fill(f"embedded:{tmp_path}/embedded", blob_dir="embedded-blobs")
    assert {name: get_mode(Path(name)) for name in directories} == dict.fromkeys(directories, 0o770)
    files = [Path("Data.fs"), Path("cache"), *Path().glob("Data.fs.tmp")]
    assert [file for file in files if get_mode(file) & stat.S_IRWXO] == []
    assert get_mode(tmp_path) == 0o755


@pytest.mark.parametrize(
    ("entry", "before", "after"),
    [("", 0o2775, 0o2770), ("lost+found", 0o755, 0o750), ("older", 0o755, 0o755), ("", 0o1777, 0o1777)],
)
def test_only_an_empty_location_is_tightened(tmp_path: Path, entry: str, before: int, after: int) -> None:
    (tmp_path / entry).mkdir(exist_ok=True)
    tmp_path.chmod(before)
    DirectoryStore(tmp_path).create_temporary_file()
    assert get_mode(tmp_path) == after


@pytest.mark.parametrize("is_prepared", [False, True])
def test_a_backup_set_is_private_if_a_named_database_is_saved_first(tmp_path: Path, is_prepared: bool) -> None:
    """The default database's files are directly in the set's directory."""
    location = tmp_path / "set"
    if is_prepared:
        location.mkdir()
    store = open_store(str(location))
    open_subdirectory(store, "databases/shop").create("file", b"data")
    store.create("file", b"data")
    assert get_mode(location) == 0o770


def test_a_data_directory_is_tightened_whenever_it_opens(tmp_path: Path) -> None:
    NodeDirectory.open(tmp_path).close()
    tmp_path.chmod(0o777)
    NodeDirectory.open(tmp_path).close()
    assert get_mode(tmp_path) == 0o770


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another account")
def test_root_does_not_lock_out_a_node_that_is_not_its_directorys_owner(tmp_path: Path) -> None:
    NodeDirectory.open(tmp_path).close()
    tmp_path.chmod(0o777)
    os.chown(tmp_path / "lock", 65534, 65534)
    NodeDirectory.open(tmp_path).close()
    assert get_mode(tmp_path) == 0o777


def test_a_share_without_permissions_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: object, **options: object) -> None:
        """A mock of `chmod` on such a share."""
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    monkeypatch.setattr(os, "chmod", refuse)
    DirectoryStore(tmp_path / "backup").create("file", b"data")
    NodeDirectory.open(tmp_path / "node").close()
