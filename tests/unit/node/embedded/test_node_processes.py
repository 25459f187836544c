"""`embedded:` databases and processes: locking, exiting without a close, forking, and missing dependencies."""

from __future__ import annotations

import shutil
import subprocess
import sys
import textwrap
from typing import Any

import pytest
import ZODB
from raftstorage.client import ClientStorage, CommitOutcomeUnknown, EmbeddedError

from tests.support.commits import commit_new
from tests.unit.node.embedded.helpers import directory

pytestmark = pytest.mark.integration


def run(script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", textwrap.dedent(script), *arguments], capture_output=True, text=True, timeout=120
    )


def test_an_unsupported_platform_gives_a_clear_error(db_address: str) -> None:
    """Windows has no fcntl."""
    done = run(
        """
        import sys
        sys.modules["fcntl"] = None
        from raftstorage.client import ClientStorage
        try:
            ClientStorage(sys.argv[1])
        except ImportError as error:
            print(error)
        from raftstorage.node import __main__
        """,
        db_address,
    )
    assert done.stdout == "an embedded: storage needs Linux or macOS; this platform cannot run a node\n", (
        done.stderr
    )
    assert (done.returncode, done.stderr.splitlines()[-1]) == (1, "a storage node requires Linux or macOS")


def test_missing_node_dependencies_give_installation_advice(db_address: str) -> None:
    done = run(
        """
        import sys
        for name in ("rocksdict",): sys.modules[name] = None
        from raftstorage.client import ClientStorage
        ClientStorage(sys.argv[1])
        """,
        db_address,
    )
    assert "MissingExtra: an embedded: storage requires the node extra" in done.stderr.splitlines()[-1]
    assert "[node]" in done.stderr.splitlines()[-1]
    assert not directory(db_address).exists()


def test_a_directory_deleted_while_in_use_accepts_no_more_commits(db_address: str, wait_for: Any) -> None:
    storage = ClientStorage(db_address)
    commit_new(storage, b"before")
    while directory(db_address).exists():  # the node may create a file meanwhile
        shutil.rmtree(directory(db_address), ignore_errors=True)

    def refused() -> bool:
        try:
            commit_new(storage, b"nobody finds this again")
        except (EmbeddedError, CommitOutcomeUnknown) as error:  # one commit may have been in flight
            # The node may fail on a missing file before it notices the missing lock. The next node then finds no
            # database.
            return "was moved or removed" in str(error) or "there is no database" in str(error)
        return False

    wait_for(refused, "the node to notice the missing directory")
    storage.close()


def test_exiting_without_closing_is_silent_and_loses_nothing(db_address: str) -> None:
    done = run(
        """
        import sys, ZODB
        from raftstorage.client import ClientStorage
        db = ZODB.DB(ClientStorage(sys.argv[1]))
        with db.transaction() as connection:
            connection.root()["left"] = "open"
        """,
        db_address,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    db = ZODB.DB(ClientStorage(db_address))
    with db.transaction() as connection:
        assert connection.root()["left"] == "open"
    db.close()


def test_the_storage_can_be_closed_at_exit(db_address: str) -> None:
    done = run(
        """
        import atexit, sys, ZODB
        from raftstorage.client import ClientStorage
        db = ZODB.DB(ClientStorage(sys.argv[1]))
        with db.transaction() as connection:
            connection.root()["closed"] = "at exit"
        atexit.register(lambda: print("closed"))
        atexit.register(db.close)
        """,
        db_address,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "closed\n", "")
    db = ZODB.DB(ClientStorage(db_address))
    with db.transaction() as connection:
        assert connection.root()["closed"] == "at exit"
    db.close()


def test_a_forked_child_does_not_keep_the_directory_locked(db_address: str) -> None:
    done = run(
        """
        import os, sys
        from raftstorage.client import ClientStorage
        storage = ClientStorage(sys.argv[1])
        reading, writing = os.pipe()
        child = os.fork()
        if child == 0:
            os.close(writing)
            os.read(reading, 1)  # until the parent is through
            os._exit(0)
        storage.close()
        ClientStorage(sys.argv[1], exclusive=True).close()
        os.close(writing)
        assert os.waitpid(child, 0)[1] == 0
        """,
        db_address,
    )
    assert done.returncode == 0, done.stderr


def test_a_seeded_random_generator_is_not_disturbed(db_address: str) -> None:
    program = f"""
import random, ZODB
from raftstorage.client import ClientStorage
before = random.getstate()
db = ZODB.DB(ClientStorage({db_address!r}))
db.close()
assert random.getstate() == before
"""
    subprocess.run([sys.executable, "-c", program], check=True)
