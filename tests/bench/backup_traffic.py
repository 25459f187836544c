"""Requests and bytes a day of an encrypted `backup --all --follow`: `python -m tests.bench.backup_traffic`.

The job runs against a mock S3 bucket under a mock clock. Each row is scaled from a sample of passes, five seconds
apart, on a backup that is a month old. Deletions are left out, because S3 does not bill them.
docs/operations/object-stores.md has the results. Use an idle machine: the mock clock also runs during a pass, so
slow passes change how many cleanups a sample has.

Each further database adds at most its own row, and a longer `--every` reduces the requests. The rows omit blobs,
which are uploaded once, and the weekly test restore, which reads the latest state.

A sample also misses the merges of large segments, and their verification. The program counts those over several
days, with one pass per ten minutes, and with all sizes divided by 100. In five such days, they download 7 to 12
times the size of the commits.

The second table counts the daily check, the daily `backup prune`, and the job's merges and cleanups between two
prunes. An unencrypted backup of 2 MB, with scaled-down limits and no blobs, stands for one of 2 GB. It gains 1% a
day, and is never packed. The program prints bytes as percentages of the size of all segments. Here, they are
rounded multiples:

    Daily task                                      LIST   PUT   GET and HEAD   Downloads   Uploads
    Check                                              1     0             22         1 x         0
    Prune to 7d,4w,12m                                15     4            125         1 x         0
    Prune to 7d, which rewrites all records           15     4            105         3 x       1 x
    The cleanup's verification after that rewrite                                     1 x

At full size, segments also take one GET per 8 MiB, and both tasks list the blobs.
"""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftstorage.client.backup import segment
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.keys import create_key_file
from raftstorage.client.backup.locations import open_store
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.prune import parse_retention
from raftstorage.ops.backups.repair import FileCheck
from raftstorage.ops.commands import backup_all

from tests.bench.harness import heading, row, run
from tests.unit.ops.backups.simulated_time import DAY
from tests.unit.ops.backups.traffic import LOCATION, PASS_SECONDS, Site

LARGE_SITE_BYTES, SCALE = 100_000_000, 100
#: The bytes that each site commits before each pass.
SITES = {"Idle": 0, "500 bytes every 5 s": 500, "100 MB a day": LARGE_SITE_BYTES * PASS_SECONDS // DAY}


@contextmanager
def open_site() -> Iterator[Site]:
    with tempfile.TemporaryDirectory() as directory:
        create_key_file(key_file := Path(directory, "key"))
        with Site(Path(directory), key_file=key_file) as site:
            yield site


def count_daily_tasks(keep: str, size: int = 2 << 20, scale: int = 1024) -> None:
    """Print the traffic of each daily task, as the mean of a week in which the backup is pruned daily."""

    def run_job() -> None:
        for _ in range(2):
            site.clock.advance(DAY / 2)
            site.grow(size // 200)
            site.run_pass(size=0)

    def check() -> None:
        FileCheck(Archive(open_store(LOCATION))).repair_all()

    def prune() -> None:
        outcome = backup_all.prune(
            BackupSet(open_store(LOCATION)), parse_retention(keep), dry_run=False, as_json=True
        )
        assert not outcome.exit_code, outcome.text

    tasks = {"job": run_job, "check": check, "prune": prune}
    totals = {name: Counter[str]() for name in tasks}
    with tempfile.TemporaryDirectory() as directory, Site(Path(directory)) as site, site.scale_down(scale):
        site.patch.setattr(segment, "FRAME_BYTES", segment.FRAME_BYTES // scale * 16)
        site.grow(size)
        site.run_pass(size=0)
        site.clock.advance(7 * DAY)
        for day in range(-9, 7):
            for name, task in tasks.items() if day >= -2 else [("job", run_job)]:
                site.bucket.counts.clear()
                downloaded = site.count_reads(task).total()
                stored = sum(part.size for part in site.backups.archive("").manifest.parts)
                if day >= 0:
                    totals[name].update(site.bucket.counts)
                    totals[name].update(
                        read=100 * downloaded // stored, written=100 * site.bucket.counts["up"] // stored
                    )
    for name, total in totals.items():
        counts = total["LIST"], total["PUT"], total["GET"] + total["HEAD"]
        row(f"{name}, {keep}", *(each / 7 for each in counts), total["read"] / 7, total["written"] / 7)


def main(passes: int = 360, warm_up: int = 120, days: int = 5) -> None:
    heading("Site", "LIST", "PUT", "GET and HEAD", "DELETE", "MB down", "of segments", "MB up")
    for name, size in SITES.items() if passes else ():
        with open_site() as site:
            site.age(is_busy=bool(size))
            site.measure_day(warm_up, size=size)
            day = site.measure_day(passes, size=size)
        requests = day["LIST"], day["PUT"], day["GET"] + day["HEAD"], day["DELETE"]
        row(name, *requests, *(day[kind] / 1e6 for kind in ("down", "segments", "up")))
    with open_site() as site, site.scale_down(SCALE):
        for number in range(1, days + 1):
            day = site.measure_day(144, 600, LARGE_SITE_BYTES // SCALE // 144)
            print(f"day {number}: {day['segments'] * SCALE / LARGE_SITE_BYTES:.1f} times the commits", flush=True)
    heading("Daily task", "LIST", "PUT", "GET and HEAD", "% down", "% up")
    for keep in "7d,4w,12m", "7d":
        count_daily_tasks(keep)


if __name__ == "__main__":
    run(main)
