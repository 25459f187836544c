"""A site keeps working after root has used its blob directory. The site runs under a real second account."""

import errno
import fcntl
import os
import random
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path

import pytest
from raftstorage.client.accounts import inherit_owner, make_directory
from raftstorage.client.blobs import BlobDirectory, eviction, staging
from raftstorage.client.cache import RecordCache
from raftstorage.client.cache.disk import CacheFile
from raftstorage.client.locks import FileLock
from raftstorage.node.datadir.identity import DirectoryError, NodeDirectory
from ZODB.utils import p64

from tests.unit.client.blobs.directories import CLUSTER, SERIAL, FakeDownloader, committed_oids

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch accounts")

SITE = 65534
#: What root has left, by kind.
LEFTOVERS = {
    "staging directory": [".work/0000000000000000.lock", ".work/0000000000000000/1"],
    "unlocked staging directory": [".work/0000000000000000/1"],
    "eviction lock": [".work/bound.lock"],
    "download lock": [f".work/1-0.{SERIAL.hex()}.blob.lock"],
    "savepoint": ["tmp/savepoints00000000/1.blob"],
    "cached file": [f"900/0.{SERIAL.hex()}.blob"],
}


@contextmanager
def as_site():
    os.setegid(SITE)
    os.seteuid(SITE)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


@pytest.fixture(params=[0o022, 0o077], ids=["readable", "private"])
def home(request, monkeypatch):
    """The path of a blob directory in a directory of the site. Other accounts cannot reach pytest's `tmp_path`."""
    monkeypatch.setattr(eviction, "MIN_IDLE_SECONDS", 0.0)
    monkeypatch.setattr(eviction, "CLOSING_IDLE_SECONDS", 0.0)
    previous = os.umask(request.param)
    with tempfile.TemporaryDirectory(dir="/tmp") as parent:
        os.chown(parent, SITE, SITE)
        yield Path(parent, "blobs")
    os.umask(previous)


def open_directory(home, **options):
    return closing(BlobDirectory(home, CLUSTER, FakeDownloader(), **options))


def create_files(home, names):
    for name in names:
        (home / name).parent.mkdir(exist_ok=True)
        (home / name).write_bytes(bytes(100))
        os.utime(home / name, (0, 0))


@pytest.mark.parametrize("is_sticky", [False, True], ids=["own", "sticky"])
@pytest.mark.parametrize("kind", LEFTOVERS)
def test_the_site_opens_and_cleans_up_around_the_files_of_root(home, kind, is_sticky, monkeypatch, caplog):
    own = [".work/ffffffffffffffff/1", "tmp/savepointszzzzzzzz/1.blob"]
    with as_site():
        with open_directory(home):
            pass
        create_files(home, own)
    create_files(home, LEFTOVERS[kind])
    if is_sticky:  # the site can open root's files here, but cannot delete them
        for directory in (home / ".work", home / "tmp"):
            os.chown(directory, 0, 0)
            directory.chmod(0o1777)
        for name in LEFTOVERS[kind]:
            (home / name).chmod(0o666)
    monkeypatch.setattr(staging, "ABANDONED_AFTER_SECONDS", -60)
    for _ in range(2):
        with as_site(), open_directory(home, size=0) as blobs:
            for number in range(1, 6):
                with blobs.open(p64(number), SERIAL) as file:
                    assert file.read() == bytes([number]) * 100
    assert [name for name in own if (home / name).exists()] == []
    assert set(committed_oids(home)) <= {1, 900}
    warnings = [record.getMessage() for record in caplog.records]
    assert all(each.startswith("skipping files") for each in warnings)
    assert len({each.partition(":")[0] for each in warnings}) == len(warnings)
    assert warnings or kind.endswith("lock")  # a lock file may be usable or removable


@pytest.mark.parametrize("shared", [False, True], ids=["cache", "shared"])
@pytest.mark.parametrize("exists", [False, True], ids=["missing", "empty"])
def test_the_site_can_use_a_directory_that_root_used_first(home, exists, shared):
    if exists:
        with as_site():
            home.mkdir()
    with open_directory(home, shared=shared) as blobs:
        blobs.check_timeline("first", ())
        blobs.check_timeline("second", ["first"])
        blobs.load(p64(1), SERIAL)
        (source := Path(blobs.temp_dir, "new")).write_bytes(b"\2" * 100)
        source.chmod(0o600)  # as ZODB creates it
        blobs.publish(blobs.stage(p64(2), str(source)), p64(2), SERIAL)
    with as_site(), open_directory(home, shared=shared) as blobs:
        blobs.check_timeline("second", ())
        assert [blobs.load(p64(number), SERIAL).read_bytes() for number in (1, 2)] == [b"\1" * 100, b"\2" * 100]
        assert blobs.load(p64(1), p64(6)).read_bytes() == b"\1" * 100  # in a subdirectory that root has created
        (source := Path(blobs.temp_dir, "new")).write_bytes(b"new")
        blobs.publish(blobs.stage(p64(1), str(source)), p64(1), p64(7))
        assert blobs.load(p64(1), p64(7)).read_bytes() == b"new"


def test_the_site_can_use_a_cache_file_and_blobs_in_a_directory_that_root_created(home):
    for account in (nullcontext, as_site, nullcontext, as_site):
        with account(), closing(CacheFile.open(home / "cache")) as file, open_directory(home / "blobs"):
            file.load(cache := RecordCache(1000))
            assert file.save(cache, CLUSTER)


def save_cache(path):
    """Return whether a cache could be saved to `path`."""
    if (file := CacheFile.open(path)) is None:
        return False
    with closing(file):
        file.load(cache := RecordCache(1000))
        return file.save(cache, CLUSTER)


