"""The persistent record cache: when the file is reused, and when it is discarded."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.cache import disk
from raftstorage.client.cache.disk import CacheFile
from raftstorage.client.cache.memory import OVERHEAD_BYTES, RecordCache, Revision
from raftstorage.node.service.rollback_detection import RollbackDetector


def t(number: int) -> bytes:
    return number.to_bytes(8)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "cache" / "records"


@pytest.fixture
def open_storage(disk_directory: Path, path: Path) -> Iterator[Callable[..., Any]]:
    opened: list[Any] = []

    def open_one(**arguments: Any) -> Any:
        arguments = {"name": "database", "cache_path": path, **arguments}
        storage = ClientStorage(f"embedded:{disk_directory}/{arguments.pop('name')}", **arguments)
        storage.cluster.local_node = None  # records from an in-process node would not be cached
        opened.append(storage)
        return storage

    yield open_one
    for storage in opened:
        storage.close()


def fill(storage: Any, **values: Any) -> None:
    database = ZODB.DB(storage)
    with database.transaction() as connection:
        connection.root().update(values)


def root(storage: Any) -> Any:
    with ZODB.DB(storage).transaction() as connection:
        return dict(connection.root())


def loads(storage: Any) -> float:
    """Return the number of loads sent to a replica."""
    return sum(
        sample.value
        for family in storage.cluster.metrics._families.seconds.collect()
        for sample in family.samples
        if sample.name.endswith("_count") and sample.labels["call"] == "load_before"
    )


@pytest.mark.integration
def test_the_next_process_reuses_the_cache(open_storage: Callable[..., Any]) -> None:
    first = open_storage()
    fill(first, n=1)
    first.close()
    second = open_storage()
    before = loads(second)
    assert root(second) == {"n": 1}
    assert loads(second) == before
    assert second.cache.statistics().hits


@pytest.mark.integration
def test_changes_by_other_clients_invalidate_the_saved_cache(open_storage: Callable[..., Any]) -> None:
    first = open_storage()
    fill(first, n=1)
    first.close()
    other = open_storage(cache_path=None)
    for n in range(2, 50):
        fill(other, n=n)
    second = open_storage()
    assert root(second) == {"n": 49}


@pytest.mark.integration
def test_a_cache_of_another_cluster_is_not_used(
    open_storage: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    first = open_storage()
    fill(first, n=1)
    first.close()
    other = open_storage(name="another", cache_path=None)
    fill(other, n=2)
    other.close()
    second = open_storage(name="another")
    assert root(second) == {"n": 2}
    assert "discarding the persistent cache" in caplog.text


@pytest.mark.integration
def test_a_cache_of_another_cluster_with_the_same_tids_is_not_used(
    open_storage: Callable[..., Any], path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Two imports of one file have the same tids, and their records differ if only one is compressed."""
    first = open_storage()
    fill(first, n=1)
    first.close()
    with closing(CacheFile.open(path)) as file:
        file.load(cache := RecordCache())
        file.save(cache, "f" * 32)
    assert list(cache) and not list(open_storage().cache)
    assert "the file belongs to another cluster" in caplog.text


