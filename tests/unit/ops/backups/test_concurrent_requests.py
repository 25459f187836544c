"""Every job overlaps its requests for blobs, keeps the orderings that safety needs, and reports its progress."""

import os
import shutil
import signal
import threading
from contextlib import closing, contextmanager
from itertools import count, pairwise

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.manifest import blob_name
from raftstorage.client.backup.stores import DirectoryStore, Unavailable
from raftstorage.ops import supervision
from raftstorage.ops.backups import reads, repair, writer
from raftstorage.ops.backups.verify import verify
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.output import progress
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.ops.sites.sources import BackupSource
from raftstorage.proto.stores import window

from tests.support.commands import run_python
from tests.unit.ops.backups.comparison import digest
from tests.unit.ops.backups.runs import commit_blob, run_cli

pytestmark = pytest.mark.integration

BLOBS, WINDOW = 12, 4
TIMEOUT_SECONDS = 30


class Site:
    """A database with one blob in each transaction, and the location of its backup."""

    def __init__(self, directory, db):
        self.directory, self.db = directory, db
        self.address, self.location = f"embedded:{directory}/data", directory / "backup"
        self.tids = [commit_blob(db) for _ in range(BLOBS)]

    def open(self):
        return Archive(DirectoryStore(self.location))

    def back_up(self):
        run_cli(0, "backup", self.location, "--cluster", self.address)

    def prune(self):
        run_cli(0, "backup", "prune", self.location, "--keep", "0d")

    def replace_blobs(self):
        with self.db.transaction() as connection:
            for name, blob in connection.root().items():
                with blob.open("w") as file:
                    file.write(b"new " + name.encode())
        self.back_up()

    def age_files(self):
        for path in self.location.rglob("*"):
            os.utime(path, (path.stat().st_mtime - 86400,) * 2)

    def assert_copy(self, name, tid):
        with closing(ClientStorage(f"embedded:{self.directory}/{name}", blob_dir=self.directory / "read")) as copy:
            assert copy.lastTransaction() == tid
            assert digest(copy, tid) == digest(self.db.storage, tid)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(window, "MAX_WINDOW_REQUESTS", WINDOW)
    with open_database(f"embedded:{tmp_path}/data", blob_dir=tmp_path / "blobs") as db:
        yield Site(tmp_path, db)


@pytest.fixture
def intercept(monkeypatch):
    """Return a function that runs each call of a store's method inside the context manager `around(name)`."""

    def intercept(method, around):
        original = getattr(DirectoryStore, method)

        def call(store, *arguments):
            with around(next((each for each in arguments if isinstance(each, str)), "")):
                result = original(store, *arguments)
                return iter(list(result)) if method == "stream" else result

        monkeypatch.setattr(DirectoryStore, method, call)

    return intercept


class Overlap:
    """Holds the first requests for blobs until a full window of them is in flight."""

    def __init__(self):
        self.names, self.most, self._active = [], 0, 0
        self._condition = threading.Condition()

    @contextmanager
    def __call__(self, name):
        is_blob = name.startswith("blobs/")
        with self._condition:
            self._active += is_blob
            self.most = max(self.most, self._active)
            self.names += [name] * is_blob
            self._condition.notify_all()
            assert not is_blob or self._condition.wait_for(lambda: self.most >= WINDOW, TIMEOUT_SECONDS)
        yield
        with self._condition:
            self._active -= is_blob


def prepare_backup(site):
    return site.back_up


def prepare_verify(site):
    site.back_up()
    return lambda: run_cli(0, "backup", "verify", site.location)


def prepare_try(site):
    site.back_up()
    return lambda: run_cli(0, "backup", "try", site.location)


def prepare_restore(site):
    def restore():
        run_cli(0, "restore", site.location, "--dir", site.directory / "copy")
        site.assert_copy("copy", site.tids[-1])

    site.back_up()
    return restore


def prepare_in_place(site):
    def restore():
        run_cli(
            0,
            "restore",
            site.location,
            "--cluster",
            site.address,
            "--in-place",
            "--yes",
            "--at",
            site.tids[-1].hex(),
        )
        with site.db.transaction() as connection:
            for name, blob in connection.root().items():
                with blob.open() as file:
                    assert file.read() == name.encode() * 100

    site.back_up()
    site.replace_blobs()
    site.db.pack()
    return restore


def prepare_secondary(site):
    def replicate():
        with closing(ClientStorage(f"embedded:{site.directory}/copy")) as storage:
            target = storage.cluster
            follower = Replicator(BackupSource(DirectoryStore(site.location)), target, f"backup:{site.location}")
            follower.begin()
            follower.catch_up()
        site.assert_copy("copy", site.tids[-1])

    site.back_up()
    return replicate


def prepare_prune(site):
    site.back_up()
    return site.prune


def prepare_deletion(site):
    site.back_up()
    site.replace_blobs()
    site.prune()
    site.age_files()
    return site.prune


def prepare_repair(site):
    site.back_up()
    shutil.rmtree(site.location / "blobs")
    return site.back_up