@pytest.mark.parametrize(
    ("owner", "mode"), [(SITE, 0o700), (0, 0o777), (0, 0o1777)], ids=["own", "shared", "sticky"]
)
def test_the_lock_of_root_excludes_the_site_only_while_it_is_held(home, owner, mode):
    home.mkdir()
    home.chmod(mode)
    os.chown(home, owner, owner)
    with as_site():
        assert save_cache(home / "cache")
    lock = FileLock.try_acquire(home / "cache.lock")
    assert (home / "cache.lock").stat().st_uid == owner
    with as_site():
        assert not save_cache(home / "cache")
    os.close(lock._descriptor)  # as if root's process were killed
    with as_site():
        assert save_cache(home / "cache")
        assert save_cache(home / "cache")


def test_the_site_evicts_on_nfs_although_it_cannot_take_the_lock_of_root(home, monkeypatch):
    """A mock of NFS, which refuses an exclusive lock on a file that is not open for writing."""
    flock = fcntl.flock

    def lock_like_nfs(descriptor, operation):
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", lock_like_nfs)
    with as_site(), open_directory(home):
        create_files(home, LEFTOVERS["cached file"])
    create_files(home, LEFTOVERS["eviction lock"])
    with as_site(), open_directory(home, size=1):
        pass
    assert not list(home.glob("*/*.blob"))


def lock_data_directory(path):
    try:
        NodeDirectory.open(path).close()
    except DirectoryError as error:
        assert "dangling symbolic link" in str(error)
        return False
    return True


@pytest.mark.parametrize("account", [nullcontext, as_site], ids=["root", "site"])
@pytest.mark.parametrize("target", ["missing", "file", "directory"])
@pytest.mark.parametrize("name", ["cache", "cache.lock", "lock"])
def test_only_root_refuses_a_link_and_only_if_it_dangles(home, name, target, account, caplog):
    other = home.with_name("other ?#%")
    with as_site():
        other.mkdir()
        if target == "directory":
            home.symlink_to(other)
        else:
            home.mkdir()
            (home / name).symlink_to(other / name)
        if target == "file" and name == "cache":
            assert save_cache(other / name)
        elif target == "file":
            (other / name).touch()
    before = {path: (path.stat().st_uid, path.stat().st_mode) for path in other.iterdir()}
    with account():
        works = lock_data_directory(home) if name == "lock" else save_cache(home / "cache")
    assert works == (account is as_site or target != "missing")
    assert before == {path: (path.stat().st_uid, path.stat().st_mode) for path in before}
    if not works:
        assert list(other.iterdir()) == []
        assert name == "lock" or "dangling symbolic link" in caplog.text


@pytest.mark.parametrize("swapped", ["directory", "link", "marker"])
def test_root_gives_away_nothing_that_was_put_in_the_place_of_a_new_entry(home, swapped, monkeypatch):
    """A mock moves one of root's entries to the path just after root has created it."""
    (other := home.with_name("other")).mkdir()
    (other / "file").touch()
    if swapped == "marker":  # a link has redirected the file to another directory
        home.touch()
        with (other / "file").open() as created:
            inherit_owner(home, created.fileno())
    else:
        put = other.rename if swapped == "directory" else lambda path: path.symlink_to(other / "empty")
        (other / "empty").mkdir()
        monkeypatch.setattr(Path, "mkdir", lambda path: put(path))
        make_directory(home)
    assert {path.lstat().st_uid for path in home.parent.rglob("*")} == {0}


@pytest.mark.integration
@pytest.mark.skipif(not shutil.which("setpriv"), reason="needs setpriv")
@pytest.mark.parametrize("dropped", ["-chown", "-dac_override,-dac_read_search,-fowner"])
def test_root_with_fewer_capabilities_can_use_what_it_creates(home, dropped):
    home.parent.chmod(0o733)
    home.mkdir()
    home.chmod(0o777)
    os.chown(home, SITE, SITE)
    script = (
        "import os, sys; from raftstorage.client.blobs import BlobDirectory\n"
        "for path in sys.argv[1:]:\n"
        "    blobs = BlobDirectory(path, 'a', lambda oid, serial, file: os.write(file, b'x'), shared=True)\n"
        "    print(blobs.load(bytes(8), bytes(8)).read_text())"
    )
    command = ["setpriv", f"--bounding-set={dropped}", sys.executable, "-c", script, home, home.with_name("new")]
    assert subprocess.check_output(command, text=True).split() == ["x", "x"]


def test_root_changes_the_owner_of_nothing_that_exists(home):
    (home / "tmp").mkdir(parents=True)
    with open_directory(home) as blobs:
        blobs.load(p64(1), SERIAL)
    assert {path.stat().st_uid for path in (home, *home.rglob("*"))} == {0}
    home.chmod(0o755)
    with as_site(), pytest.raises(PermissionError, match=r"Give this account write access|\.layout"):
        BlobDirectory(home, CLUSTER, FakeDownloader())


def test_eviction_keeps_the_newest_files_of_the_site(home, pytestconfig):
    """Compares a random mix of owners with a model: root's files stay, and the site's oldest files go."""
    rng = random.Random(pytestconfig.getoption("seed"))
    numbers = rng.sample(range(900), 40)  # oldest first
    of_root = set(rng.sample(numbers[:25], 8))
    with as_site(), open_directory(home):
        pass
    for age, number in enumerate(numbers):
        create_files(home, [name := f"{number}/0.{SERIAL.hex()}.blob"])
        os.utime(home / name, (age, age))
        if number not in of_root:
            os.chown(home / str(number), SITE, SITE)
    with as_site(), open_directory(home, size=1000, check_percent=0):
        pass
    assert committed_oids(home) == sorted({*of_root, *numbers[-10:]})
