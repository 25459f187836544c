"""An embedded database survives kills, and can alternate between embedded and served use."""

from __future__ import annotations

import random
import re
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.local import free_ports

from tests.support.command_helpers import read_until
from tests.support.membership import raftstorage

WRITER = textwrap.dedent(
    """
    import sys, threading, transaction, ZODB
    from raftstorage.client import ClientStorage

    db = ZODB.DB(ClientStorage(sys.argv[1]))
    with db.transaction() as connection:
        for name in "ab":
            connection.root().setdefault(name, 0)

    def write(name):
        manager = transaction.TransactionManager()
        connection = db.open(manager)
        while True:
            connection.root()[name] += 1  # one of the two threads conflicts, again and again
            number = connection.root()[name]
            try:
                manager.commit()
            except transaction.interfaces.TransientError:
                manager.abort()
            else:
                sys.stdout.write(f"{name} {number}\\n")
                sys.stdout.flush()

    for name in "ab":
        threading.Thread(target=write, args=(name,)).start()
    """
)


@contextmanager
def process(*args: str) -> Iterator[subprocess.Popen[str]]:
    started = subprocess.Popen([sys.executable, *args], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        yield started
    finally:
        started.kill()
        started.communicate()


def test_nothing_acknowledged_is_lost_when_the_application_is_killed(
    disk_directory: Path, rng: random.Random
) -> None:
    db_address = f"embedded:{disk_directory}/database"
    reported = {"a": 0, "b": 0}
    for _ in range(4):
        with process("-c", WRITER, db_address) as writer:
            assert writer.stdout is not None
            left = rng.randrange(1, 80)
            for line in writer.stdout:
                name, number = line.split()
                reported[name] = int(number)
                left -= 1
                if left == 0:
                    writer.send_signal(signal.SIGKILL)
            assert writer.wait(60) == -signal.SIGKILL, writer.stderr and writer.stderr.read()
        db = ZODB.DB(ClientStorage(db_address))
        with db.transaction() as connection:
            found = {name: connection.root()[name] for name in reported}
        db.close()
        for name, number in reported.items():
            assert number <= found[name] <= number + 1  # one commit may have been in flight
        reported = found


def test_a_database_is_embedded_and_served_in_turn(disk_directory: Path) -> None:
    directory = disk_directory / "database"
    for round_number in range(2):
        db = ZODB.DB(ClientStorage(f"embedded:{directory}"))
        with db.transaction() as connection:
            assert connection.root().get("turns", 0) == 2 * round_number
            connection.root()["turns"] = 2 * round_number + 1
        status, _, err = raftstorage("serve", "--dir", str(directory))
        assert (status, "in use by another process" in err) == (5, True), err
        db.close()

        address = f"127.0.0.1:{free_ports(1)[0]}"  # a different port each time
        args = ["serve", "--dir", str(directory), "--listen", address, "--lease-ms", "5000"]
        with process("-m", "raftstorage.ops.cli", *args) as node:
            assert node.stdout is not None
            address_shown = read_until(node.stdout, r'ClientStorage\("(.*)"\)')[1]
            assert address_shown == address
            db = ZODB.DB(ClientStorage(address_shown))
            with db.transaction() as connection:
                assert connection.root()["turns"] == 2 * round_number + 1
                connection.root()["turns"] = 2 * round_number + 2
            db.close()
            node.send_signal(signal.SIGINT)
            assert node.wait(60) == 0


def test_serve_errors_are_one_line(tmp_path: Path) -> None:
    for args, status, reason in (
        (["--listen", "0.0.0.0:7441"], 2, "--advertise"),
        (["--listen", "127.0.0.1:0"], 2, "port 0"),
        (["--lease-ms", "0"], 2, "--lease-ms"),
        (["--nonsense"], 2, "--nonsense"),
        (["--dir", "/dev/null"], 5, "/dev/null"),
    ):
        found, _, err = raftstorage("serve", "--dir", str(tmp_path / "node"), *args)
        assert found == status, err
        assert re.fullmatch(r"raftstorage node: .*\n", err), err
        assert reason in err
