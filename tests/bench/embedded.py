"""An `embedded:` database compared with a FileStorage. Both run alternately on the same disk.

    python -m tests.bench.embedded [--rounds 7] [--seconds 1] [--objects 100000] [--directory .] [--only walk]

- commit: writes and syncs one object of 200 bytes.

- at best: the fastest 1% of the commits, in alternating groups of six. Other load affects these least.

- load: `loadBefore` of uncached objects.

- walk: reads all objects of a BTree in order from a newly opened storage, through `open` and through ZODB's `DB`.

- open, close: of a new database and of a filled database, five times per round. "At best" is the fastest 10%.
  "First" is the first open in a process. Import time is excluded.

- disk: the size of a new database with one commit.

- idle: CPU time per second of an open but unused database, before and after its node enters idle mode. For a
  shared directory, it is the sum of a client and the daemon.

- shared: commits and walks of a process that shares its directory with an idle process, compared with a single
  process. With `open`, a commit is a whole `db.transaction()`.

- stolen: the share of CPU time that the virtual machine's host gave to other guests. It delays every thread
  wake-up, and therefore costs a shared directory more than a single process.

Results are medians over all rounds, and ratios compare those medians; above 1, RaftStorage is
faster. `--only` selects measurements by part of their name.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count, cycle
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import psutil
import ZODB
from BTrees.IOBTree import IOBTree
from persistent import Persistent
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_ours
from raftstorage.node.embedded.service import IDLE_AFTER_SECONDS
from transaction import TransactionManager
from ZODB.FileStorage import FileStorage
from ZODB.utils import maxtid

from tests.bench.harness import heading, measure_alternately, rate, ratio, row, run
from tests.support.embedded import owner
from tests.unit.node.embedded.other_process import sharing

Open = Callable[..., Any]
#: The number of objects that are committed and loaded individually.
OBJECTS = 2000
#: Objects per transaction when filling a database.
BATCH = 5000
#: Each open is short, and the first opens are slowed by background work left over from filling the database.
OPENS_PER_ROUND = 5
_FIRST_OPEN_SCRIPT = """
import sys, time
import raftstorage.node.embedded.node
from raftstorage.client import ClientStorage
from ZODB.FileStorage import FileStorage
place = sys.argv[1]
begun = time.perf_counter()
storage = (FileStorage if place.endswith(".fs") else ClientStorage)(place)
print(time.perf_counter() - begun)
storage.close()
"""


def embedded(path: Path, **options: Any) -> Any:
    return ClientStorage(f"embedded:{path}", **options)


def file(path: Path, **options: Any) -> Any:
    path.mkdir(exist_ok=True)
    return FileStorage(str(path / "Data.fs"))


KINDS: dict[str, Open] = {"embedded": embedded, "FileStorage": file}


class Value(Persistent):  # type: ignore[misc]
    """A small persistent object."""


class Side:
    """A database with some objects."""

    def __init__(self, storage: Any) -> None:
        self._db = ZODB.DB(storage)
        self._manager = TransactionManager()
        self._objects = [PersistentMapping(text="x" * 200) for _ in range(OBJECTS)]
        self._db.open(self._manager).root()["objects"] = self._objects
        self._manager.commit()
        self._storage, self._oids = storage, cycle([one._p_oid for one in self._objects])

    def commit(self, objects: int = 1) -> None:
        for one in self._objects[:objects]:
            one["number"] = one.get("number", 0) + 1
        self._manager.commit()

    def load(self) -> None:
        self._storage.loadBefore(next(self._oids), maxtid)

    def close(self) -> None:
        self._db.close()


class NativeSide:
    """Like `Side`, but through `open`: each commit is a transaction that begins at the latest state."""

    def __init__(self, storage: Any) -> None:
        self._db = open_ours(storage)
        with self._db.transaction() as connection:
            connection.root["one"] = PersistentMapping(text="x" * 200, number=0)

    def commit(self) -> None:
        with self._db.transaction() as connection:
            connection.root["one"]["number"] += 1

    def close(self) -> None:
        self._db.close()


def per_second(name: str, seconds: float, side: Side | NativeSide) -> float:
    work = getattr(side, name)
    return rate(lambda number: work(), seconds)


def fastest_commits(sides: dict[str, Side], seconds: float) -> list[float]:
    """Return the first percentile of the commit time of each side, in seconds."""
    times: dict[str, list[float]] = {name: [] for name in sides}
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        for name, side in sides.items():
            for _ in range(6):
                begun = time.perf_counter()
                side.commit()
                times[name].append(time.perf_counter() - begun)
    return [sorted(each)[len(each) // 100] for each in times.values()]


def fill(storage: Any, objects: int) -> None:
    with closing(ZODB.DB(storage)) as db:
        for begin in range(0, objects, BATCH):
            with db.transaction() as connection:
                tree = connection.root().setdefault("tree", IOBTree())
                for number in range(begin, min(begin + BATCH, objects)):
                    value = tree[number] = Value()
                    value.number, value.text = number, "x" * 100


def walk(ours: bool, objects: int, make: Callable[[], Any]) -> float:
    """Return the objects read per second."""
    with closing((open_ours if ours else ZODB.DB)(make())) as db, db.transaction() as connection:
        begun = time.perf_counter()
        assert sum(1 for value in connection.root()["tree"].values() if value.text) == objects
        return objects / (time.perf_counter() - begun)


def open_close_rates(make: Callable[[], Any]) -> tuple[float, float]:
    """Return the opens per second and the closes per second."""
    begun = time.perf_counter()
    storage = make()
    opened = time.perf_counter()
    storage.close()
    return 1 / (opened - begun), 1 / (time.perf_counter() - opened)


def first_open_rate(path: Path) -> float:
    """Return the opens per second for the first open in a new process."""
    location = str(path / "Data.fs") if (path / "Data.fs").exists() else f"embedded:{path}"
    return 1 / float(subprocess.check_output([sys.executable, "-c", _FIRST_OPEN_SCRIPT, location]))


def disk(make: Open, path: Path) -> int:
    """Return the bytes of disk space that a new database uses."""
    with closing(Side(make(path))):
        return sum(file.stat().st_blocks for file in path.rglob("*")) * 512


def idle(make: Open, path: Path, seconds: float) -> list[float]:
    """Return the milliseconds of CPU time per second, before and after the node enters idle mode."""
    with closing(Side(make(path))):
        server = owner(path) if make is embedded else None
        # Linux's id for the CPU-time clock of another process, as `clock_getcpuclockid` returns it.
        clocks = [time.CLOCK_PROCESS_CPUTIME_ID, *([~server << 3 | 2] if server and server != os.getpid() else [])]
        found = []
        for length in (IDLE_AFTER_SECONDS - 1.0, seconds):
            time.sleep(1.0)  # wait until the work after a commit is done, or the node is idle
            begun = sum(map(time.clock_gettime, clocks))
            time.sleep(length)
            found.append(1000 * (sum(map(time.clock_gettime, clocks)) - begun) / length)
        return found


def new(make: Open, paths: Iterator[Path]) -> Any:
    return make(next(paths))


@contextmanager
def shared(path: Path, **options: Any) -> Iterator[Any]:
    """Open a storage on a directory that another process also has open. A daemon serves both."""
    with sharing(f"embedded:{path}") as other, closing(embedded(path, **options)) as storage:
        assert other.ask("here") in ("True", "False")
        while owner(path) in (None, os.getpid(), other.process.pid):
            time.sleep(0.1)
        yield storage


def main(
    rounds: int = 7, seconds: float = 1.0, objects: int = 100_000, directory: Path = Path(), only: str = ""
) -> None:
    heading("", *KINDS, "ratio")
    psutil.cpu_times_percent()  # start the measurement interval

    def compare(name: str, sides: dict[str, Any], measure: Callable[[Any], float]) -> None:
        if only in name:
            report(name, measure_alternately(sides, measure, rounds))

    def report(name: str, found: dict[str, list[float]], unit: float = 0.0) -> None:
        medians = (median(each) for each in found.values())
        row(name, *(f"{unit / each:.1f}" if unit else each for each in medians), f"{ratio(*found.values()):.2f}")

    with ExitStack() as stack:
        path = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
        paths = (path / f"new {number}" for number in count())
        if only in "commit load":
            sides = {
                name: stack.enter_context(closing(Side(make(path / name, cache_size=0))))
                for name, make in KINDS.items()
            }
            compare("commits a second", sides, partial(per_second, "commit", seconds))
            if only in "commit":
                ours, theirs = fastest_commits(sides, 2 * rounds * seconds)
                row("commit: microseconds, at best", ours * 1e6, theirs * 1e6, f"{theirs / ours:.2f}")
            compare("loads a second", sides, partial(per_second, "load", seconds))
        full = {name: partial(make, path / f"full {name}") for name, make in KINDS.items()}
        if only in "walk open close":
            for make in full.values():
                fill(make(), objects)
        compare("walk: objects a second, open()", full, partial(walk, True, objects))
        compare("walk: objects a second, ZODB.DB", full, partial(walk, False, objects))
        fresh = {name: partial(new, make, paths) for name, make in KINDS.items()}
        for what, makers in (("new", fresh), ("full", full)):
            if only in "open close":
                lives = measure_alternately(makers, open_close_rates, OPENS_PER_ROUND * rounds)
                for at, name in enumerate(("open", "close")):
                    each = {kind: [life[at] for life in found] for kind, found in lives.items()}
                    report(f"{name}: milliseconds, {what}", each, 1000.0)
                best = {
                    kind: [quantiles(next(zip(*found, strict=True)), n=10)[-1]] for kind, found in lives.items()
                }
                report(f"open: milliseconds, {what}, at best", best, 1000.0)
        if only in "open close":
            locations = {name: path / f"full {name}" for name in KINDS}
            report(
                "open: milliseconds, full, first",
                measure_alternately(locations, first_open_rate, 2 * rounds),
                1000.0,
            )
        if only in "shared commit walk":
            locations = {name: path / f"{name} process" for name in ("shared", "lone")}
            for location in locations.values():
                fill(embedded(location), objects)
            heading("", *locations, "ratio")
            makers = {name: partial(embedded, location) for name, location in locations.items()}
            with shared(locations["shared"]):
                compare("shared: walk, objects a second, open()", makers, partial(walk, True, objects))
                compare("shared: walk, objects a second, ZODB.DB", makers, partial(walk, False, objects))
            for name, kind in (("open()", NativeSide), ("ZODB.DB", Side)):
                with (
                    shared(next(paths)) as second,
                    closing(kind(second)) as one,
                    closing(kind(embedded(next(paths)))) as single,
                ):
                    measure = partial(per_second, "commit", seconds)
                    compare(f"shared: commits a second, {name}", {"shared": one, "lone": single}, measure)
        if only in "disk":
            row("disk: KB of a new one", *(disk(make, next(paths)) / 1000 for make in KINDS.values()), "")
        if only in "idle":
            used = [idle(make, next(paths), 5 * seconds) for make in KINDS.values()]
            with shared(location := next(paths)):
                of_shared = idle(embedded, location, 5 * seconds)
            for at, when in enumerate(("after a commit", "at rest")):
                row(f"idle: processor ms a second, {when}", *(f"{each[at]:.2f}" for each in used), "")
                row(f"idle: the same, shared, {when}", f"{of_shared[at]:.2f}", "", "")
    row("stolen: percent", f"{getattr(psutil.cpu_times_percent(), 'steal', 0.0):.1f}", "", "")


if __name__ == "__main__":
    run(main)
