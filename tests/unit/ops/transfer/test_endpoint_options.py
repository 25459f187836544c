"""Each kind of source and target honours an option or warns, and the advice of its errors works."""

from __future__ import annotations

import errno
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest
import ZEO
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.connect.storages import open_objects
from raftstorage.ops.transfer.clusters import ClusterEndpoint
from raftstorage.ops.transfer.endpoints import Endpoint
from raftstorage.ops.transfer.kinds import identify_storage
from raftstorage.ops.transfer.opening import open_source, open_target
from raftstorage.ops.transfer.targets import Target
from ZODB.blob import Blob
from ZODB.FileStorage import packed_version

from tests.support.ledger import run
from tests.unit.ops.transfer.blob_files import files
from tests.unit.ops.transfer.files import run_export

pytestmark = pytest.mark.integration

FILE_SECTION = "<filestorage>\n path {0}/Data.fs\n{1}</filestorage>"
SQLITE_SECTION = "%import relstorage\n<relstorage>\n{1}<sqlite3>\n data-dir {0}/sqlite\n</sqlite3>\n</relstorage>"
CLUSTER_SECTION = "%import raftstorage.client\n<raftstorage>\n directory {0}/node\n{1}</raftstorage>"
#: By kind: the location with a slot, the setting that enables blobs, and whether --blob-dir does too.
KINDS = {
    "Data.fs": ("{0}/Data.fs", "", True),
    "file URI": ("file://{0}/Data.fs?{1}", "blobstorage_dir=", True),
    "file section": (FILE_SECTION, "blob-dir ", True),
    "cluster URI": ("raftstorage+embedded://{0}/node?{1}", "blob_dir=", False),
    "cluster section": (CLUSTER_SECTION, "blob-dir ", False),
    "RelStorage section": (SQLITE_SECTION, "blob-dir ", False),
}


@pytest.fixture(scope="module")
def origin(tmp_path_factory):
    """The address of a database with one blob."""
    path = tmp_path_factory.mktemp("origin")
    storage = ClientStorage(address := f"embedded:{path}/node", blob_dir=path / "cache")
    with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
        connection.root.blob = Blob(b"content")
    return address


def read_blob(address, tmp_path):
    with (
        closing(ZODB.DB(ClientStorage(address, blob_dir=tmp_path / "reader"))) as db,
        db.transaction() as connection,
        connection.root.blob.open() as file,
    ):
        return file.read()


@pytest.mark.parametrize("kind", KINDS)
def test_blob_dir_is_honoured_or_the_advised_setting_works(kind, origin, tmp_path, db_address, config):
    template, setting, is_honoured = KINDS[kind]
    blobs = tmp_path / "blobs"

    def locate(text=""):
        is_section = "<" in template
        location = template.format(tmp_path, f"{text}\n" if is_section else text)
        return config(location) if is_section else location

    for command, cluster in (("export", origin), ("import", db_address)):
        arguments = command, locate(), "--cluster", cluster
        advice = "in --blob-dir" if is_honoured else f"set {setting}"
        status = 0 if command == "export" and "cluster" in kind else 1  # a cluster stores blobs without a cache
        output = run(*arguments, status=status)
        assert advice in output or not status
        if is_honoured:
            assert "warning" not in run(*arguments, "--blob-dir", blobs)
            assert list(files(blobs).values()) == [b"content"]
            continue
        assert "--blob-dir" not in output
        warning = run(*arguments, "--blob-dir", blobs, status=status).partition("warning: --blob-dir is ignored")[
            2
        ]
        assert advice in warning.splitlines()[0]
        run(command, locate(f"{setting}{tmp_path}/{command}-cache"), "--cluster", cluster)
        assert not blobs.exists()
    assert read_blob(db_address, tmp_path) == b"content"


