"""`ClientStorage("embedded:DIR")`: an in-process node that is shared and locked, and can fail without the
process.
"""

from __future__ import annotations

import errno
import gc
import os
import pwd
import queue
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
import transaction
import ZODB
from raftstorage.client import (
    ClientStorage,
    CommitOutcomeUnknown,
    DirectoryInUse,
    EmbeddedError,
    RecordTooLarge,
    StorageFull,
)
from raftstorage.node.datadir.disk_space import DiskUsage
from raftstorage.node.datadir.identity import DirectoryError, NodeDirectory, NodeIdentity
from raftstorage.node.embedded import log_writer
from raftstorage.node.embedded import node as node_module
from raftstorage.node.engine.reads.reader import Reader
from raftstorage.node.engine.types import EngineError
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind, HardState
from raftstorage.node.versions import FEATURE_LEVEL
from raftstorage.node.wal import Wal
from zc.lockfile import LockError
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import StorageError
from ZODB.utils import z64

from tests.support.commits import commit_new
from tests.unit.node.embedded.helpers import directory, locked

pytestmark = pytest.mark.integration

# ---- lifecycle -------------------------------------------------------------------------------------------------


def test_data_survives_close_and_reopen(db_address: str) -> None:
    for count in range(3):
        db = ZODB.DB(ClientStorage(db_address))
        with db.transaction() as connection:
            assert connection.root().get("count", 0) == count
            connection.root()["count"] = count + 1
        assert db.storage.getName() == db_address
        db.close()
        assert not locked(db_address)


