"""No database is harmed if a directory is moved, removed or copied between writes or after its users have left."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from raftstorage.client import open as open_database
from raftstorage.node.engine.types import EngineError

from tests.support.embedded import owner
from tests.unit.node.embedded.helpers import directory, locked
from tests.unit.node.embedded.other_process import sharing

pytestmark = pytest.mark.integration

Wait = Callable[..., Any]
#: Makes a process leave the directory to a daemon.
FORCE_DAEMON = "import sys; sys.modules['uwsgi'] = sys"


def write(address: str, name: str) -> None:
    with open_database(address) as db, db.transaction() as connection:
        connection.root[name] = 1


def names(path: Path) -> list[str]:
    with open_database(f"embedded:{path}") as db, db.transaction() as connection:
        return sorted(connection.root)


@pytest.fixture
def swap(db_address: str) -> Callable[[], Path]:
    """Replace the directory with another database, and return the new path of the original."""
    path = directory(db_address)
    for name in "ab":  # so that it has table files as well as a log
        write(f"{db_address}.other", name)
    open_database(
        db_address
    ).close()  # a new database writes a table when it opens, and that write cannot be stopped

    def swap_() -> Path:
        old = path.rename(f"{path}.old")
        Path(f"{path}.other").rename(path)
        return old

    return swap_


def test_a_single_process_closes_the_replaced_database_and_opens_the_new_one(
    db_address: str, swap: Callable[[], Path]
) -> None:
    db = open_database(db_address)
    with db.transaction() as connection:
        connection.root["mine"] = 1
    old = swap()
    with suppress(EngineError):  # raised unless the node has already failed for this reason
        db.close()
    assert names(directory(db_address)) == ["a", "b"]
    with sharing(
        f"embedded:{shutil.copytree(old, f'{old}.copy', ignore=shutil.ignore_patterns('socket'))}"
    ) as other:
        assert other.ask("names") == "mine"


def test_a_single_process_exits_without_closing_the_replaced_database(
    db_address: str, swap: Callable[[], Path]
) -> None:
    with sharing(db_address, is_forked=False) as other:
        assert other.ask("count n") == "1"
        old = swap()
        other.process.communicate()
    assert (names(old), names(directory(db_address))) == (["n"], ["a", "b"])


def test_a_daemon_whose_clients_were_killed_shuts_down_in_its_own_directory(
    db_address: str, swap: Callable[[], Path], wait_for: Wait
) -> None:
    with sharing(db_address, FORCE_DAEMON) as other:
        assert other.ask("count n") == "1"
        server = psutil.Process(owner(directory(db_address)))
        assert Path(server.cwd()) == directory(db_address).resolve(), "the daemon must run inside its directory"
        os.kill(server.pid, signal.SIGSTOP)
    try:
        old = swap()
    finally:
        os.kill(server.pid, signal.SIGCONT)
    wait_for(lambda: not locked(f"embedded:{old}"), "the daemon to exit")
    assert (names(old), names(directory(db_address))) == (["n"], ["a", "b"])


def test_the_last_client_waits_until_the_daemon_has_closed_the_database(db_address: str) -> None:
    socket = directory(db_address) / "socket"
    with sharing(db_address, FORCE_DAEMON) as first, sharing(db_address, FORCE_DAEMON) as second:
        # Wait until both have opened the database, because creating the root conflicts with the first count.
        assert (first.ask("here"), second.ask("here")) == ("False", "False")
        assert (first.ask("count n"), second.ask("count n")) == ("1", "2")
        server = owner(directory(db_address))
        assert first.ask("close") == str(first.process.pid)
        assert second.ask("count n") == "3"
        assert owner(directory(db_address)) == server
        assert second.ask("close") == str(second.process.pid)
        assert not socket.exists(), "the daemon must remove its socket before close returns"
