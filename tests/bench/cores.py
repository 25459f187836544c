"""How a Plone site's saves scale if each editor has a process and a core. The cores are emulated.

    python -m tests.bench.cores DIRECTORY [--baseline PATH] [--rounds 5] [--seconds 2] [--stretch 3] [--only TEXT]

The requirements, DIRECTORY, PATH, --only and --no-peers are as for `site_work`. --seconds is the emulated length
of a round. Time is stretched by the factor --stretch for eight editors, and twice as much for sixteen: see
`core_editor`. A busy machine needs a larger factor.

After every step of a request, a process sleeps until the step has taken its stretched CPU time. Zope's pauses
before retries and the limits of reservations are stretched too, but a merge lock's lease is not. Servers, locks
and conflicts are real, but the servers' time is not stretched. Instead, every storage is charged 0.3 ms for a
load, 1 ms for a vote or a reservation, and 3 ms for a commit. This favors ZEO, which merges in its server, and
RaftStorage, which would replicate. The stretch overruns if editors wait for a real core for more than 5% of the
time.

The storages take turns, and each load begins with a round that is not counted. Each cell has the mean of the
rounds, and the lowest and highest round. At the end, editors also link pages, and the site's trees, catalog and
relation catalog are checked. The exit status is 1 if that check fails, a target is missed, or the stretch overran.
"""

from __future__ import annotations

import itertools
import os
import time
from collections import Counter
from concurrent.futures import Executor
from contextlib import ExitStack
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from tests.bench import core_editor, site_worker
from tests.bench.core_editor import RAMP_UP_SECONDS, Round
from tests.bench.harness import heading, measure_alternately, row, run
from tests.bench.site_work import BASELINE, OURS, start_workers
from tests.bench.site_worker import RELSTORAGE, ZEO

UNRESERVED = "RaftStorage, `reservations=False`"
#: The stretch has overrun if the editors waited for a real core for more than this share of their time.
MAX_LATE_SHARE = 0.05


class Work(NamedTuple):
    """A row of the table. `load` is a key of `core_editor.LOADS`."""

    name: str
    load: str
    editors: int
    storages: tuple[str, ...]


EDIT = Work("Edit different pages, 8 editors", "edit", 8, (OURS, UNRESERVED, BASELINE, ZEO, RELSTORAGE))
CROWD = Work("Edit different pages, 16 editors", "edit", 16, (OURS, BASELINE))
MIXED = Work("One creation to four edits, 8 editors", "mixed", 8, (OURS, BASELINE, ZEO, RELSTORAGE))
CREATE = Work("Create pages, 8 editors", "create", 8, (OURS, BASELINE, ZEO, RELSTORAGE))
#: The works with the same load take turns.
WORKS = (EDIT, CROWD, MIXED, CREATE)
#: RaftStorage's saves in the first work must be at least this multiple of a storage's saves in the second work.
TARGETS = (
    (EDIT, 2.3, ZEO, EDIT),
    (CROWD, 1, OURS, EDIT),
    *((work, 0.9, BASELINE, work) for work in WORKS),
)


