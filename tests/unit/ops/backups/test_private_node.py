"""`restore --dir` writes through a node process that nobody else can reach, and that never outlives it."""

from __future__ import annotations

import os
import signal
import stat
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from raftstorage.client import Blob, ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.errors import ClientDisconnected
from raftstorage.client.storage.commit import restore as bulk_restore
from raftstorage.ops.backups import private_node, restore_targets
from raftstorage.ops.backups.private_node import PrivateNode
from raftstorage.ops.backups.restore import restore_into
from raftstorage.ops.backups.restore_targets import restore_to_cluster, restore_to_directory, select_one
from raftstorage.proto import BLOB_CHUNK_BYTES

from tests.support.in_process import SECONDS, start_nodes
from tests.support.ledger import run
from tests.support.polling import wait_for
from tests.support.run_requests import list_commits

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


@pytest.fixture
def fork_private_nodes():
    """Override the fixture that would fork the nodes."""


@pytest.fixture(scope="module")
def backup(tmp_path_factory):
    """A backup that begins with packed transactions, and has blobs of each size."""
    path = tmp_path_factory.mktemp("backup")
    with open_database(address := f"embedded:{path}/data", blob_dir=path / "blobs") as db:
        for number, size in enumerate([0, 10, BLOB_CHUNK_BYTES + 1, None, None, None] * 4):
            with db.transaction() as connection:
                connection.root()[number] = number if size is None else Blob(os.urandom(size))
            if number == 12:
                db.pack()
    run("backup", path / "backup", "--cluster", address)
    return str(path / "backup")


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """The temporary directory. Its path is too long for a socket address."""
    (path := tmp_path / ("t" * 110)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(path))
    monkeypatch.setenv("TMPDIR", str(path))
    return path


def find_nodes(directory):
    """Return the pids of the private nodes below `directory`."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError, psutil.Error):
            if b"raftstorage.node.private" in path.read_bytes() and any(
                Path(file.path).is_relative_to(directory)
                for file in psutil.Process(int(path.parent.name)).open_files()
            ):
                found.append(int(path.parent.name))
    return found


def read_history(directory):
    with closing(ClientStorage(f"embedded:{directory}", blob_dir=f"{directory}-blobs")) as storage:

        def read_blob(record):
            return record.blob and Path(storage.loadBlob(record.oid, record.tid)).read_bytes()

        history = [(t.tid, t.status, [(r.oid, r.data, read_blob(r)) for r in t]) for t in storage.iterator()]
        return history, len(storage)


def on_progress(monkeypatch, callback):
    """Call `callback` whenever a transaction has been restored."""

    @contextmanager
    def track(*_):
        yield lambda *_: callback()

    monkeypatch.setattr(restore_targets, "track_restore", track)


def test_result_equals_that_of_an_embedded_node_whatever_the_environment(backup, tmp_path, temporary, monkeypatch):
    source = select_one(backup, "", "")
    restore_into(source.archive, source.point, tmp_path / "embedded")
    with monkeypatch.context() as patch:
        for name in ("CONFIG", "TLS", "TOKENS", "JOIN", "LISTEN", "METRICS", "BACKUP", "MAX_RECORD_BYTES"):
            patch.setenv(f"RAFTSTORAGE_{name}", str(tmp_path / "missing"))
        (tmp_path / "asyncio.py").write_text("raise SystemExit('imported from the working directory')")
        patch.setattr(sys, "path", ["", *map(os.path.abspath, sys.path)])
        patch.chdir(tmp_path)
        restore_to_directory([source], tmp_path / "a, b")
    assert not find_nodes(tmp_path) and not list(temporary.iterdir())
    restored = (tmp_path / "a, b").rename(tmp_path / "restored")
    assert "127.0.0.1" not in (restored / "node.json").read_text()
    history, count = read_history(restored)
    assert (history, count) == read_history(tmp_path / "embedded")
    assert {status for _, status, _ in history} == {"p", " "}
    assert sum(bool(blob) for _, _, records in history for _, _, blob in records) == 8


@pytest.mark.parametrize("has_temporary_directory", [True, False])
def test_only_this_user_can_reach_the_node(tmp_path, temporary, has_temporary_directory):
    if not has_temporary_directory:
        temporary.rmdir()
    with PrivateNode(tmp_path / "node") as node:
        assert [each.name for each in node.catalog.create(["shop"]).databases] == ["1", "shop"]
        (socket,) = (each for each in tmp_path.rglob("*") if each.is_socket())
        assert stat.S_IMODE(socket.parent.stat().st_mode) == 0o700
        (pid,) = find_nodes(tmp_path)
        descriptors = set()
        for each in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                descriptors.add(str(each.readlink()))
        tables = (table.read_text().splitlines()[1:] for table in Path(f"/proc/{pid}/net").glob("tcp*"))
        assert descriptors.isdisjoint(f"socket:[{row.split()[9]}]" for rows in tables for row in rows)
    assert not socket.parent.exists()


def test_temporary_directory_may_have_a_comma(tmp_path, monkeypatch):
    (temporary := tmp_path / "os=linux,python=3.11").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    with PrivateNode(temporary / "node") as node:
        assert [each.name for each in node.catalog.create(["shop"]).databases] == ["1", "shop"]


def test_node_that_cannot_start_gives_its_reason(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(BackupError, match=r"(?s)exit code 1.*file/node"), PrivateNode(tmp_path / "file/node"):
        pytest.fail("the block must not run without a node")


NEARLY_FULL_DISK = """
import os, sys

