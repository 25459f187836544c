"""A second process that uses an `embedded:` database. It runs one command per input line and replies with one
line.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from persistent import Persistent
from raftstorage.client import open as open_database
from raftstorage.client.cluster.loop import run_in_loop, shared_loop

from tests.support.forks import ForkedPopen


class Count(Persistent):
    """Each process has its own counter, because all processes write concurrently."""

    n = 0


class Sharer:
    def __init__(self, *words: str, is_forked: bool) -> None:
        self.process = (ForkedPopen if is_forked else subprocess.Popen)(
            [sys.executable, "-c", f"from {__name__} import main; main()", *words],
            cwd=Path(__file__).parents[4],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def ask(self, what: str) -> str:
        commands, responses, errors = self.process.stdin, self.process.stdout, self.process.stderr
        assert commands is not None and responses is not None and errors is not None
        commands.write(f"{what}\n")
        commands.flush()
        return responses.readline().strip() or errors.read()


@contextmanager
def sharing(*words: str, is_forked: bool = True) -> Iterator[Sharer]:
    """Start the process. Pass `is_forked=False` if its imports or its exit matter, or for `os.waitpid`."""
    sharer = Sharer(*words, is_forked=is_forked)
    try:
        yield sharer
    finally:
        sharer.process.kill()
        sharer.process.communicate()


def _timers() -> int:
    """Return the number of timers that will wake the event loop."""
    return sum(not timer.cancelled() for timer in vars(shared_loop(runs_inline=True))["_scheduled"])


def main() -> None:
    address, *first = sys.argv[1:]
    for statement in first:
        # code from the test
        exec(statement)  # noqa: S102
    db = open_database(address)
    for line in sys.stdin:
        match line.split():
            case ["count", name]:
                with db.transaction() as connection:
                    if name not in connection.root:
                        connection.root[name] = Count()
                    connection.root[name].n += 1
                    n = connection.root[name].n
                print(n, flush=True)
            case ["names"]:
                print(*db.run(lambda connection: sorted(connection.root)), flush=True)
            case ["here"]:
                print(db.storage.cluster.local_node is not None, flush=True)
            case ["timers"]:
                print(run_in_loop(_timers, runs_inline=True), flush=True)
            case ["close"]:
                db.close()
                print(os.getpid(), flush=True)