class Team:
    """A server with the site, and its editors. The first of `workers` runs servers; the last forks."""

    def __init__(self, storage: str, editors: int, workers: list[Executor], directory: Path, stretch: float):
        self._name, self._host, self._forker = f"{storage} {editors}", workers[0], workers[-1]
        self._date = (time.time() // 60 + 1) * 60
        stretch *= editors / 8
        limit = {"nodes": 1, "max_reservation_ms": int(10_000 * stretch)}
        self.server = self._host.submit(site_worker.start_server, storage, directory, None, **limit).result()
        self.started = self._forker.submit(
            core_editor.start_team, self._name, self.server, editors, stretch, storage != UNRESERVED
        )

    def run_round(self, load: str, seconds: float) -> Counter:
        part = Round(load, RAMP_UP_SECONDS + seconds, self._date)
        counts = self._forker.submit(core_editor.run_round, self._name, part).result()
        self._date += part.seconds
        return counts

    def check_site(self, seconds: float) -> str | BaseException:
        """Link pages for a round. Return the result of the check, or its exception."""
        self.run_round("link", seconds)
        check = self._host.submit(site_worker.check_site, self.server)
        return check.exception() or check.result()


class Cell:
    """The rounds of one storage in one work."""

    def __init__(self, rounds: list[Counter], seconds: float, editors: int):
        self.rates = [each["saves"] / seconds for each in rounds]
        self.rate = round(mean(self.rates), 1)  # as printed, so that the ratios follow from the table
        self.total = sum(rounds, Counter())
        self.late_share = self.total["late"] / (len(rounds) * (RAMP_UP_SECONDS + seconds) * editors)

    def describe(self) -> dict[str, str]:
        total = self.total
        saved = max(1, total["requests"] - total["failed"])
        return {
            "saves per second": f"{self.rate} ({min(self.rates):.1f}–{max(self.rates):.1f})",  # noqa: RUF001
            "failed requests": f"{total['failed']} of {total['requests']}",
            "attempts per save": f"{total['attempts'] / saved:.2f}",
            "commits out of vote rounds": str(total["out of rounds"]) if total["votes"] else "",
            "votes per attempt": f"{total['votes'] / max(1, total['attempts']):.1f}" if total["votes"] else "",
            "overrun of the stretch": f"{self.late_share:.1%}",
        }


def report_targets(cells: dict[tuple[Work, str], Cell]) -> bool:
    """Print each target whose cells were measured, and return whether all of them are met."""
    results = []
    for work, limit, storage, other in TARGETS:
        if (work, OURS) in cells and (other, storage) in cells:
            ratio = cells[work, OURS].rate / max(0.1, cells[other, storage].rate)
            name = f"{work.name}: saves to those of {storage}{'' if other is work else ' with 8 editors'}"
            results.append((name, f"{ratio:.2f}", f"at least {limit}", ratio >= limit))
    ours = sum((cell.total for (_, storage), cell in cells.items() if storage == OURS), Counter())
    for name, key in ("Failed requests", "failed"), ("Commits out of vote rounds", "out of rounds"):
        results.append((name, ours[key], "none", not ours[key]))
    late = max(cell.late_share for cell in cells.values())
    results.append(
        ("Overrun of the stretch", f"{late:.1%}", f"at most {MAX_LATE_SHARE:.0%}", late <= MAX_LATE_SHARE)
    )
    print()
    heading("Target", "Measured", "Limit", "Met")
    for *columns, is_met in results:
        row(*columns, "yes" if is_met else "no")
    return all(each[-1] for each in results)


def main(
    directory: Path,
    baseline: Path | None = None,
    rounds: int = 5,
    seconds: float = 2,
    stretch: float = 3,
    only: str = "",
    peers: bool = True,
) -> None:
    if not (works := [each for each in WORKS if only in each.name]):
        raise SystemExit(f"no row contains {only!r}: the rows are {'; '.join(each.name for each in WORKS)}")
    began, load_average, cells = time.monotonic(), os.getloadavg()[0], {}
    with ExitStack() as stack:
        storages = (OURS, UNRESERVED, ZEO, RELSTORAGE) if peers else (OURS, UNRESERVED)
        workers = dict.fromkeys(storages, start_workers(stack, directory, None))
        if baseline is not None:
            workers[BASELINE] = start_workers(stack, directory, baseline.absolute())
        for host, forker in {tuple(each) for each in workers.values()}:
            stack.callback(lambda host=host: host.submit(site_worker.stop_servers).result())
            stack.callback(lambda forker=forker: forker.submit(core_editor.stop_teams).result())
        wanted = [(work, storage) for work in works for storage in work.storages if storage in workers]
        teams = {
            (storage, editors): Team(storage, editors, workers[storage], directory, stretch)
            for storage, editors in dict.fromkeys((storage, work.editors) for work, storage in wanted)
        }
        for team in teams.values():
            team.started.result()
        columns = [each for each in EDIT.storages if each in workers]
        heading("Work", "Unit", *columns)
        for load, group in itertools.groupby(wanted, lambda each: each[0].load):
            sides = {(work, storage): teams[storage, work.editors] for work, storage in group}
            found = measure_alternately(sides, lambda team, load=load: team.run_round(load, seconds), 1 + rounds)
            cells |= {key: Cell(each[1:], seconds, key[0].editors) for key, each in found.items()}
            for work in dict.fromkeys(work for work, _ in sides):
                described = [cells[work, each].describe() if (work, each) in cells else {} for each in columns]
                for at, unit in enumerate(described[0]):
                    row("" if at else work.name, unit, *(each.get(unit, "") for each in described))
        is_met = report_targets(cells)
        checked = teams[OURS, works[-1].editors].check_site(seconds)
    elapsed = time.monotonic() - began
    print(f"\n{checked}\n{os.cpu_count()} cores, load average {load_average:.1f} before, {elapsed:.0f} s in all.")
    raise SystemExit(not is_met or isinstance(checked, BaseException))


if __name__ == "__main__":
    run(main)