@pytest.mark.parametrize("kind", ["backup", "file URI", "file section"])
def test_a_source_with_its_own_blobs_warns_of_blob_dir(kind, origin, tmp_path, db_address, config):
    if kind == "backup":
        run("backup", tmp_path / "backup", "--cluster", origin)
        source = f"backup:{tmp_path}/backup"
    else:
        run("export", tmp_path / "Data.fs", "--blob-dir", tmp_path / "blobs", "--cluster", origin)
        template, setting, _ = KINDS[kind]
        source = template.format(tmp_path, f"{setting}{tmp_path}/blobs\n")
        source = config(source) if "<" in source else source.strip()
    output = run("import", source, "--blob-dir", tmp_path / "other", "--cluster", db_address)
    assert "warning: --blob-dir is ignored" in output
    assert read_blob(db_address, tmp_path) == b"content" and not (tmp_path / "other").exists()


def test_the_advice_for_zeo_works(origin, tmp_path, db_address):
    path, blobs = tmp_path / "Data.fs", tmp_path / "blobs"

    @contextmanager
    def serve():
        (host, port), stop = ZEO.server(path=str(path), blob_dir=str(blobs), threaded=True)
        try:
            yield f"zeo://{host}:{port}"
        finally:
            stop()

    with serve() as uri:
        output = run("export", uri, "--blob-dir", blobs, "--cluster", origin, status=1)
    assert output.count("export to its Data.fs") == 2 and "blob_dir=" not in output
    run("export", path, "--blob-dir", blobs, "--cluster", origin)
    with serve() as uri:
        assert "set blob_dir=DIR" in run("import", uri, "--cluster", db_address, status=1)
        run("import", f"{uri}?blob_dir={tmp_path}/cache", "--cluster", db_address)
    assert read_blob(db_address, tmp_path) == b"content"


def test_the_advice_for_a_demo_storage_works(origin, tmp_path, db_address):
    run("export", tmp_path / "base.fs", "--blob-dir", tmp_path / "base", "--cluster", origin)
    uri = "demo:(file://{0}/base.fs?blobstorage_dir={0}/base)/(file://{0}/changes.fs{1})"
    (tmp_path / "changes.fs").write_bytes(packed_version)
    assert "each inner URI" in run("import", uri.format(tmp_path, ""), "--cluster", db_address, status=1)
    run("import", uri.format(tmp_path, f"?blobstorage_dir={tmp_path}/changes"), "--cluster", db_address)
    assert read_blob(db_address, tmp_path) == b"content"


#: The ways to name a missing Data.fs, each with the configuration file that it needs.
NEW_FILES = {
    "Data.fs": (["{0}/new.fs", "--blob-dir", "{0}/blobs"], ""),
    "file URI": (["file://{0}/new.fs", "--blob-dir", "{0}/blobs"], ""),
    "section": (["{0}/new.conf"], "{}"),
    "nested section": (["{0}/new.conf"], "<zodb>\n<demostorage>\n{}\n</demostorage>\n</zodb>"),
    "zconfig URI": (["zconfig://{0}/new.conf"], "{}"),
    "demo URI": (["demo:(zconfig://{0}/new.conf)/(memory://)"], "{}"),
}
#: A DemoStorage is never a target.
DEMO_FILES = "nested section", "demo URI"


@pytest.mark.parametrize("kind", NEW_FILES)
def test_a_new_file_never_takes_over_a_directory_with_files(kind, origin, tmp_path, db_address):
    """FileStorage deletes the blob directory of a file that it creates."""
    arguments, wrapper = NEW_FILES[kind]
    arguments = [each.format(tmp_path) for each in arguments]
    section = f"<filestorage>\n path {tmp_path}/new.fs\n blob-dir {tmp_path}/blobs\n</filestorage>"
    (tmp_path / "new.conf").write_text(wrapper.format(section))
    (old := tmp_path / "blobs/0x00/old.blob").parent.mkdir(parents=True)
    old.write_bytes(b"old")
    refusal = "no such file" if kind in DEMO_FILES else "already has files"
    assert refusal in run("export", *arguments, "--cluster", origin, status=2)
    if wrapper:
        assert "no such file" in run("import", *arguments, "--cluster", db_address, status=2)
    assert old.read_bytes() == b"old"


