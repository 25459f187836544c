"""Damages random bytes of tables: `python -m tests.campaigns.corruption.random_faults DIRECTORY`.

Each fault hits one of three nodes under a writer. Edits, a pack, `verify` and a restart follow. Unless an apply or
a start meets the damage, the node must heal without an operator. No operation may fail.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated

import typer
from BTrees.IOBTree import IOBTree
from persistent.mapping import PersistentMapping
from raftstorage.node.datadir.integrity_record import RECORD_FILE
from raftstorage.ops.local import ClusterError
from ZODB.blob import Blob

from tests.campaigns.corruption.application import open_database
from tests.campaigns.corruption.damage import BLOCK_BYTES, damage_file
from tests.campaigns.corruption.site import CURRENT, SECTOR, TIMEOUT_SECONDS, Cluster
from tests.campaigns.corruption.supervisor import Supervisor
from tests.campaigns.nemesis.disk import compile_shim
from tests.support.commands import run_command
from tests.support.polling import wait_for

PAGES, EDITED_PAGES, PAGES_PER_COMMIT = 5000, 150, 250
#: A node removes and compacts in the background after a pack, so it counts as settled only after this time.
QUIET_SECONDS = 3.0


class Trial(ExitStack):
    """Three nodes whose small block caches cannot hide damage."""

    def __init__(self, directory: Path, rng: random.Random) -> None:
        super().__init__()
        self.rng, self.commits = rng, 0
        self.sector = directory / "sector"
        self.sector.write_bytes(bytes(SECTOR.size))
        library = compile_shim(directory, Path(__file__).with_name("bad_sector.c"))
        self.cluster = Cluster(directory / "cluster", [CURRENT] * 3, cache_mib=1, log_keep_mib=4)
        self.cluster.variables = {
            i: {"LD_PRELOAD": str(library), "BAD_SECTOR": str(self.sector)} for i in range(3)
        }

    def start(self) -> None:
        cluster = self.enter_context(self.cluster)
        self.db = self.enter_context(open_database(cluster.addresses, cluster.certificates.operator))
        with self.db.transaction() as connection:
            connection.root.pages, connection.root.counter = IOBTree(), PersistentMapping(count=0)
        for first in range(0, PAGES, PAGES_PER_COMMIT):
            self.edit(list(range(first, first + PAGES_PER_COMMIT)))
        self.db.pack()
        assert self.verify()  # this flushes the tables
        stop = threading.Event()
        self.writer = self.enter_context(ThreadPoolExecutor(1)).submit(self.write, stop)
        self.callback(stop.set)

    def write(self, stop: threading.Event) -> None:
        while not stop.wait(0.2):
            with self.db.transaction() as connection:
                assert connection.root.counter["count"] == self.commits, "a commit is lost"
                connection.root.counter["count"] += 1
            self.commits += 1

    def edit(self, numbers: list[int]) -> None:
        with self.db.transaction() as connection:
            for number in numbers:
                page = PersistentMapping(text=self.rng.randbytes(50_000 if number % 500 == 1 else 600).hex())
                if number % 50 == 0:  # originals, and the small scales that are stored in tables
                    page["image"] = Blob(self.rng.randbytes(900_000 if number % 200 == 0 else 25_000))
                connection.root.pages[number] = page

    def verify(self) -> bool:
        access = "--cluster", self.cluster.addresses, "--tls", str(self.cluster.certificates.operator)
        return not run_command("verify", *access, timeout=TIMEOUT_SECONDS).returncode

    def damage_table(self, i: int, damage: str, undo: ExitStack) -> None:
        paths = sorted(self.cluster.node_directory(i).glob("db*/*.sst"))
        (path,) = self.rng.choices(paths, [each.stat().st_size for each in paths])
        stat, file = path.stat(), undo.enter_context(path.open("rb"))  # no new file may get this inode
        offset = self.rng.randrange(stat.st_size)
        if damage == "bit":
            damage_file(path, offset, damage)
            undo.callback(damage_file, Path(f"/proc/self/fd/{file.fileno()}"), offset, damage)
        else:
            start = offset - offset % BLOCK_BYTES
            self.set_bad_sector(stat.st_dev, stat.st_ino, start, start + BLOCK_BYTES)
            undo.callback(self.set_bad_sector, 0, 0, 0, 0)

    def set_bad_sector(self, *fields: int) -> None:
        with self.sector.open("r+b") as file:
            file.write(SECTOR.pack(*fields))

    def settle(self, i: int, supervisor: Supervisor) -> bool:
        """Wait until the node is unmarked or stays down, and return whether it runs."""
        busy_at = time.monotonic()

        def is_settled() -> bool:
            nonlocal busy_at
            if supervisor.poll(i):
                return True
            with suppress(ClusterError):
                if not self.cluster.status(i, 10).integrity.finding:
                    return time.monotonic() > busy_at + QUIET_SECONDS
            busy_at = time.monotonic()
            return False

        wait_for(is_settled, f"node {i + 1} to heal", TIMEOUT_SECONDS, 0.3)
        return self.cluster.is_running(i)

    def run_fault(self, damage: str) -> str:
        cluster, i, supervisor = self.cluster, self.rng.randrange(3), Supervisor(self.cluster)
        log_bytes = cluster.log_path(i).stat().st_size
        with ExitStack() as undo:
            self.damage_table(i, damage, undo)
            self.edit(self.rng.sample(range(PAGES), EDITED_PAGES))
            self.db.pack()
            wait_for(lambda: not self.settle(i, supervisor) or self.verify(), "intact nodes", TIMEOUT_SECONDS)
            if not supervisor.poll(i):
                is_repaired = supervisor.exits[i] or cluster.status(i, 10).integrity.repairs
                outcome = "healed" if is_repaired else "harmless"
                cluster.stop(i)
                (cluster.node_directory(i) / RECORD_FILE).unlink(missing_ok=True)  # lifts the limit on repairs
                supervisor.start(i)
            if is_down := supervisor.poll(i):
                outcome = explain_last_exit(cluster.log_path(i).read_bytes()[log_bytes:].decode())
        print(f"{damage} on node {i + 1}: {outcome}, exit codes {supervisor.exits[i]}", flush=True)
        if is_down:
            cluster.start(i)
            assert self.settle(i, Supervisor(cluster))
        return outcome


def explain_last_exit(log: str) -> str:
    if log.splitlines()[-1].startswith("raftstorage node:"):
        return "stopped at a start"
    is_apply = "node/replica/apply.py" in log.rpartition("fatal: ")[2]
    return "stopped at an apply" if is_apply else "FAILED"


def main(
    directory: Annotated[Path, typer.Argument(help="A new directory, which keeps the nodes' logs.")],
    count: Annotated[int, typer.Option(min=1, help="The faults, which alternate between bits and EIO.")] = 30,
    seed: int = 0,
) -> None:
    logging.disable(logging.WARNING)
    directory.mkdir(parents=True)
    with Trial(directory.absolute(), random.Random(seed)) as trial:
        trial.start()
        outcomes = Counter(trial.run_fault(("bit", "eio")[number % 2]) for number in range(count))
        assert trial.verify()
    trial.writer.result()
    print(f"{dict(outcomes)}; {trial.commits} commits, and no failed operation")
    raise typer.Exit("FAILED" in outcomes)


if __name__ == "__main__":
    typer.run(main)