@pytest.mark.integration
def test_a_cache_that_is_ahead_of_the_cluster_is_not_used(
    open_storage: Callable[..., Any], path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """This happens, for example, after the cluster is restored from a backup."""
    first = open_storage()
    fill(first, n=1)
    first.close()
    file, cache = CacheFile.open(path), RecordCache()
    assert file is not None
    origin = file.load(cache)
    assert origin is not None
    cache.start(b"\x7f" + bytes(7))
    file.save(cache, origin.database_id)
    file.close()
    second = open_storage()
    assert root(second) == {"n": 1}
    assert "discarding the persistent cache" in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("is_reported", [True, False], ids=["node reports it", "node does not"])
def test_a_cache_from_a_diverged_history_is_not_used(
    open_storage: Callable[..., Any],
    disk_directory: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    is_reported: bool,
) -> None:
    """The database was restored from a backup, and has since advanced past the cache's tid."""
    if not is_reported:  # a mock of a node that does not detect rollbacks
        monkeypatch.setattr(RollbackDetector, "was_rolled_back", mock.AsyncMock(return_value=False))
    database, backup = disk_directory / "database", disk_directory / "backup"
    first = open_storage()
    fill(first, inner=PersistentMapping(n=1))
    first.close()
    shutil.copytree(database, backup)
    lost = open_storage()
    with ZODB.DB(lost).transaction() as connection:
        connection.root()["inner"]["n"] = 2
    lost.close()
    shutil.rmtree(database)
    backup.rename(database)
    other = open_storage(cache_path=None)
    fill(other, more=1)
    other.close()
    with ZODB.DB(open_storage()).transaction() as connection:
        assert connection.root()["inner"]["n"] == 1
    assert "was rolled back" in caplog.text


@pytest.mark.integration
def test_only_one_storage_uses_the_file_at_a_time(
    open_storage: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    first = open_storage()
    second = open_storage()
    assert "another process is using the cache file" in caplog.text
    fill(second, n=1)
    assert root(first) == {"n": 1}
    second.close()
    first.close()
    assert loads(open_storage()) == loads(open_storage(cache_path=None))


@pytest.mark.integration
def test_an_unwritable_directory_disables_the_persistent_cache(
    open_storage: Callable[..., Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").touch()
    storage = open_storage(cache_path=tmp_path / "file" / "cache")
    fill(storage, n=1)
    assert "persistent cache disabled" in caplog.text


# ---- the file ----------------------------------------------------------------------------------------------


def filled() -> RecordCache:
    cache = RecordCache()
    cache.start(t(10))
    for number in range(50):
        cache.store(t(number), b"data %d" % number, t(5), t(9) if number % 2 else None, t(10))
    return cache


def current(cache: RecordCache) -> dict[bytes, Revision | None]:
    return {oid: found for oid in cache if (found := cache.current_at(oid, cache.invalidated_through))}


@pytest.fixture
def file(path: Path) -> Iterator[CacheFile]:
    opened = CacheFile.open(path)
    assert opened is not None
    yield opened
    opened.close()


def test_a_saved_cache_is_loaded(file: CacheFile) -> None:
    file.save(filled(), "cluster")
    file.save(filled(), "cluster", "its history")
    cache = RecordCache()
    assert file.load(cache) == ("cluster", t(10), "its history")
    assert current(cache) == current(filled())
    assert cache.load_before(t(4), t(11)) == Revision(b"data 4", t(5), None)


def test_saving_needs_no_shared_memory_and_recreates_a_deleted_directory(
    file: CacheFile, path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """NFS does not support shared memory, and systemd-tmpfiles deletes an idle process's files under /tmp."""
    cache = filled()
    seen: list[str] = []
    write = disk._write_records

    def record_files(*arguments: Any) -> int:
        seen.extend(each.name for each in path.parent.iterdir())
        return write(*arguments)

    monkeypatch.setattr(disk, "_write_records", record_files)
    file.save(cache, "cluster")
    assert f"{path.name}-wal" in seen
    assert f"{path.name}-shm" not in seen
    shutil.rmtree(path.parent)
    cache.store(t(100), b"new", t(10), None, t(10))
    file.save(cache, "cluster")
    again = RecordCache()
    assert file.load(again) is not None
    assert current(again) == current(cache)
    assert caplog.text == ""


def test_only_changed_records_are_written(file: CacheFile, monkeypatch: pytest.MonkeyPatch) -> None:
    """A periodic save must not rewrite the whole cache."""
    requested = []

    def record_lookup(self: RecordCache, oid: bytes, known: bytes) -> Revision | None:
        requested.append(oid)
        return current_at(self, oid, known)

    current_at = RecordCache.current_at
    file.save(filled(), "cluster")
    cache = RecordCache()
    file.load(cache)
    monkeypatch.setattr(RecordCache, "current_at", record_lookup)
    file.save(cache, "cluster")
    assert requested == []
    cache.invalidate(t(11), [t(2), t(4), t(999)])
    cache.store(t(4), b"new", t(11), None, t(11))
    cache.store(t(60), b"came", t(5), None, t(11))
    file.save(cache, "cluster")
    assert requested == [t(2), t(4), t(60)]
    again = RecordCache()
    assert file.load(again) == ("cluster", t(11), "")
    assert current(again) == current(cache)


def test_the_cache_can_change_during_a_save(file: CacheFile, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cache's lock must not be held while the records are written."""

    def overtaken(self: RecordCache, oid: bytes, known: bytes) -> Revision | None:
        assert not self._lock.locked()
        tid = t(int.from_bytes(self.invalidated_through) + 1)
        self.invalidate(tid, [t(4), t(6), t(8)])
        self.store(t(6), b"new", tid, None, tid)
        return current_at(self, oid, known)

    current_at = RecordCache.current_at
    cache = filled()
    with monkeypatch.context() as patch:
        patch.setattr(RecordCache, "current_at", overtaken)
        file.save(cache, "cluster")
    then = RecordCache()
    assert file.load(then) == ("cluster", t(10), "")
    assert current(then) == current(filled())
    file.save(cache, "cluster")
    now = RecordCache()
    assert file.load(now) == ("cluster", cache.invalidated_through, "")
    assert current(now) == current(cache)
    assert now.load_before(t(6), t(11)) is None


def test_records_that_did_not_fit_a_smaller_cache_are_removed_from_the_file(file: CacheFile) -> None:
    file.save(filled(), "cluster")
    small = RecordCache(10 * (OVERHEAD_BYTES + 10))
    file.load(small)
    small.invalidate(t(11), [t(number) for number in range(50)])
    file.save(small, "cluster")
    cache = RecordCache()
    assert file.load(cache) == ("cluster", t(11), "")
    assert current(cache) == {}


def test_cleared_records_are_removed_from_the_file(file: CacheFile) -> None:
    """Changes to objects that are not cached are not marked dirty, so their saved records could become stale."""
    cache = filled()
    file.save(cache, "cluster")
    cache.handle_missed_invalidations()
    cache.invalidate(t(11), [t(2)])
    file.save(cache, "cluster")
    again = RecordCache()
    assert file.load(again) == ("cluster", t(11), "")
    assert current(again) == {}


def test_the_usage_order_carries_over_to_the_next_process(file: CacheFile) -> None:
    cache = RecordCache(20 * (OVERHEAD_BYTES + 10))
    cache.start(t(1))
    for number in range(100):
        cache.store(t(number), bytes(10), t(1), None, t(1))
        cache.load_before(t(3), t(2))
    file.save(cache, "cluster", final=True)
    following = RecordCache(10 * (OVERHEAD_BYTES + 10))
    file.load(following)
    assert following.has(t(3), t(2))


def test_a_replaced_file_is_rewritten_in_full(file: CacheFile, path: Path) -> None:
    cache = filled()
    file.save(cache, "cluster")
    older = path.read_bytes()
    cache.invalidate(t(11), [t(2)])
    file.save(cache, "cluster")
    for exchange in (lambda: path.write_bytes(older), path.unlink):
        exchange()
        cache.invalidate(t(int.from_bytes(cache.invalidated_through) + 1), [t(4)])
        file.save(cache, "cluster")
        again = RecordCache()
        assert file.load(again) == ("cluster", cache.invalidated_through, "")
        assert current(again) == current(cache)


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE record SET data = x'00' WHERE oid = 6",
        "UPDATE record SET serial = x'0000000000000004' WHERE oid = 2",
        "UPDATE record SET serial = x'000000000000000564', data = substr(data, 2) WHERE oid = 2",  # same checksum
        "UPDATE record SET oid = 7 WHERE oid = 2",
        "DELETE FROM record WHERE oid = 6",
        "DELETE FROM meta WHERE name = 'known'",
        "UPDATE meta SET value = x'000000000000000b' WHERE name = 'known'",
        "UPDATE meta SET value = 'other' WHERE name = 'cluster_id'",
        "DELETE FROM meta WHERE name = 'cluster_id'",
        "UPDATE meta SET value = '1' WHERE name = 'format'",
        "DROP TABLE meta",
    ],
)
def test_a_modified_file_is_discarded(
    file: CacheFile, path: Path, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    file.save(filled(), "cluster")
    database = sqlite3.connect(path, isolation_level=None)
    database.execute(damage)
    database.close()
    cache = RecordCache()
    assert file.load(cache) is None
    assert cache.statistics().entries == 0
    assert "discarding the unusable cache file" in caplog.text
    file.save(filled(), "cluster")
    assert file.load(cache) == ("cluster", t(10), "")


def test_a_path_that_is_a_directory_is_logged(
    file: CacheFile, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path.mkdir()
    assert file.load(RecordCache()) is None
    assert "discarding the unusable cache file" in caplog.text
    file.save(filled(), "cluster")
    assert "failed to save the cache file" in caplog.text


def test_flipped_bits_are_detected(file: CacheFile, path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Each flipped bit is either detected or in a part of the file that is not read."""
    caplog.set_level(logging.ERROR)
    file.save(filled(), "cluster")
    intact = path.read_bytes()
    noticed = 0
    for at in range(0, len(intact), 97):
        path.write_bytes(intact[:at] + bytes([intact[at] ^ 0x10]) + intact[at + 1 :])
        cache = RecordCache()
        if file.load(cache) is None:
            noticed += 1
        else:
            assert current(cache) == current(filled())
    assert noticed > 10


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"SQLite format", b"SQLite f\0rmat"),
        (b"RSrc", b"RSrb"),
        (b"ROWID", b"\xd2OWID"),  # SQLite's error message is then not UTF-8
        (b"oid INTEGER", b"oid INTEGES"),  # every oid is then NULL
        (b"serial BLOB NOT NULL, crc32c", b"crc32c BLOB NOT NULL, serial"),
        (b"TABLE meta", b"TABLE m\xe5ta"),
    ],
)
def test_a_file_with_a_corrupt_header_or_schema_is_replaced(
    path: Path, old: bytes, new: bytes, is_open: bool
) -> None:
    cache, file = filled(), CacheFile.open(path)
    assert file is not None and file.save(cache, "cluster") and old in path.read_bytes()
    path.write_bytes(path.read_bytes().replace(old, new))
    if is_open:
        cache.invalidate(t(1000), list(cache)[:1])
        assert file.save(cache, "cluster")
    file.close()
    file = CacheFile.open(path)
    assert file is not None
    with closing(file):
        if file.load(loaded := RecordCache()) is None:
            assert not current(loaded) and file.save(cache, "cluster") and file.load(loaded)
        assert current(loaded) == current(cache)


def test_the_application_id_alone_identifies_a_corrupt_cache(path: Path) -> None:
    path.parent.mkdir()
    path.write_bytes(b"SQLite format 3".ljust(68, b"\0") + b"RSrc" + b"corrupt" * 100)
    file = CacheFile.open(path)
    assert file is not None
    with closing(file):
        assert file.load(RecordCache()) is None and file.save(filled(), "cluster")


def test_a_full_disk_only_fails_the_save(
    file: CacheFile, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_arguments: Any) -> None:
        raise sqlite3.OperationalError("database or disk is full")

    monkeypatch.setattr(CacheFile, "_write", full)
    file.save(filled(), "cluster")
    assert "failed to save the cache file" in caplog.text


def test_the_save_after_a_failed_save_drops_the_records_that_were_invalidated_before(file: CacheFile) -> None:
    cache = filled()
    assert file.save(cache, "cluster") and t(2) in current(cache)
    cache.invalidate(t(11), [t(2)])
    with mock.patch("os.open", side_effect=OSError("mock: too many open files")):
        assert not file.save(cache, "cluster")
    assert file.save(cache, "cluster")
    again = RecordCache()
    assert file.load(again) == ("cluster", t(11), "")
    assert t(2) not in current(again) and current(again) == current(cache)


KILLED = """
import os, sys
from pathlib import Path
from raftstorage.client.cache import disk
from raftstorage.client.cache.disk import CacheFile
from raftstorage.client.cache.memory import RecordCache
file = CacheFile.open(Path(sys.argv[1]))
for generation in range(1, 1_000_000):
    cache = RecordCache()
    known = generation.to_bytes(8)
    cache.start(known)
    for number in range(200):
        cache.store(number.to_bytes(8), known * 500, known, None, known)
    file.save(cache, "cluster")
    os.write(1, b"written\\n")
"""


@pytest.mark.integration
def test_a_killed_process_leaves_a_complete_save_or_nothing(path: Path) -> None:
    for round_ in range(4):
        process = subprocess.Popen([sys.executable, "-c", KILLED, str(path)], stdout=subprocess.PIPE)
        assert process.stdout is not None
        for _ in range(2 + round_):
            assert process.stdout.readline()
        os.kill(process.pid, signal.SIGKILL)
        process.wait()
        process.stdout.close()
        file = CacheFile.open(path)
        assert file is not None
        cache = RecordCache()
        origin = file.load(cache)
        if origin is not None:
            contents = current(cache)
            assert len(contents) == 200
            assert set(contents.values()) == {Revision(origin.tid * 500, origin.tid, None)}
        file.close()


def test_relative_path_survives_a_change_of_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unrelated = tmp_path / "elsewhere" / "cache"
    unrelated.parent.mkdir()
    unrelated.write_bytes(b"another file")
    monkeypatch.chdir(tmp_path)
    file = CacheFile.open(Path("cache"))
    monkeypatch.chdir(unrelated.parent)
    file.save(filled(), "cluster")
    file.close()
    assert unrelated.read_bytes() == b"another file"
    assert (tmp_path / "cache").exists()


@pytest.mark.parametrize(
    "kind",
    ["Data.fs", "disk image", "orders", "record", "meta and record", "orders in a journal", "orders, corrupt"],
)
def test_a_file_of_another_kind_is_left_alone(
    path: Path, kind: str, caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest
) -> None:
    path.parent.mkdir()
    if kind == "Data.fs":
        path.write_bytes(b"FS30" + bytes(100))
    elif kind == "disk image":
        path.write_bytes(bytes(32768) + b"CD001")
    else:
        database = sqlite3.connect(path, isolation_level=None)
        request.addfinalizer(database.close)
        database.execute(f"PRAGMA journal_mode = {'WAL' if 'journal' in kind else 'DELETE'}")
        for table in {"meta", "record", "orders"} & {*kind.replace(",", "").split()}:
            database.execute(f"CREATE TABLE {table} (number)")
        if "corrupt" in kind:
            path.write_bytes(path.read_bytes()[:100] + b"\xff" * 8092)
    before = path.read_bytes()
    assert CacheFile.open(path) is None
    assert "is not a cache file" in caplog.text
    assert path.read_bytes() == before


def test_the_journal_of_a_crashed_program_is_left_alone(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "running", isolation_level=None)) as database:
        database.executescript("CREATE TABLE orders (n); PRAGMA journal_mode = WAL; INSERT INTO orders VALUES (1)")
        files = {tmp_path / f"crashed{end}": (tmp_path / f"running{end}").read_bytes() for end in ("", "-wal")}
    for each, data in files.items():
        each.write_bytes(data)
    assert CacheFile.open(tmp_path / "crashed") is None
    assert {each: each.read_bytes() for each in files} == files


OLDER_TABLES = "CREATE TABLE meta (name, value); CREATE TABLE record (oid, serial BLOB);"


@pytest.mark.parametrize(
    ("contents", "is_cache"),
    [(bytes(100), True), ("VACUUM", True), (OLDER_TABLES, True), (f"{OLDER_TABLES} CREATE TABLE x (n)", False)],
    ids=["zeros", "no tables", "older cache", "a further table"],
)
def test_a_file_without_the_application_id_is_used_only_if_nothing_is_lost(
    path: Path, contents: bytes | str, is_cache: bool
) -> None:
    path.parent.mkdir()
    if isinstance(contents, bytes):
        path.write_bytes(contents)
    else:
        with closing(sqlite3.connect(path)) as database:
            database.executescript(contents)
    file = CacheFile.open(path)
    assert (file is not None) is is_cache
    if file is not None:
        with closing(file):
            assert file.save(filled(), "cluster")


def test_a_cache_with_unreadable_tables_is_replaced(file: CacheFile, path: Path) -> None:
    file.save(filled(), "cluster")
    path.with_name("corrupt").write_bytes(path.read_bytes()[:100] + b"\xff" * 8092)
    other = CacheFile.open(path.with_name("corrupt"))
    assert other is not None
    assert other.save(filled(), "cluster")
    other.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change owners")
def test_root_does_not_give_an_existing_file_to_the_owner_of_its_directory(file: CacheFile, path: Path) -> None:
    path.touch()
    os.chown(path.parent, 12345, 12345)
    assert file.save(filled(), "cluster")
    assert path.stat().st_uid == 0