#: The ways to name a target in the directory {0} with the blob directory {1}: arguments, or a configuration.
BLOB_TARGETS = {
    "Data.fs": "{0}/Data.fs --blob-dir {1}",
    "file URI": "file://{0}/Data.fs --blob-dir {1}",
    "file URI with blobs": "file://{0}/Data.fs?blobstorage_dir={1}",
    "file URI with create": "file://{0}/Data.fs?create=1&blobstorage_dir={1}",
    "section": FILE_SECTION.format("{0}", "blob-dir {1}\n"),
    "section with create": FILE_SECTION.format("{0}", "create true\nblob-dir {1}\n"),
    "blobstorage section": f"<blobstorage>\nblob-dir {{1}}\n{FILE_SECTION.format('{0}', '')}\n</blobstorage>",
    "RelStorage section": SQLITE_SECTION.format("{0}", "blob-dir {1}\nshared-blob-dir true\n"),
}


@pytest.fixture(params=BLOB_TARGETS)
def export(request, origin, tmp_path):
    """A function that exports into a subdirectory, always with the blob directory `blobs`."""

    def export_to(name, status=0):
        (directory := tmp_path / name).mkdir(exist_ok=True)
        target = BLOB_TARGETS[request.param].format(directory, tmp_path / "blobs")
        if "<" in target:
            (directory / "target.conf").write_text(target)
            target = f"{directory}/target.conf"
        return run("export", *target.split(), "--current", "--cluster", origin, status=status)

    return export_to


@pytest.mark.parametrize(
    "existing", [{}, {"Data.fs": b""}, {"Data.fs": packed_version}, {"Data.fs.part": packed_version}], ids=str
)
def test_an_empty_target_never_shares_the_blobs_of_another_storage(existing, export, tmp_path):
    export("first")
    (tmp_path / "second").mkdir()
    for name, content in existing.items():
        (tmp_path / "second" / name).write_bytes(content)
    for _ in range(2):  # a refusal must not leave anything that admits the next attempt
        assert "already has files" in export("second", status=2)
    assert list(files(tmp_path / "blobs").values()) == [b"content"]
    export("first")


def test_an_export_that_failed_in_its_first_transaction_resumes(export, tmp_path, monkeypatch):
    def fill_disk(*arguments):
        restore_blob(*arguments)
        raise OSError(errno.ENOSPC, "No space left on device")

    restore_blob = Target._restore_blob
    with monkeypatch.context() as patch:
        patch.setattr(Target, "_restore_blob", fill_disk)
        assert "run the command again" in export("site", status=1)
    assert "exported: 1 transaction," in export("site")
    (tmp_path / "site").rename(tmp_path / "archive")
    assert "already has files" in export("site", status=2)
    assert list(files(tmp_path / "blobs").values()) == [b"content"]


@pytest.mark.parametrize("kind", NEW_FILES)
def test_other_files_than_blobs_stay(kind, origin, tmp_path):
    arguments, wrapper = NEW_FILES[kind]
    section = f"<filestorage>\n path {tmp_path}/new.fs\n blob-dir {tmp_path}/blobs\n</filestorage>"
    (tmp_path / "new.conf").write_text(wrapper.format(section))
    (other := tmp_path / "blobs/.gitkeep").parent.mkdir()
    other.touch()
    run(
        "export",
        *(each.format(tmp_path) for each in arguments),
        "--cluster",
        origin,
        status=2 * (kind in DEMO_FILES),
    )
    assert other.exists()


@pytest.mark.parametrize(
    "location", ["{0}/new.conf", "zconfig://{0}/new.conf", "file://{0}/Data.fs?create=1&blobstorage_dir={0}/blobs"]
)
def test_the_create_setting_replaces_a_target_but_never_a_source(location, origin, tmp_path, db_address):
    (tmp_path / "new.conf").write_text(FILE_SECTION.format(tmp_path, f"create true\nblob-dir {tmp_path}/blobs\n"))
    for _ in range(2):
        assert "1 blob" in run("export", location.format(tmp_path), "--cluster", origin)
    assert "Remove that setting" in run("import", location.format(tmp_path), "--cluster", db_address, status=2)
    run("import", tmp_path / "Data.fs", "--blob-dir", tmp_path / "blobs", "--cluster", db_address)
    assert read_blob(db_address, tmp_path) == b"content"