os.statvfs = lambda _: os.statvfs_result((4096, 4096, 1 << 20, 1 << 15, 1 << 15, 0, 0, 0, 0, 255))
print("disk: more than a pipe holds\\n" * 5000, file=sys.stderr)
"""


def test_only_the_warning_of_a_nearly_full_disk_is_shown_while_the_node_runs(tmp_path, monkeypatch, caplog):
    (tmp_path / "sitecustomize.py").write_text(NEARLY_FULL_DISK)
    monkeypatch.syspath_prepend(tmp_path)
    with PrivateNode(tmp_path / "node"):
        wait_for(lambda: caplog.messages, "the warning")
    (warning,) = caplog.messages
    assert "below the reserve" in warning and "without a deadline" in warning


def test_restored_directory_keeps_neither_the_log_nor_a_large_ballast(backup, tmp_path):
    restore_to_directory([select_one(backup, "", "")], tmp_path / "restored")
    log_bytes = sum(each.stat().st_size for each in (tmp_path / "restored/log").iterdir())
    assert log_bytes + (tmp_path / "restored/spare").stat().st_size < 1 << 20


UPLOADS_EXPIRE_AT_ONCE = """
from raftstorage.node.transactions import uploads

uploads.IDLE_TIMEOUT_MS = uploads.EXPIRY_INTERVAL_SECONDS = 0
"""


def test_restore_waits_for_a_suspended_node_and_says_so(backup, tmp_path, monkeypatch, caplog):
    (tmp_path / "sitecustomize.py").write_text(UPLOADS_EXPIRE_AT_ONCE)
    monkeypatch.syspath_prepend(tmp_path)

    def resume_on_warning(record):
        os.kill(*find_nodes(tmp_path), signal.SIGCONT)
        return True

    def suspend_once(cluster, address, call, *arguments):
        if call.kind == "commit":
            monkeypatch.setattr(Cluster, "post", post)
            timeouts.extend([cluster.wait_timeout, cluster.commit_timeout])
            os.kill(*find_nodes(tmp_path), signal.SIGSTOP)
        return post(cluster, address, call, *arguments)

    post, timeouts = Cluster.post, []
    monkeypatch.setattr(Cluster, "post", suspend_once)
    monkeypatch.setattr(bulk_restore, "STALL_WARNING_SECONDS", 0.1)
    monkeypatch.setattr(bulk_restore.log, "filters", [resume_on_warning])
    source = select_one(backup, "", "")
    assert restore_to_directory([source], tmp_path / "restored") == {"1": source.point}
    assert "waits without a deadline" in caplog.text
    assert min(timeouts) > 365 * 86_400


def test_catalog_waits_for_a_suspended_node_but_not_for_a_dead_one(tmp_path, monkeypatch):
    def resume_after_timeout(*arguments, **options):
        try:
            return call(*arguments, **options)
        except ClientDisconnected:
            for pid in find_nodes(tmp_path):
                os.kill(pid, signal.SIGCONT)
            raise

    call = Catalog._call
    monkeypatch.setattr(Catalog, "_call", resume_after_timeout)
    monkeypatch.setattr(private_node, "CATALOG_ATTEMPT_SECONDS", 0.2)
    with pytest.raises(BackupError, match="killed"), PrivateNode(tmp_path / "node") as node:
        os.kill(*find_nodes(tmp_path), signal.SIGSTOP)
        assert [each.name for each in node.catalog.create(["shop"]).databases] == ["1", "shop"]
        os.kill(*find_nodes(tmp_path), signal.SIGKILL)
        with pytest.raises(ClientDisconnected):
            node.catalog.list()
        monkeypatch.setattr(Cluster, "open", lambda *_, **__: pytest.fail("this would wait without a deadline"))
        with pytest.raises(BackupError, match="killed"), node.connect("shop"):
            pass
        node.catalog.list()


@pytest.mark.parametrize("fault", ["the node is killed", "Ctrl-C"])
def test_fault_leaves_nothing(backup, tmp_path, temporary, monkeypatch, fault):
    def fail():
        if fault == "Ctrl-C":
            raise KeyboardInterrupt
        for pid in find_nodes(tmp_path):
            os.kill(pid, signal.SIGKILL)

    on_progress(monkeypatch, fail)
    expected = (
        pytest.raises(KeyboardInterrupt) if fault == "Ctrl-C" else pytest.raises(BackupError, match="killed")
    )
    with expected:
        restore_to_directory([select_one(backup, "", "")], tmp_path / "restored")
    assert not find_nodes(tmp_path) and list(tmp_path.rglob("*")) == [temporary]


def test_node_that_does_not_stop_cleanly_fails_the_restore(tmp_path):
    with pytest.raises(BackupError, match="signal 15"), PrivateNode(tmp_path / "node"):
        os.kill(*find_nodes(tmp_path), signal.SIGTERM)


@pytest.mark.parametrize("is_refused", [False, True])
def test_the_command_starts_one_node_before_its_imports_and_leaves_none(backup, tmp_path, is_refused):
    (tmp_path / "sitecustomize.py").write_text(RECORD_STARTS)
    words = "restore", backup, f"--dir={tmp_path}" + "/restored" * (not is_refused)
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-m", "raftstorage.ops.cli", *words], env=environment, capture_output=True
    )
    assert done.returncode == 2 * is_refused, done.stderr
    assert done.stdout.count(b"start, late: False") == done.stdout.count(b"start,") == 1
    assert b"still running" not in done.stderr


RECORD_STARTS = """
import sys, warnings

warnings.simplefilter("always", ResourceWarning)
sys.addaudithook(lambda event, _: event == "subprocess.Popen" and print("start, late:", "ZODB" in sys.modules))
"""

KILLED_COMMAND = """
import os, sys
from contextlib import nullcontext
from pathlib import Path
from raftstorage.ops.backups import restore_targets as targets

targets.track_restore = lambda *_: nullcontext(lambda *_: (print(flush=True), os.read(0, 1)))
targets.restore_to_directory([targets.select_one(sys.argv[1], "", "")], Path(sys.argv[2]))
"""


def test_killed_command_leaves_no_node_and_can_be_repeated(backup, tmp_path, temporary):
    command = [sys.executable, "-c", KILLED_COMMAND, backup, tmp_path / "restored"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        assert find_nodes(tmp_path)
        process.kill()
    wait_for(lambda: not find_nodes(tmp_path), "the node to exit")
    assert not list(temporary.iterdir())
    run("restore", backup, "--dir", tmp_path / "restored")
    assert sorted(tmp_path.iterdir()) == [tmp_path / "restored", temporary]


@pytest.mark.parametrize(
    ("target", "window_bytes", "expected"),
    [("cluster", 1 << 30, 2), ("directory", 1 << 30, 5), ("directory", 1, 1)],
)
def test_only_a_private_node_gets_the_larger_window(backup, tmp_path, monkeypatch, target, window_bytes, expected):
    monkeypatch.setattr(bulk_restore, "WINDOW_TRANSACTIONS", 2)
    monkeypatch.setattr(bulk_restore, "PRIVATE_WINDOW_TRANSACTIONS", 5)
    monkeypatch.setattr(bulk_restore, "WINDOW_BYTES", window_bytes)
    post, in_flight, counts = Cluster.post, [], []

    def record_post(cluster, address, call, *arguments):
        if call.kind == "commit":
            in_flight.extend(list_commits(call.message))
            counts.append(len(in_flight))
        return post(cluster, address, call, *arguments)

    monkeypatch.setattr(Cluster, "post", record_post)
    on_progress(monkeypatch, in_flight.pop)
    if target == "directory":
        restore_to_directory([select_one(backup, "", "")], tmp_path / "restored")
    else:
        with start_nodes(tmp_path / "nodes", 1) as nodes:
            restore_to_cluster([select_one(backup, "", "")], nodes.addresses, SECONDS)
    assert max(counts) == expected