@pytest.mark.parametrize(
    ("prepare", "method", "requests_per_blob"),
    [
        (prepare_backup, "move_in", 1),
        (prepare_verify, "stream", 1),
        (prepare_try, "stream", 1),
        (prepare_restore, "stream", 1),
        (prepare_in_place, "stream", 1),
        (prepare_secondary, "stream", 1),
        (prepare_prune, "stream", 1),
        (prepare_deletion, "stat", 1),
        (prepare_deletion, "remove", 1),
        (prepare_repair, "stat", 2),
        (prepare_repair, "move_in", 1),
    ],
)
def test_a_job_fills_its_window_and_reports_each_blob(
    site, intercept, monkeypatch, prepare, method, requests_per_blob
):
    job, reports = prepare(site), []
    intercept(method, overlap := Overlap())
    monkeypatch.setattr(progress, "ITEMS_PER_REPORT", 1)
    for module in (progress, supervision):
        monkeypatch.setattr(module, "report_progress", lambda *_: reports.append(len(overlap.names)))
    job()
    assert overlap.most == WINDOW
    assert len(overlap.names) == requests_per_blob * len(set(overlap.names)) == requests_per_blob * BLOBS
    marks = sorted({0, *reports, len(overlap.names)})
    assert max(after - before for before, after in pairwise(marks)) <= WINDOW
    assert verify(site.open()) == []


@pytest.mark.parametrize("prepare", [prepare_backup, prepare_try, prepare_secondary, prepare_repair])
def test_a_supervised_job_announces_each_blob_that_it_uploads(site, monkeypatch, prepare):
    job, sizes = prepare(site), []
    for module in (reads, repair, writer):
        monkeypatch.setattr(module, "report_transfer", sizes.append)
    job()
    assert len(sizes) == BLOBS
    assert min(sizes) >= len(b"blob-0") * 100


def test_uploads_stay_between_the_manifests_of_their_segment(site, intercept, monkeypatch):
    events = []

    def record(kind):
        @contextmanager
        def around(name):
            events.append((kind, name))
            yield
            events.append((kind, name))

        return around

    monkeypatch.setattr(writer, "MAX_SEGMENT_SECONDS", 0.0)
    monkeypatch.setattr(writer, "PIECE_BLOB_BYTES", 1500)  # three transactions in each segment
    for method in ("move_in", "flush", "create"):
        intercept(method, record(method))
    writer.back_up(archive := site.open(), site.db.storage.cluster)
    assert len(archive.manifest.parts) == BLOBS // 3
    del events[:2]  # the first, empty manifest
    for part in archive.manifest.parts:
        uploads = [("move_in", blob_name(each)) for each, _ in archive.segment(part).blobs()] * 2
        assert sorted(events[: len(uploads)]) == sorted(uploads)
        assert [kind for kind, _ in events[len(uploads) :][:4]] == ["flush", "flush", "create", "create"]
        del events[: len(uploads) + 4]


def test_a_failed_upload_publishes_nothing_although_later_uploads_succeed(site, intercept):
    others_ended, calls = threading.Semaphore(0), count()

    @contextmanager
    def fail_first(name):
        if not next(calls):
            assert others_ended.acquire(timeout=TIMEOUT_SECONDS)
            raise Unavailable("the store has failed")
        yield
        others_ended.release()

    intercept("move_in", fail_first)
    with pytest.raises(Unavailable):
        writer.back_up(site.open(), site.db.storage.cluster)
    assert not site.open().exists
    assert not list(site.location.rglob(".*"))
    site.back_up()
    assert verify(site.open()) == []


def test_a_restore_commits_everything_before_a_missing_blob_and_resumes_there(site, intercept):
    site.back_up()
    (lost,) = (path for path in site.location.glob("blobs/*/*") if path.read_bytes().startswith(b"blob-5"))
    lost.rename(kept := site.directory / "kept")
    ClientStorage(target := f"embedded:{site.directory}/copy").close()
    assert lost.name in run_cli(1, "restore", site.location, "--cluster", target)
    with open_cluster(target, "restore", 60) as cluster:
        assert cluster.read_point() == site.tids[4]
    kept.rename(lost)
    intercept("stream", overlap := Overlap())
    run_cli(0, "restore", site.location, "--cluster", target)
    assert len(overlap.names) == BLOBS - 5
    site.assert_copy("copy", site.tids[-1])


def test_a_cleanup_ends_each_kind_of_file_before_the_next(site, intercept):
    prune, kinds = prepare_deletion(site), []

    @contextmanager
    def record(name):
        kinds.append(name.split("/")[0])
        yield
        kinds.append(name.split("/")[0])

    intercept("remove", record)
    prune()
    assert kinds == ["segments"] * kinds.count("segments") + ["blobs"] * 2 * BLOBS
    assert "segments" in kinds


KILLED_COMMAND = """
import itertools, os, signal, sys
from raftstorage.client.backup.stores import DirectoryStore
from raftstorage.ops.cli import app
from raftstorage.proto.stores import window
window.MAX_WINDOW_REQUESTS = 4
method, calls = getattr(DirectoryStore, sys.argv[1]), itertools.count()
def call(store, *arguments):
    if arguments[-1].startswith("blobs/") and next(calls) == 9:
        os.kill(os.getpid(), signal.SIGKILL)
    return method(store, *arguments)
setattr(DirectoryStore, sys.argv[1], call)
app(sys.argv[2:])
"""


def test_a_backup_and_a_restore_are_killed_with_requests_in_flight(tmp_path):
    source, location, target = f"embedded:{tmp_path}/data", tmp_path / "backup", f"embedded:{tmp_path}/copy"
    with open_database(source, blob_dir=tmp_path / "blobs") as db:
        last = [commit_blob(db) for _ in range(BLOBS)][-1]
        expected = digest(db.storage, last)
    ClientStorage(target).close()
    for method, *words in (
        ("move_in", "backup", location, "--cluster", source),
        ("stream", "restore", location, "--cluster", target),
    ):
        killed = run_python("-c", KILLED_COMMAND, method, *words)
        assert killed.returncode == -signal.SIGKILL
        assert verify(Archive(DirectoryStore(location))) == []
        run_cli(0, *words)
    with closing(ClientStorage(target, blob_dir=tmp_path / "read")) as copy:
        assert digest(copy, last) == expected
