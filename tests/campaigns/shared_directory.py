"""Processes transfer money in one `embedded:` database while the owner of its directory is repeatedly killed.

`python -m tests.campaigns.shared_directory --kills 200 --processes 8` prints the longest wait. It fails unless the
total balance is unchanged and each acknowledged transfer was committed exactly once. The killed owner is either
the daemon or a payer, which is then restarted.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from queue import Empty, Queue
from threading import Thread

from persistent import Persistent
from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database
from ZODB.POSException import ConflictError

from tests.support.embedded import owner

ROOT = Path(__file__).parents[2]
ACCOUNTS, BALANCE = 100, 1000
#: Maximum number of transfers between two kills.
BETWEEN = 200
#: The number of transfers in one hour, at five per second.
HOUR = 18_000
#: The run fails if no payer reports for this long.
SILENCE_SECONDS = 60.0


class Account(Persistent):  # type: ignore[misc]
    balance = BALANCE


class Book(Persistent):  # type: ignore[misc]
    """How many transfers one payer has made."""

    transfers = 0


class Failed(Exception):
    """A guarantee was violated."""


def pay(db_address: str, name: str, seed: int) -> None:
    """Make transfers until SIGTERM.

    First report this payer's stored transfer count. Then report the duration and number of each transfer, or the
    number -1 after a conflict.
    """
    over: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, frame: over.append(number))
    rng = random.Random(seed)
    with open_database(db_address) as db:
        with db.connect() as connection:
            report("begins", connection.root["books"][name].transfers)
        while not over:
            a, b = rng.sample(range(ACCOUNTS), 2)
            begun = time.monotonic()
            try:
                with db.transaction() as connection:
                    accounts, book = connection.root["accounts"], connection.root["books"][name]
                    accounts[a].balance -= 1
                    accounts[b].balance += 1
                    book.transfers += 1
                    made = book.transfers
            except ConflictError:
                made = -1
            report(time.monotonic() - begun, made)


def report(what: float | str, made: int) -> None:
    """Report without buffering, because this process may be killed at any time."""
    os.write(1, f"{what} {made}\n".encode())


class Payer:
    """A payer process. Its output lines are put into the queue `told`, followed by None."""

    def __init__(self, name: str, directory: Path, seed: int, reports: Queue[tuple[Payer, str | None]]) -> None:
        self.name = name
        self.pays = False
        command = [sys.executable, "-m", __name__, "--pay", name]
        command += ["--directory", str(directory), "--seed", str(seed)]
        self.process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
        self._reports = reports
        self._listener = Thread(target=self._listen, daemon=True)
        self._listener.start()

    def wait(self) -> int:
        """Wait until the process has exited and all its output is queued. Return its exit status."""
        self._listener.join()
        return self.process.wait()

    def _listen(self) -> None:
        with self.process.stdout as lines:  # type: ignore[union-attr]
            for line in lines:
                self._reports.put((self, line))
        self._reports.put((self, None))


class Campaign:
    def __init__(self, directory: Path, payers: int, seed: int) -> None:
        self.longest = 0.0, 0.0  # the longest wait, and the load average at that time
        self.killed = {"server": 0, "payer": 0}
        self.made = dict.fromkeys(map(str, range(payers)), 0)
        self._directory = directory
        self._address = f"embedded:{directory}"
        self._rng = random.Random(seed)
        self._reports: Queue[tuple[Payer, str | None]] = Queue()
        self._payers: dict[int, Payer] = {}
        self._stopping = False

    def run(self, kills: int, between: int, hours: int = 0) -> None:
        """Kill the owner `kills` times, at most `between` transfers apart. `hours` of the kills wait for HOUR
        transfers.
        """
        with open_database(self._address) as db, db.transaction() as connection:
            connection.root["accounts"] = PersistentMapping({n: Account() for n in range(ACCOUNTS)})
            connection.root["books"] = PersistentMapping({name: Book() for name in self.made})
        try:
            for name in self.made:
                self._start(name)
            late = self._rng.sample(range(kills), hours)
            for number in range(kills):
                for _ in range(HOUR if number in late else self._rng.randrange(between)):
                    self._process_report()
                self._kill()
            while not all(payer.pays for payer in self._payers.values()):
                self._process_report()
            self._stopping = True
            for payer in self._payers.values():
                payer.process.terminate()
            while self._payers:
                self._process_report()
        finally:
            for payer in self._payers.values():
                payer.process.kill()
                payer.process.wait()
        self._check()

    def _start(self, name: str) -> None:
        payer = Payer(name, self._directory, self._rng.randrange(1 << 30), self._reports)
        self._payers[payer.process.pid] = payer

    def _process_report(self) -> None:
        """Process the next report from a payer."""
        try:
            payer, line = self._reports.get(timeout=SILENCE_SECONDS)
        except Empty:
            raise Failed(f"nobody has paid for {SILENCE_SECONDS} s") from None
        name, process = payer.name, payer.process
        if line is None:
            if self._payers.pop(process.pid, None) is not None and (process.wait() or not self._stopping):
                raise Failed(f"payer {name} has ended with {process.returncode}")
            return
        waited, event = line.split()
        made, known = int(event), self.made[name]
        payer.pays = True
        if waited == "begins":
            if not 0 <= made - known <= 1:  # a transfer may have been in flight when it was killed
                raise Failed(f"payer {name} was told of {known} transfers, and {made} are there")
        elif made not in (-1, known + 1):
            raise Failed(f"payer {name} made transfer {made} after {known}")
        else:
            self.longest = max(self.longest, (float(waited), os.getloadavg()[0]))
        self.made[name] = max(known, made)

    def _kill(self) -> None:
        """Kill the directory's owner. In half of the cases, first wait until the daemon is the owner."""
        server_only = self._rng.random() < 0.5
        while (found := owner(self._directory)) is None or (server_only and found in self._payers):
            self._process_report()
        payer = self._payers.pop(found, None)
        os.kill(found, signal.SIGKILL)
        self.killed["server" if payer is None else "payer"] += 1
        if payer is not None:
            payer.wait()
            self._start(payer.name)

    def _check(self) -> None:
        with open_database(self._address) as db, db.connect() as connection:
            total = sum(account.balance for account in connection.root["accounts"].values())
            made = {name: book.transfers for name, book in connection.root["books"].items()}
        if total != ACCOUNTS * BALANCE:
            raise Failed(f"{ACCOUNTS * BALANCE} were there, and {total} are")
        if made != self.made:
            raise Failed(f"payers were told of {self.made} transfers, and {made} are there")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--processes", type=int, default=8)
    parser.add_argument("--between", type=int, default=BETWEEN, help="transfers between two kills, at most")
    parser.add_argument("--hours", type=int, default=2, help=f"kills that come after {HOUR} transfers")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--directory", type=Path)
    parser.add_argument("--pay", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.pay is not None:
        pay(f"embedded:{given.directory}", given.pay, given.seed)
        return
    directory = given.directory or Path(tempfile.mkdtemp(prefix="shared-directory-"))
    campaign = Campaign(directory / "database", given.processes, given.seed)
    print(f"seed {given.seed}, in {directory}", flush=True)
    campaign.run(given.kills, given.between, given.hours)
    wait, load = campaign.longest
    print(
        f"{sum(campaign.made.values())} transfers, killed {campaign.killed}, "
        f"longest wait {wait:.2f} s at a load of {load:.0f}"
    )
    shutil.rmtree(directory)


if __name__ == "__main__":
    from tests.campaigns import shared_directory  # pickle the classes under an importable module name

    shared_directory.main()
