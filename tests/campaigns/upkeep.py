"""Checks of the upkeep jobs against SeaweedFS, which are too long for CI.

    python -m tests.campaigns.upkeep kills [--kills 50] [--outage 60]
    python -m tests.campaigns.upkeep rate [--rounds 2] [--seconds 10]

`kills` kills leaders and jobs under load, and takes the store away once. The backup must catch up within 30 s of
each fault, and a restore to the time of each fault must match the model. `rate` compares the commit rate beside
the nodes' jobs with the rate beside the same commands, run separately.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from BTrees.IOBTree import IOBTree
from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.client.backup.keys import create_key_file
from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.restore import restore_into
from raftstorage.ops.local import LocalCluster
from raftstorage.proto.stores.interface import BACKUP_KEY_VARIABLE
from transaction.interfaces import TransientError

from tests.campaigns.tier.setting import COMMAND, content, setting
from tests.support.proxy import LARGE_BUFFER_BYTES, ThreadedProxy
from tests.unit.node.upkeep.helpers import upkeep

MAX_RESUME_SECONDS, MIN_RATE_SHARE = 30, 0.8
BLOB_INTERVAL, BLOB_BYTES = 200, 100_000


def model(number):
    """Return the value that commit `number` adds."""
    return content(number, 100 if number % BLOB_INTERVAL else BLOB_BYTES)


def wait_for(condition, what):
    deadline = time.monotonic() + 180
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out waiting for {what}")
        time.sleep(0.1)
    return found


class Site(ExitStack):
    """Three nodes with the database "shop", an encrypted backup and a blob store."""

    def __init__(self, work, name, *, is_supervised=True, **more_options):
        super().__init__()
        work.enter_context(self)
        self.directory, self.key = work.directory / name, work.directory / f"{name}.key"
        create_key_file(self.key)
        self.backup, store = f"{work.location}/{name}-backup", {"blob_store": f"{work.location}/{name}-blobs"}
        options = (
            store | more_options | {"backup": self.backup, "backup_key_file": self.key, "offload_after": "5s"}
        )
        self.cluster = self.enter_context(
            LocalCluster(3, self.directory, options=options if is_supervised else store)
        )
        self.catalog = Catalog(self.cluster.addresses)
        self.catalog.create(["shop"])
        for job in () if is_supervised else ("backup", "offload"):
            command = [*COMMAND, *upkeep(**options).build_command(job, self.cluster.addresses)]
            environment = os.environ | {BACKUP_KEY_VARIABLE: str(self.key)}
            process = self.enter_context(subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL))
            self.callback(process.kill)
        self.db = self.enter_context(
            open_database(f"{self.cluster.addresses}/shop", blob_dir=self.directory / "blobs")
        )
        self.latest = 0, b""  # the number of commits, and the tid of the last
        self.commit()
        self.wait_for_backup(self.latest[1])

    def commit(self):
        number = self.latest[0]
        try:
            with self.db.transaction() as connection:
                values = connection.root().setdefault("values", IOBTree())
                values[number] = model(number) if number % BLOB_INTERVAL else Blob(model(number))
        except TransientError:  # the next call repeats this commit
            return
        self.latest = number + 1, self.db.storage.lastTransaction()

    @contextmanager
    def under_load(self, pause):
        def write():
            while not stop.wait(pause):
                self.commit()

        stop = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                yield
            finally:
                stop.set()
                writer.result()

    def shop(self):
        return self.catalog.list().databases[1]

    def wait_for_backup(self, tid):
        wait_for(lambda: any(each.tid >= tid for each in self.shop().subscribers), "the backup")

    def measure_recovery(self):
        """Wait until the backup has a commit that began after this call. Returns the seconds and that commit."""
        begun, count = time.monotonic(), self.latest[0]
        wait_for(lambda: self.latest[0] > count + 1, "a commit")
        point = self.latest
        self.wait_for_backup(point[1])
        return time.monotonic() - begun, point

    def kill_jobs(self):
        pid = self.cluster.pid(self.cluster.wait_ready())
        for child in wait_for(lambda: Path(f"/proc/{pid}/task/{pid}/children").read_text().split(), "jobs"):
            os.kill(int(child), signal.SIGKILL)

    def list_jobs(self):
        return self.cluster.status(self.cluster.wait_ready()).upkeep.state.jobs

    def matches_model(self, count, tid):
        archive = BackupSet(open_store(self.backup, self.key)).archive(self.shop().id)
        with tempfile.TemporaryDirectory(dir=self.directory) as directory:
            restore_into(archive, tid, Path(directory, "node"))
            with (
                open_database(f"embedded:{directory}/node", blob_dir=f"{directory}/blobs") as db,
                db.connect() as connection,
            ):
                values = [read_value(each) for each in connection.root["values"].values()]
        return values == [model(number) for number in range(count)]


def read_value(value):
    if isinstance(value, bytes):
        return value
    with value.open() as file:
        return file.read()


def check_kills(work, arguments):
    store = os.environ["AWS_ENDPOINT_URL"].removeprefix("http://")
    link = work.enter_context(closing(ThreadedProxy(store, buffer_bytes=LARGE_BUFFER_BYTES)))
    os.environ["AWS_ENDPOINT_URL"] = f"http://{link.address}"
    soon = time.strftime("%H:%M", time.gmtime(time.time() + 80))  # the heavy jobs meet the faults too
    site = Site(work, "kills", pack_days="5s", backup_keep="7d", upkeep_time=soon)
    recoveries = []
    with site.under_load(pause=0.05):
        for number in range(arguments.kills):
            if number == arguments.kills // 2:
                link.cut()
                time.sleep(arguments.outage)
                link.reconnect()
                recoveries.append(site.measure_recovery())
                print(f"store outage: the backup caught up after {recoveries[-1][0]:.1f} s", flush=True)
            if number % 2:
                site.cluster.kill(site.cluster.wait_ready())
            else:
                site.kill_jobs()
            with ThreadPoolExecutor(1) as pool:
                recovery = pool.submit(site.measure_recovery)
                site.cluster.start_all()
                recoveries.append(recovery.result())
    seconds = [each for each, _ in recoveries]
    work.check(
        max(seconds) <= MAX_RESUME_SECONDS,
        f"{len(seconds)} faults in {site.latest[0]} commits: the backup caught up after a median of "
        f"{statistics.median(seconds):.1f} s, and at most {max(seconds):.1f} s",
    )
    matches = [site.matches_model(*point) for _, point in recoveries]
    work.check(all(matches), f"{sum(matches)} of {len(matches)} restores match the model")
    wait_for(lambda: all(job.last_success and not job.failures for job in site.list_jobs()), "all jobs to succeed")
    work.check(site.shop().offloaded_bytes > 0, "all jobs have succeeded, and blobs are offloaded")


def check_rate(work, arguments):
    rates = {True: [], False: []}
    for number in range(2 * arguments.rounds):
        is_supervised = number % 4 in (0, 3)  # this order cancels a steady drift
        with Site(work, f"rate-{number}", is_supervised=is_supervised) as site, site.under_load(pause=0):
            count, begun = site.latest[0], time.monotonic()
            time.sleep(arguments.seconds)
            rates[is_supervised].append((site.latest[0] - count) / (time.monotonic() - begun))
    ours, separate = statistics.mean(rates[True]), statistics.mean(rates[False])
    work.check(
        ours >= MIN_RATE_SHARE * separate,
        f"{ours:.0f} commits/s beside the nodes' jobs, and {separate:.0f} beside separate commands: "
        f"{ours / separate:.0%}",
    )


def main():
    checks = {"kills": check_kills, "rate": check_rate}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("check", choices=checks)
    for name, default in (("--kills", 50), ("--outage", 60), ("--rounds", 2), ("--seconds", 10)):
        parser.add_argument(name, type=int, default=default)
    arguments = parser.parse_args()
    with setting(Path(tempfile.gettempdir())) as work:
        checks[arguments.check](work, arguments)


if __name__ == "__main__":
    main()
