"""ZConfig and zodburi open a `backup:` URI, read-only or under a DemoStorage."""

from __future__ import annotations

from contextlib import closing

import pytest
import raftstorage.client
import ZConfig
import ZODB
import ZODB.config
import zodburi
from raftstorage.ops.cli import app
from typer.testing import CliRunner
from ZODB.blob import Blob

pytestmark = pytest.mark.integration


def open_section(uri, keys=""):
    text = f"%import raftstorage.client\n<raftstorage>\nuri {uri}\ncache-size 128MB\n{keys}\n</raftstorage>"
    return ZODB.DB(ZODB.config.storageFromString(text))


def open_uri(uri):
    make, options = zodburi.resolve_uri(uri)
    return ZODB.DB(make(), **options)


@pytest.fixture(scope="module")
def backup(tmp_path_factory):
    directory = tmp_path_factory.mktemp("site")
    location = f"embedded:{directory}/data"
    with closing(open_section(location, f"blob-dir {directory}/blobs")) as db, db.transaction() as connection:
        connection.root.file = Blob(b"live")
    assert CliRunner().invoke(app, ["backup", str(directory / "backup"), "--cluster", location]).exit_code == 0
    return directory / "backup"


def read_file(db):
    with db.transaction() as connection, connection.root.file.open() as file:
        return file.read()


@pytest.mark.parametrize("open_db", [open_section, open_uri])
def test_changes_under_a_demo_storage_are_temporary(backup, open_db):
    before = {path: path.stat().st_mtime_ns for path in backup.rglob("*")}
    with closing(open_db(f"backup:{backup}?demostorage=true")) as db:
        with db.transaction() as connection, connection.root.file.open("a") as file:
            file.write(b", edited")
        assert read_file(db) == b"live, edited"
    with closing(open_db(f"backup:{backup}")) as db:
        assert (read_file(db), db.storage.isReadOnly()) == (b"live", True)
    assert {path: path.stat().st_mtime_ns for path in backup.rglob("*")} == before


def test_the_blob_directory_of_a_section_is_used_and_suits_a_cluster_afterwards(backup, tmp_path):
    keys = f"blob-dir {tmp_path}/blobs\nblob-cache-size 2GB"
    for uri in (f"backup:{backup}", f"embedded:{backup.parent}/data", f"backup:{backup}"):
        with closing(open_section(uri, keys)) as db:
            assert read_file(db) == b"live"
            assert any((tmp_path / "blobs").iterdir())


def test_only_zodburi_takes_database_arguments(backup):
    with closing(open_uri(f"backup:{backup}?database_name=copy")) as db:
        assert db.database_name == "copy"
    with pytest.raises(ZConfig.DataConversionError, match="not a storage option: database_name"):
        open_section(f"backup:{backup}?database_name=copy")


@pytest.mark.parametrize("open_db", [open_section, open_uri, raftstorage.client.open])
@pytest.mark.parametrize("query", ["read_only=true&pack_gc=false", "blob_dir=~/blobs", "blob_dir="])
def test_the_parameters_of_a_cluster_are_accepted(backup, tmp_path, monkeypatch, open_db, query):
    (working_directory := tmp_path / "work").mkdir()
    monkeypatch.chdir(working_directory)
    monkeypatch.setenv("HOME", str(tmp_path))
    with closing(open_db(f"backup:{backup}?{query}")) as db:
        assert db.storage.isReadOnly()
        assert read_file(ZODB.DB(db.storage)) == b"live"
    assert list(working_directory.iterdir()) == []
    assert (tmp_path / "blobs").exists() == ("~" in query)


@pytest.mark.parametrize(
    ("query", "reason"), [("read_only=false", "always read-only"), ("pack_gc=2", "pack_gc: ")]
)
def test_a_value_that_cannot_apply_is_refused(backup, query, reason):
    with pytest.raises(ValueError, match=reason):
        open_uri(f"backup:{backup}?{query}")