def test_the_create_setting_erases_nothing_if_there_is_nothing_to_export(origin, tmp_path, db_address):
    target, path = f"file://{tmp_path}/Data.fs?create=1", tmp_path / "Data.fs"
    ZODB.DB(str(path)).close()
    ClientStorage(db_address).close()
    before = path.read_bytes()
    assert "is empty" in run("export", target, "--cluster", db_address, status=1)
    assert "Nothing was written" in run("export", target, "--cluster", origin, "--since", "2099-01-01", status=2)
    assert path.read_bytes() == before


def test_the_create_setting_never_deletes_the_blobs_of_another_database(origin, tmp_path):
    ZODB.DB(str(tmp_path / "Data.fs")).close()
    with closing(ZODB.DB(f"{tmp_path}/other.fs", blob_dir=f"{tmp_path}/blobs")) as db, db.transaction() as other:
        other.root.blob = Blob(b"other")
    (tmp_path / "new.conf").write_text(FILE_SECTION.format(tmp_path, f"create true\nblob-dir {tmp_path}/blobs\n"))
    assert "already has files" in run("export", tmp_path / "new.conf", "--cluster", origin, status=2)
    assert list(files(tmp_path / "blobs").values()) == [b"other"]


def test_a_new_file_keeps_its_empty_blob_directory(origin, tmp_path):
    """The directory may be a mount point or a link, or have its own permissions."""
    (tmp_path / "volume/lost+found").mkdir(parents=True)
    (tmp_path / "blobs").symlink_to("volume")
    run("export", tmp_path / "new.fs", "--blob-dir", tmp_path / "blobs", "--cluster", origin)
    assert (tmp_path / "volume/lost+found").exists() and list(files(tmp_path / "volume").values()) == [b"content"]


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_an_export_stores_no_blobs_in_a_cache(scheme, origin, tmp_path):
    ClientStorage(origin, blob_dir=tmp_path / "cache").close()
    ZODB.DB(str(tmp_path / "empty.fs")).close()
    arguments = f"{scheme}{tmp_path}/empty.fs", "--blob-dir", tmp_path / "cache", "--cluster", origin
    assert "is a blob cache" in run("export", *arguments, status=2)


@pytest.mark.parametrize(("query", "expected"), [("", 7), ("?cache_size=1MB", 7), ("?wait_timeout=9", 9)])
def test_timeout_applies_to_a_cluster_uri_without_its_own(origin, query, expected):
    uri = f"raftstorage+embedded://{origin.removeprefix('embedded:')}{query}"
    with open_source(uri, None, 7) as source, open_target(uri, None, 7) as target, open_objects(uri, 7) as db:
        assert {each.storage.cluster.wait_timeout for each in (source, target, db)} == {expected}


def test_a_cluster_with_a_shared_blob_directory_is_a_target(origin, tmp_path, db_address):
    uri = f"raftstorage+embedded://{tmp_path}/database?blob_dir={tmp_path}/shared&shared_blob_dir=true"
    run_export(uri, origin)
    assert read_blob(db_address, tmp_path) == b"content"


def test_an_encrypted_blob_of_a_cluster_is_noticed_without_a_blob_directory(origin):
    with Endpoint("source", identify_storage(ClientStorage(origin))) as source:
        (record,) = (record for each in source.transactions() for record in each if record.blob)
        record.data = b"mock ciphertext"
        assert source.has_blob(record)


def test_a_small_blob_that_arrives_damaged_is_fetched_again(origin, monkeypatch):
    def mock_damaged_read(*arguments):
        monkeypatch.setattr(source.storage.cluster, "read", read)
        return SimpleNamespace(blob_data=SimpleNamespace(data=b"damaged"))

    with ClusterEndpoint(origin, 30.0) as source:
        (record,) = (record for each in source.transactions() for record in each if record.blob)
        read = source.storage.cluster.read
        monkeypatch.setattr(source.storage.cluster, "read", mock_damaged_read)
        with source.read_blob_of(record) as file:
            assert file.read() == b"content"
        assert source.storage.cluster.read is read
