"""Without `blob_dir`, `open` keeps blob files in a temporary directory."""

import shutil
import tempfile
from pathlib import Path

import pytest
from raftstorage.client import Blob, ClientDisconnected
from raftstorage.client import open as open_database
from raftstorage.client.storage import private_directory

from tests.support.in_process import start_nodes

pytestmark = pytest.mark.integration


@pytest.fixture
def directories(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return lambda: list(tmp_path.glob("raftstorage-blobs-*"))


def write(connection):
    connection.root["blob"] = Blob(b"data")


def read(connection):
    with connection.root["blob"].open() as file:
        return file.read()


def test_directory_exists_from_the_first_blob_until_close(tmp_path, directories):
    with start_nodes(tmp_path / "nodes", 1) as nodes:
        with open_database(f"raftstorage://{nodes.addresses}") as db:
            with db.transaction() as connection:
                connection.root["count"] = 1
                connection.transaction_manager.savepoint()
            assert not directories()
            db.run(write)
            assert len(directories()) == 1
        with open_database(nodes.addresses, blob_dir=None, read_only=True) as db:
            assert db.run(read) == b"data"
    with pytest.raises(ClientDisconnected):
        db.storage.temporaryDirectory()
    assert not directories()


def test_directory_is_private_again_after_a_cleaner_has_deleted_it(db_address, directories):
    with open_database(db_address) as db:
        db.run(write)
        db.storage._blobs.directory._evictor.close()  # waits for the first scan
        (directory,) = directories()
        shutil.rmtree(directory)
        assert db.run(read) == b"data"
        assert directory.stat().st_mode & 0o777 == 0o700


def test_exit_of_a_forked_child_keeps_the_directory(db_address, directories, monkeypatch):
    with open_database(db_address) as db:
        db.run(write)
        with monkeypatch.context() as mock_child:
            mock_child.setattr(private_directory, "identify_process", lambda: (0, 0))
            db.storage._blobs._temporary.remove()
        assert len(directories()) == 1


def test_blob_dir_in_a_uri_takes_precedence(tmp_path):
    with open_database(f"raftstorage+embedded://{tmp_path}/db?blob_dir={tmp_path}/blobs") as db:
        assert Path(db.storage.temporaryDirectory()).is_relative_to(tmp_path / "blobs")