def test_the_directory_entries_of_a_new_database_are_durable(
    db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    durable: set[str] = set()

    def sync(descriptor: int) -> None:
        if os.path.samestat(os.fstat(descriptor), directory(db_address).stat()):
            durable.update(path.name for path in directory(db_address).iterdir())

    monkeypatch.setattr(os, "fsync", sync)
    ClientStorage(db_address).close()
    assert durable >= {"node.json", "log", "db"}


def test_a_copy_of_a_database_gets_its_own_timeline(db_address: str, tmp_path: Path) -> None:
    def history(where: str) -> str:
        with closing(ClientStorage(where)) as storage:
            commit_new(storage, b"data")
        with closing(ClientStorage(where)) as storage:
            return storage.cluster.timeline_id

    ClientStorage(db_address).close()
    copy = shutil.copytree(directory(db_address), tmp_path / "copy")
    assert "" != history(db_address) != history(f"embedded:{copy}") != ""


def test_a_closed_database_releases_its_node_from_memory(db_address: str, wait_for: Callable[..., Any]) -> None:
    """A program may open thousands of directories, one for each test or each customer."""
    storage = ClientStorage(db_address)
    commit_new(storage, b"data")
    node = weakref.ref(node_module._directories[directory(db_address).resolve()].node)
    storage.close()
    del storage

    def is_released() -> bool:
        gc.collect()
        return node() is None

    wait_for(is_released, "the node to be freed")  # the thread that closed it may still be running


def test_a_small_database_uses_little_disk_space_and_has_a_short_log(db_address: str) -> None:
    storage = ClientStorage(db_address)
    commit_new(storage, b"small")
    assert sum(path.stat().st_blocks * 512 for path in directory(db_address).rglob("*")) < 2_000_000
    for _ in range(10):
        commit_new(storage, b"large" * 50_000)
    log = directory(db_address) / "log"
    assert sum(path.stat().st_size for path in log.iterdir()) > 2_500_000
    storage.close()
    assert sum(path.stat().st_size for path in log.iterdir()) < 200_000


def test_storages_of_one_process_share_the_node(db_address: str) -> None:
    first = ZODB.DB(ClientStorage(db_address))
    relative = Path(db_address.removeprefix("embedded:")).parent / "database" / ".." / "database"
    second = ZODB.DB(ClientStorage(f"embedded:{relative}"))
    with first.transaction() as connection:
        connection.root()["told"] = "by the first"
    second.storage.sync()
    with second.transaction() as connection:
        assert connection.root()["told"] == "by the first"
    first.close()
    assert locked(db_address)
    with second.transaction() as connection:
        connection.root()["told"] = "by the second, alone"
    second.close()
    assert not locked(db_address)


def test_no_port_is_opened_and_no_interpreter_setting_is_changed(db_address: str) -> None:
    def listening() -> set[object]:
        """Sockets left by earlier tests may close meanwhile."""
        found = psutil.Process().net_connections("inet")
        return {each.laddr for each in found if each.status == psutil.CONN_LISTEN}

    before, interval = listening(), sys.getswitchinterval()
    storage = ClientStorage(db_address)
    try:
        assert listening() <= before
        assert sys.getswitchinterval() == interval
    finally:
        storage.close()


def test_many_threads_open_commit_and_close_concurrently(db_address: str) -> None:
    def use(number: int) -> list[tuple[bytes, bytes]]:
        done = []
        for turn in range(4):
            storage = ClientStorage(db_address)
            data = b"%d %d" % (number, turn)
            done.append((commit_new(storage, data), data))
            storage.close()
            storage.close()  # a second close must not release another storage's handle
        return done

    with ThreadPoolExecutor(6) as pool:
        stored = [each for done in pool.map(use, range(6)) for each in done]
    assert not locked(db_address)
    storage = ClientStorage(db_address)
    assert [storage.load(oid)[0] for oid, _ in stored] == [data for _, data in stored]
    assert len({oid for oid, _ in stored}) == 24
    storage.close()


def test_a_read_only_storage_sees_committed_data(db_address: str) -> None:
    storage = ClientStorage(db_address)
    oid = commit_new(storage, b"here")
    storage.close()
    storage = ClientStorage(db_address, read_only=True)
    assert storage.load(oid)[0] == b"here"
    storage.close()


def test_limits_apply_only_while_the_database_is_open(db_address: str) -> None:
    small = ClientStorage(db_address, max_record_bytes=1000, max_transaction_bytes=1500)
    other = ClientStorage(db_address)  # inherits the current limits
    for storage in (small, other):
        with pytest.raises(RecordTooLarge, match=r"has 1001 bytes, the limit is 1000: .*--max-record-bytes"):
            commit_new(storage, b"x" * 1001)
    oid = commit_new(other, b"x" * 1000)
    ClientStorage(db_address, max_record_bytes=1000).close()
    with pytest.raises(EmbeddedError, match=f"^{directory(db_address)} .* with max_record_bytes 1000, not 2000$"):
        ClientStorage(db_address, max_record_bytes=2000)
    small.close()
    other.close()
    assert not locked(db_address)

    large = ClientStorage(db_address, max_record_bytes=20 << 20)
    again = commit_new(large, b"x" * (17 << 20))
    large.close()
    storage = ClientStorage(db_address)  # stored records may exceed the limit for new records
    assert [len(storage.load(each)[0]) for each in (oid, again)] == [1000, 17 << 20]
    storage.close()


def test_the_node_also_enforces_its_limits(db_address: str) -> None:
    storage = ClientStorage(db_address, max_record_bytes=1000)
    storage.cluster.limits.max_record_bytes = 0  # as if the client had no limits
    with pytest.raises(RecordTooLarge, match=r"record of object [0-9a-f]{16} has 1001 bytes; 1000 are allowed"):
        commit_new(storage, b"x" * 1001)
    storage.close()


# ---- rejected directories and arguments ------------------------------------------------------------------------


def test_a_directory_in_use_raises_the_usual_zodb_error() -> None:
    from raftstorage.client.storage import errors

    assert issubclass(errors.DirectoryInUse, DirectoryInUse | LockError)
    assert issubclass(errors.DirectoryInUse, StorageError)
    assert issubclass(errors.DirectoryInUse, EmbeddedError)


@pytest.mark.parametrize("name", ["embedded:", " embedded: ", "embedded://", "embedded:?read_only=1"])
def test_a_directory_is_required(name: str) -> None:
    with pytest.raises(ValueError, match="needs a directory"):
        ClientStorage(name)


@pytest.mark.parametrize(
    ("name", "right"),
    [
        ("embedded://./m", "use embedded:./m (embedded:/m for an absolute path) and "),
        ("embedded://no/such", "use embedded:no/such (embedded:/no/such for an absolute path) and "),
        ("embedded:./m?read_only=1", "pass options as arguments, or use raftstorage+embedded://./m?name=value"),
        ("embedded:///no/such?read_only=1", "use embedded:/no/such and "),
    ],
)
def test_a_directory_in_uri_form_is_rejected(
    name: str, right: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(node_module, "acquire_node", None)  # this would create it in the root directory
    with pytest.raises(ValueError, match=re.escape(right)):
        ClientStorage(name)


@pytest.mark.parametrize("name", ["embedded:/{}", "embedded://{}", "embedded:{}?read_only=1"])
def test_an_existing_database_with_a_uri_like_name_opens(
    name: str, db_address: str, open_storage: Callable[..., ClientStorage]
) -> None:
    made = directory(db_address)
    open_storage(db_address).close()
    if "?" in name:
        made.rename(f"{made}?read_only=1")
    assert len(open_storage(name.format(made))) == 0
    assert made.exists() == ("?" not in name)
    open_storage(f"embedded://{made}-new")  # an absolute path in URI form may be a new database


@pytest.mark.parametrize("size", [0, -1, (16 << 30) + 1])
def test_invalid_limits_are_rejected(db_address: str, size: int) -> None:
    with pytest.raises(ValueError, match=f"max_transaction_bytes {size} is not between 1 and 17179869184"):
        ClientStorage(db_address, max_transaction_bytes=size)
    assert not directory(db_address).exists()


def test_limits_cannot_be_set_for_a_cluster() -> None:
    with pytest.raises(ValueError, match="max_record_bytes: only valid for an embedded database"):
        ClientStorage("127.0.0.1:1", max_record_bytes=1000)


def test_a_read_only_storage_does_not_create_a_database(db_address: str) -> None:
    with pytest.raises(EmbeddedError, match="no database"):
        ClientStorage(db_address, read_only=True)
    assert not directory(db_address).exists()


def test_a_member_of_a_larger_cluster_cannot_be_embedded(db_address: str) -> None:
    identity = NodeIdentity("ab" * 16, 2, {1: "a:1", 2: "b:1", 3: "c:1"})
    opened = NodeDirectory.open(directory(db_address))
    opened.claim(identity)
    opened.close()
    with pytest.raises(EmbeddedError, match="other members"):
        ClientStorage(db_address)
    assert not locked(db_address)


def write_membership(address: str, *voters: int, level: int = 0) -> None:
    """Write a membership to the log only, as if the node was killed before it flushed its database."""
    wal = Wal.open(directory(address) / "log")
    term = max(1, wal.hard_state.term)
    membership = replace(Membership.initial(voters), level=level)
    entry = Entry(term, wal.last_index() + 1, EntryKind.MEMBERSHIP, membership.encode())
    wal.write(HardState(term, 0), [entry])
    wal.close()


def test_a_directory_of_a_newer_release_is_refused(db_address: str) -> None:
    ClientStorage(db_address).close()
    write_membership(db_address, 1, level=FEATURE_LEVEL + 1)
    with pytest.raises(EmbeddedError, match="too old"):
        ClientStorage(db_address).close()
    assert not locked(db_address)


def test_a_node_with_other_members_only_in_its_log_cannot_be_embedded(db_address: str) -> None:
    storage = ClientStorage(db_address)
    oid = commit_new(storage, b"kept")
    storage.close()
    write_membership(db_address, 1, 2)
    for _ in range(2):
        with pytest.raises(EmbeddedError, match="other members"):
            ClientStorage(db_address)
        assert not locked(db_address)
    write_membership(db_address, 1)  # the other member was removed
    storage = ClientStorage(db_address)
    assert storage.load(oid)[0] == b"kept"
    storage.close()


def test_a_node_whose_other_members_were_removed_in_its_log_can_be_embedded(db_address: str) -> None:
    opened = NodeDirectory.open(directory(db_address))
    opened.claim(NodeIdentity("ab" * 16, 1, {1: "a:1", 2: "b:1"}))
    opened.close()
    write_membership(db_address, 1)
    storage = ClientStorage(db_address)
    commit_new(storage, b"taken")
    storage.close()


def test_a_node_that_is_still_joining_cannot_be_embedded(db_address: str) -> None:
    opened = NodeDirectory.open(directory(db_address))
    opened.claim(NodeIdentity("", 0, {}))
    opened.close()
    with pytest.raises(EmbeddedError, match="has not joined a cluster"):
        ClientStorage(db_address)
    assert not locked(db_address)


def test_a_file_is_rejected_as_a_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StorageError, match="cannot be used"):
        ClientStorage(f"embedded:{tmp_path}/file")


def test_a_corrupt_database_is_rejected_and_unlocked(db_address: str) -> None:
    storage = ClientStorage(db_address)
    commit_new(storage, b"x" * 1000)
    storage.close()
    current = directory(db_address) / "db" / "CURRENT"
    content = current.read_bytes()
    current.write_bytes(b"nonsense")
    for _ in range(2):
        with pytest.raises(EmbeddedError, match=str(directory(db_address))):
            ClientStorage(db_address)
    current.write_bytes(content)
    ClientStorage(db_address).close()


# ---- node failures ---------------------------------------------------------------------------------------------


@pytest.fixture
def failing_disk(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Provide an event that makes log writes fail while it is set."""
    fails = threading.Event()
    write_many = Wal.write_many

    def write(self: Wal, *what: Any) -> None:
        write_many(self, *what)
        if fails.is_set():
            raise OSError(errno.EIO, "the sync failed")

    monkeypatch.setattr(Wal, "write_many", write)
    return fails


def test_a_failed_write_stops_the_node_but_not_the_process(db_address: str, failing_disk: threading.Event) -> None:
    storage, other = ClientStorage(db_address, cache_size=0), ClientStorage(db_address, cache_size=0)
    oid = commit_new(storage, b"before")
    failing_disk.set()
    begun = time.monotonic()
    meta = TransactionMetaData()
    storage.tpc_begin(meta)
    storage.store(oid, storage.load(oid)[1], b"unsure", "", meta)
    storage.tpc_vote(meta)
    with pytest.raises(CommitOutcomeUnknown, match="the sync failed") as unsure:
        storage.tpc_finish(meta)
    for each in (storage, other):
        with pytest.raises(EmbeddedError, match="the sync failed"):
            each.loadSerial(oid, storage.lastTransaction())
        with pytest.raises(EmbeddedError, match=str(directory(db_address))):
            each.history(oid)
    assert time.monotonic() - begun < 10  # calls must not wait for a node that will never respond

    failing_disk.clear()
    again = ClientStorage(db_address)  # even though the other storages are still open
    tid = again.commit_outcome(unsure.value)
    assert again.load(oid) == (b"unsure", tid)
    storage.close()
    other.close()
    commit_new(again, b"after")
    again.close()
    assert not locked(db_address)


def test_open_databases_resume_when_the_disk_is_writable_again(
    db_address: str, failing_disk: threading.Event, wait_for: Callable[..., Any]
) -> None:
    databases = [ZODB.DB(ClientStorage(db_address, exclusive=True)) for _ in range(2)]

    def count(db: ZODB.DB) -> int | None:
        try:
            with db.transaction() as connection:
                root = connection.root()
                root["count"] = root.get("count", 0) + 1
                return int(root["count"])
        except EmbeddedError:
            return None

    assert count(databases[0]) == 1
    failing_disk.set()
    with pytest.raises(CommitOutcomeUnknown):  # the commit took effect
        count(databases[0])
    assert count(databases[1]) is None
    failing_disk.clear()
    for expected, db in enumerate(databases, start=3):
        assert wait_for(lambda db=db: count(db), "the database to become usable again") == expected
    databases[0].close()
    assert count(databases[1]) == 5
    databases[1].close()
    assert not locked(db_address)


def test_a_directory_that_was_moved_away_and_back_is_used_again(
    db_address: str, monkeypatch: pytest.MonkeyPatch, wait_for: Callable[..., Any]
) -> None:
    monkeypatch.setattr("raftstorage.node.datadir.disk_space.POLL_INTERVAL_SECONDS", 0.05)
    storage = ClientStorage(db_address, cache_size=0)
    oid = commit_new(storage, b"before")

    def serial() -> bytes | None:
        try:
            return bytes(storage.history(oid)[0]["tid"])
        except EmbeddedError:
            return None

    was = serial()
    moved = directory(db_address).rename(directory(db_address).with_name("away"))
    wait_for(lambda: serial() is None, "the node to stop")
    assert not directory(db_address).exists()
    with pytest.raises(EmbeddedError, match="was moved or removed"):
        storage.history(oid)
    moved.rename(directory(db_address))
    wait_for(lambda: serial() == was, "the database to become usable again")
    commit_new(storage, b"after")
    storage.close()


def test_a_write_that_fails_in_a_moved_directory_names_the_cause(
    db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write fails before the periodic check of the directory runs."""
    monkeypatch.setattr("raftstorage.node.datadir.disk_space.POLL_INTERVAL_SECONDS", 3600)
    with closing(ClientStorage(db_address, cache_size=0)) as storage:
        oid = commit_new(storage, b"before")

        def move_and_fail(*arguments: object, **options: object) -> None:
            directory(db_address).rename(directory(db_address).with_name("away"))
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

        monkeypatch.setattr(Wal, "_append", move_and_fail)
        with pytest.raises((EmbeddedError, CommitOutcomeUnknown)):
            commit_new(storage, b"after")
        with pytest.raises(EmbeddedError, match="was moved or removed"):
            storage.history(oid)


def test_a_nearly_full_disk_rejects_writes_but_allows_reads(
    db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = [1 << 40]
    polls: queue.Queue[int] = queue.Queue()

    def measure(path: Path) -> DiskUsage:
        polls.put(free[0])
        return DiskUsage(free[0], 1 << 40)

    monkeypatch.setattr("raftstorage.node.datadir.disk_space.disk_usage", measure)
    monkeypatch.setattr("raftstorage.node.datadir.disk_space.POLL_INTERVAL_SECONDS", 0.05)
    db = ZODB.DB(ClientStorage(db_address))

    def write(number: int) -> None:
        with db.transaction() as connection:
            connection.root()["number"] = number

    write(1)
    free[0] = 10
    while polls.get(timeout=60) != 10:
        pass
    polls.get(timeout=60)  # the second measurement shows that the first one was processed
    db.storage.cluster.wait_timeout = db.storage.cluster.commit_timeout = 1.0
    with pytest.raises(StorageFull):
        write(2)
    db.storage.cluster.wait_timeout = db.storage.cluster.commit_timeout = 60.0
    with db.transaction() as connection:
        assert connection.root()["number"] == 1
    free[0] = 1 << 40
    write(3)
    db.close()
    db = ZODB.DB(ClientStorage(db_address))
    with db.transaction() as connection:
        assert connection.root()["number"] == 3
    db.close()


def test_an_unreadable_database_stops_the_node(db_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = ClientStorage(db_address, cache_size=0)
    oid = commit_new(storage, b"before")

    def damaged(*_: object) -> None:
        raise EngineError("the stored value is damaged")

    with monkeypatch.context() as patched:
        for name in ("load_before", "try_load"):
            patched.setattr(Reader, name, damaged)
        with pytest.raises(EmbeddedError, match="the stored value is damaged"):
            storage.load(oid)
    storage.close()
    assert not locked(db_address)
    storage = ClientStorage(db_address)
    assert storage.load(oid)[0] == b"before"
    storage.close()


def test_a_failure_during_startup(db_address: str, failing_disk: threading.Event) -> None:
    failing_disk.set()
    with pytest.raises(EmbeddedError, match="the sync failed"):
        ClientStorage(db_address)
    failing_disk.clear()
    assert not locked(db_address)
    ClientStorage(db_address).close()


def test_another_user_gets_advice_on_permissions(db_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ClientStorage(db_address).close()
    user = os.geteuid()

    def refused(path: Path, timeout: float = 0.0) -> NodeDirectory:
        raise DirectoryError(f"{path} cannot be used: Permission denied") from PermissionError()

    monkeypatch.setattr(NodeDirectory, "open", refused)
    monkeypatch.setattr(os, "geteuid", lambda: user + 1)
    with pytest.raises(
        EmbeddedError, match=f"denied. It belongs to user {pwd.getpwuid(user).pw_name}: .*write permission"
    ):
        ClientStorage(db_address)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run a process as another user")
def test_a_user_who_cannot_enter_the_directory_gets_advice() -> None:
    # Import first, because the other user may be unable to read the installation.
    program = (
        "import os, sys, raftstorage.node.embedded.node\n"
        "from raftstorage.client import ClientStorage\n"
        "ClientStorage(sys.argv[1]).close()\n"
        "os.setgroups([]); os.setgid(65534); os.setuid(65534)\n"
        "ClientStorage(sys.argv[1])"
    )
    with tempfile.TemporaryDirectory(dir="/tmp") as parent:  # other users cannot enter pytest's directories
        Path(parent).chmod(0o755)
        command = [sys.executable, "-c", program, f"embedded:{parent}/data"]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert re.search(r"EmbeddedError: .*belongs to user root: .*group", result.stderr), result.stderr


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory to any group")
def test_the_group_of_the_directory_can_use_its_socket(db_address: str) -> None:
    ClientStorage(db_address).close()
    os.chown(directory(db_address), -1, 65534)
    directory(db_address).chmod(0o770)
    with closing(ClientStorage(db_address)):
        found = (directory(db_address) / "socket").stat()
    assert (found.st_gid, found.st_mode & 0o777) == (65534, 0o660)


def test_closing_during_a_commit_does_not_report_the_commit_as_aborted(
    db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = ClientStorage(db_address)
    oid = commit_new(storage, b"before")
    entered, leave = threading.Event(), threading.Event()
    write_many = Wal.write_many

    def write(self: Wal, *what: Any) -> None:
        entered.set()
        assert leave.wait(30)
        write_many(self, *what)

    monkeypatch.setattr(Wal, "write_many", write)
    monkeypatch.setattr(log_writer, "MAX_INLINE_SYNC_SECONDS", -1.0)  # as if the disk had been slow before
    with ThreadPoolExecutor(2) as pool:
        outcome = pool.submit(commit_new, storage, b"in flight")
        assert entered.wait(30)
        closing = pool.submit(storage.close)
        with pytest.raises(CommitOutcomeUnknown, match="closed"):
            outcome.result(30)
        leave.set()
        closing.result(30)
    storage = ClientStorage(db_address)
    assert storage.load(oid)[0] == b"before"
    storage.close()


def test_an_oversized_transaction_is_rejected_as_in_a_cluster(
    db_address: str, open_storage: Callable[..., ClientStorage]
) -> None:
    storage = open_storage(db_address, max_record_bytes=1000)
    meta = TransactionMetaData()
    storage.tpc_begin(meta)
    with pytest.raises(StorageError, match="limit"):
        storage.store(storage.new_oid(), z64, b"x" * 1001, "", meta)
    storage.tpc_abort(meta)
    transaction.abort()


def test_event_loop_stalls_are_not_logged_as_warnings(db_address: str, caplog: pytest.LogCaptureFixture) -> None:
    storage = ClientStorage(db_address)
    for found in list(node_module._directories.values()):
        if found.node is not None:
            found.node.metrics.lagged(0.5)  # as caused by a CPU-bound application
    storage.close()
    assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []
