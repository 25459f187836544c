"""An `embedded:` directory that several processes use concurrently."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import ZODB
from raftstorage.client import (
    ClientDisconnected,
    ClientStorage,
    CommitOutcomeUnknown,
    DirectoryInUse,
    EmbeddedError,
)
from raftstorage.client import open as open_database
from raftstorage.client.cluster import embedded_cluster as embedded
from raftstorage.client.routing import commits
from raftstorage.node.datadir.identity import describe_process, find_lock_holder
from raftstorage.node.embedded import ownership
from raftstorage.node.embedded.node import DEFAULT_LIMITS
from raftstorage.node.embedded.spawn import spawn_daemon

from tests.unit.node.embedded.helpers import directory
from tests.unit.node.embedded.other_process import Count, sharing

pytestmark = pytest.mark.integration

Wait = Callable[..., Any]
#: Keeps another process from passing the directory to a daemon.
KEEP_OWNERSHIP = "from raftstorage.node.embedded import ownership; ownership.SHARED_USE_SECONDS = 600"


def owner(address: str) -> int | None:
    """Return the process that owns the directory."""
    with (directory(address) / "lock").open() as lock:
        return find_lock_holder(lock.fileno())


def test_processes_share_a_directory_and_survive_a_killed_daemon(db_address: str, wait_for: Wait) -> None:
    with open_database(db_address) as db, sharing(db_address) as other:
        with db.transaction() as connection:
            connection.root["mine"] = mine = Count()
        assert other.ask("count theirs") == "1"  # served by this process
        wait_for(lambda: db.storage.cluster.local_node is None, "a daemon to take over the directory")
        wait_for(
            lambda: "raftstorage clients --cluster embedded:" in describe_process(owner(db_address)),
            "the daemon's description to show its address",
        )
        for n in range(2, 5):
            assert other.ask("count theirs") == str(n)
            with db.transaction() as connection:
                connection.get(mine._p_oid).n += 1
                assert connection.root["theirs"].n == n
            server = wait_for(lambda: owner(db_address), "a process to own the directory")
            if server not in (os.getpid(), other.process.pid):
                os.kill(server, signal.SIGKILL)
        assert (other.ask("count theirs"), other.ask("close")) == ("5", str(other.process.pid))
        with db.transaction() as connection:
            assert (connection.root["mine"].n, connection.root["theirs"].n) == (3, 5)


def test_an_exclusive_owner_serves_only_commands(db_address: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(ownership, "FIND_TIMEOUT_SECONDS", 0.1)
    with sharing(f"raftstorage+{db_address.replace(':', '://')}?exclusive=1") as other:
        assert other.ask("count n") == "1"
        with pytest.raises(DirectoryInUse, match=f"another process: {other.process.pid} .*exclusively"):
            open_database(db_address)
        with open_database(f"unix:{directory(db_address)}/socket") as db, db.connect() as connection:
            assert connection.root["n"].n == 1
    with sharing(db_address) as other:
        assert other.ask("count n") == "2"
        with pytest.raises(DirectoryInUse, match=f"in use by another process: {other.process.pid} "):
            open_database(db_address, exclusive=True)


def test_an_unresponsive_owner_is_named_in_the_error(db_address: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(embedded, "OWNER_TIMEOUT_SECONDS", 0.5)
    with sharing(db_address, is_forked=False) as other:
        assert other.ask("count n") == "1"
        other.process.send_signal(signal.SIGSTOP)
        os.waitpid(other.process.pid, os.WUNTRACED)  # its threads may keep responding for a moment
        with pytest.raises(DirectoryInUse, match=rf"{other.process.pid} \(.*python.*\).*, which does not respond"):
            open_database(db_address)


def test_a_new_zodb_transaction_sees_the_latest_commit_of_another_process(db_address: str) -> None:
    with sharing(db_address) as other, closing(ZODB.DB(ClientStorage(db_address))) as db:
        for n in range(1, 200):
            assert other.ask("count n") == str(n)
            with db.transaction() as connection:
                assert connection.root()["n"].n == n


def test_no_transaction_begins_from_cached_state_while_the_owner_is_down(db_address: str) -> None:
    """Another process may have committed meanwhile, for example after the owner was killed."""
    with sharing(db_address, KEEP_OWNERSHIP, is_forked=False) as other:
        assert other.ask("count n") == "1"
        with open_database(db_address) as db:
            assert db.run(lambda connection: connection.root["n"].n) == 1
            other.process.send_signal(signal.SIGSTOP)
            os.waitpid(other.process.pid, os.WUNTRACED)
            db.storage.cluster.wait_timeout = 1.0
            with pytest.raises(ClientDisconnected), db.transaction():
                pytest.fail("a transaction began while the owner was down")
            db.storage.cluster.wait_timeout = 60.0
            other.process.send_signal(signal.SIGCONT)
            assert other.ask("count n") == "2"
            assert db.run(lambda connection: connection.root["n"].n) == 2


def test_a_commit_to_an_unresponsive_owner_waits_for_one_timeout_only(
    db_address: str, wait_for: Wait, monkeypatch: Any
) -> None:
    with sharing(db_address, KEEP_OWNERSHIP, is_forked=False) as other:
        assert other.ask("count n") == "1"
        with open_database(db_address, commit_timeout=1) as db:
            cluster, given = db.storage.cluster, []
            wait_for(lambda: db.run(lambda connection: None) or cluster._direct._idle, "a direct stream")
            flow = commits.commit_flow
            monkeypatch.setattr(
                commits,
                "commit_flow",
                lambda *call, **options: given.append(call[2].timeout) or flow(*call, **options),
            )
            with pytest.raises(CommitOutcomeUnknown), db.transaction() as connection:
                connection.root["n"].n += 1
                other.process.send_signal(signal.SIGSTOP)
                os.waitpid(other.process.pid, os.WUNTRACED)
            other.process.send_signal(signal.SIGCONT)
            assert given == [1], "one flow with one deadline covers all attempts, also on the direct stream"


def test_without_socket_support_the_second_process_gets_advice(db_address: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(ownership, "FIND_TIMEOUT_SECONDS", 0.1)
    directory(db_address).mkdir()
    break_socket = "from raftstorage.proto.transport import channels; channels.SOCKET_NAME = 'no/socket'"
    with sharing(db_address, break_socket, is_forked=False) as other:
        assert other.ask("count n") == "1"
        with pytest.raises(DirectoryInUse, match=rf"{other.process.pid}.*raftstorage serve --dir"):
            open_database(db_address)


def test_a_deleted_shared_directory_is_reported_immediately(
    db_address: str, wait_for: Wait, monkeypatch: Any
) -> None:
    monkeypatch.setattr(ownership, "SHARED_USE_SECONDS", 0.5)
    with open_database(db_address) as db, sharing(db_address) as other:
        assert other.ask("count n") == "1"
        wait_for(lambda: db.storage.cluster.local_node is None, "a daemon to take over the directory")
        while directory(db_address).exists():  # a node may create a file meanwhile
            shutil.rmtree(directory(db_address), ignore_errors=True)

        def refused() -> bool:
            begun = time.monotonic()
            try:
                with db.transaction() as connection:
                    connection.root["n"].n += 1
            except (EmbeddedError, CommitOutcomeUnknown) as error:  # one commit may have been in flight
                assert time.monotonic() - begun < 20, "the call waited for the node to return instead of failing"
                return f"no database in {directory(db_address)}" in str(error)
            return False

        wait_for(refused, "the deleted directory to be reported")


def test_a_path_may_exceed_the_socket_path_limit(tmp_path: Path) -> None:
    address = f"embedded:{tmp_path}/{'x' * 110}"
    with open_database(address), sharing(address) as other:
        assert other.ask("count n") == "1"


FORKS = """
import os, signal, sys
from raftstorage.client import open as open_database
from tests.unit.node.embedded.other_process import Count
db = open_database(sys.argv[1])
with db.transaction() as connection:
    connection.root["n"] = Count()
reading, writing = os.pipe()
if os.fork():
    os.read(reading, 1)
    os.kill(os.getpid(), signal.SIGKILL)
with open_database(sys.argv[1]) as own:
    for n in range(3):
        with own.transaction() as connection:
            connection.root["n"].n += 1
        if not n:
            os.write(writing, b"x")
    with own.connect() as connection:
        print(connection.root["n"].n, flush=True)
os._exit(0)
"""


def test_a_forked_child_opens_the_database_and_outlives_its_parent(db_address: str) -> None:
    """The child cannot own the directory, because RocksDB's threads exist only in the parent."""
    command, repository = [sys.executable, "-c", FORKS, db_address], Path(__file__).parents[4]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, cwd=repository)
    assert (done.returncode, done.stdout) == (-signal.SIGKILL, "3\n"), done.stderr


def test_a_daemon_that_loses_the_race_for_the_lock_is_not_an_error(db_address: str) -> None:
    """This happens when workers start together. The process that started the daemon then connects to the
    winner.
    """
    with sharing(db_address) as other:
        assert other.ask("count n") == "1"
        assert spawn_daemon(directory(db_address), DEFAULT_LIMITS, create=True) == ""
        assert owner(db_address) == other.process.pid


def test_under_uwsgi_a_daemon_serves_from_the_start(db_address: str) -> None:
    with sharing(db_address, "import types; sys.modules['uwsgi'] = types.ModuleType('uwsgi')") as other:
        assert [other.ask("here"), other.ask("count n")] == ["False", "1"]
        assert owner(db_address) != other.process.pid


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can leave files that others cannot use")
def test_root_leaves_nothing_that_locks_the_owner_out(db_address: str) -> None:
    directory(db_address).mkdir()
    os.chown(directory(db_address), 1234, 1234)
    directory(db_address).parent.chmod(0o755)
    with open_database(db_address) as db, db.transaction() as connection:
        connection.root["n"] = 1
    assert {path.stat().st_uid for path in directory(db_address).rglob("*")} == {1234}


def test_the_daemon_detaches_without_setsid_support_in_posix_spawn(db_address, monkeypatch, wait_for):
    """A mock of `posix_spawnp` behaves as it does in conda's Python."""
    real_spawn = os.posix_spawnp

    def spawn(*arguments, **options):
        if options.get("setsid"):
            raise NotImplementedError("posix_spawnp: setsid unavailable on this platform")
        return real_spawn(*arguments, **options)

    monkeypatch.setattr(os, "posix_spawnp", spawn)
    reading, writing = os.pipe()
    os.set_inheritable(writing, True)
    assert spawn_daemon(directory(db_address), DEFAULT_LIMITS, create=True) == ""
    with open_database(db_address):
        daemon = owner(db_address)
        assert os.getsid(daemon) == daemon
        os.close(writing)
        os.set_blocking(reading, False)
        assert os.read(reading, 1) == b"", "the daemon must close the descriptor that it inherited"
        os.close(reading)
    wait_for(lambda: owner(db_address) is None, "the daemon to exit")
