"""The steps, measures and checks of `python -m tests.campaigns.life`."""

import argparse
import hashlib
import json
import os
import random
import sys
import threading
import time
import urllib.request
from collections import deque
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from pathlib import Path

import sitecustomize as clock
import transaction
import ZODB
from BTrees.IOBTree import IOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client import BackupStorage, ClientStorage
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.keys import create_key_file
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.set_index import SetIndex
from raftstorage.node.engine.store.blob_files import SUFFIX as LINK_SUFFIX
from raftstorage.ops.admin.leader import call_leader
from raftstorage.ops.certificates.authority import Authority
from raftstorage.ops.output.errors import ClusterError, CommandError
from raftstorage.proto.admin_pb2 import TransferLeaderRequest
from raftstorage.proto.stores.interface import BACKUP_KEY_VARIABLE
from ZODB.blob import Blob
from ZODB.POSException import ConflictError

from tests.campaigns.life.verdict import LOG_KEEP_MIB, MIN_EVENTS, judge_samples
from tests.support.commands import COMMAND, ForkedCluster, ForkedProcess, run_command, start_fork_server
from tests.support.memory import read_memory_field
from tests.support.mock_bucket import Bucket, serve_bucket
from tests.support.polling import wait_for

DAY, MIB, TIMEOUT_SECONDS = 86_400, 1 << 20, 180
LOCATION, KEPT_MONTHS = "s3://backups/site", 12
DOCUMENTS, FILES, FILE_BYTES = 100, 8, 300_000
#: The first steps have nothing to pack or prune.
STEPS = MIN_EVENTS + 12
#: Steps between two restarts of node 2 or 3, and between two verifications and test restores.
RARE_STEPS = 25


def measure_process(name, pid):
    return {
        f"{name} MiB": read_memory_field(pid, "RssAnon") / MIB,
        f"{name} descriptors": len(list(Path(f"/proc/{pid}/fd").iterdir())),
        f"{name} threads": len(list(Path(f"/proc/{pid}/task").iterdir())),
    }


def measure_directory(name, directory, skipped_suffixes=()):
    sizes = {}  # by inode, so that hard links count once
    for folder, _, names in os.walk(directory):
        for each in (each for each in names if not each.endswith(skipped_suffixes)):
            with suppress(FileNotFoundError):
                status = Path(folder, each).lstat()
                sizes[status.st_ino] = status.st_size
    return {f"{name} files": len(sizes), f"{name} MiB": sum(sizes.values()) / MIB}


def read_state(db):
    """Return a digest of all documents and their blobs."""
    total = hashlib.sha256()
    with db.transaction() as connection:
        for document in connection.root()["documents"].values():
            total.update(document["text"])
            if "file" in document:
                with document["file"].open() as file:
                    total.update(file.read())
    return total.hexdigest()


class Site(ExitStack):
    def __init__(self, home):
        super().__init__()
        self.home, self.bucket, self.rng = home, Bucket(), random.Random(1)
        self.problems = []
        self.packs, self.prunes = set(), set()  # the tids and times that the node and the backup have recorded
        self.states = []  # the time and the digest of the state at the end of each step

    def start(self):
        home = self.home
        start_fork_server()
        authority = Authority(home / "certs")
        authority.create_authority(36500)
        for name, role in ("node", "peer"), ("app", "writer/1"), ("operator", "operator"):
            authority.issue(name, roles=[role], days=30000)
        create_key_file(home / "key")
        os.environ |= self.enter_context(serve_bucket(self.bucket))
        os.environ["RAFTSTORAGE_TLS"] = str(home / "certs/operator")
        options = {"log_keep_mib": LOG_KEEP_MIB, "cache_mib": 16}
        self.cluster = self.enter_context(
            ForkedCluster(
                3, home / "cluster", tls=home / "certs/node", start_timeout=TIMEOUT_SECONDS, options=options
            )
        )
        os.environ[BACKUP_KEY_VARIABLE] = str(home / "key")
        self.nodes = "--cluster", self.cluster.addresses
        self.db = self.enter_context(closing(self.open_database("blobs")))
        with self.db.transaction() as connection:
            connection.root()["documents"] = IOBTree({each: self.make_document(each) for each in range(DOCUMENTS)})
        follow = "--all", "--follow", "--every=1", "--expect-every=1h"
        self.job = ForkedProcess(COMMAND, ["backup", "make", LOCATION, *self.nodes, *follow], home / "backup.log")
        self.callback(self.job.kill)
        threading.Thread(target=deque, args=(self.job.stdout, 0), daemon=True).start()  # or the pipe fills
        self.backups = SetIndex(open_store(LOCATION))

    def open_database(self, blob_dir):
        options = {"blob_dir": str(self.home / blob_dir), "blob_cache_size": 5 * MIB, "consistency": "latest"}
        tls = str(self.home / "certs/app")
        return ZODB.DB(ClientStorage(self.cluster.addresses, tls=tls, wait_timeout=TIMEOUT_SECONDS, **options))

    def make_document(self, number):
        file = {"file": Blob(self.rng.randbytes(FILE_BYTES))} if number < FILES else {}
        return PersistentMapping(text=self.rng.randbytes(1000), **file)

    def change(self, connection, number):
        """Change a document, or replace it, which leaves garbage."""
        documents = connection.root()["documents"]
        if self.rng.random() < 0.5:
            documents[number] = self.make_document(number)
        elif number < FILES:
            with documents[number]["file"].open("w") as file:
                file.write(self.rng.randbytes(FILE_BYTES))
        else:
            documents[number]["text"] = self.rng.randbytes(1000)

    def commit(self, db, *, has_blob=False):
        manager = transaction.TransactionManager()
        number = self.rng.randrange(FILES) if has_blob else self.rng.randrange(FILES, DOCUMENTS)
        with closing(db.open(manager)) as connection:
            manager.run(lambda: self.change(connection, number), tries=10)

    def lose_conflict(self):
        manager = transaction.TransactionManager()
        with closing(self.db.open(manager)) as connection:
            self.change(connection, 0)
            connection.root()["documents"][FILES]["text"] = b"loser"
            with self.db.transaction() as other:
                other.root()["documents"][FILES]["text"] = self.rng.randbytes(1000)
            with suppress(ConflictError):
                manager.commit()
                self.problems.append("a conflicting commit has succeeded")
            manager.abort()

    def change_leader(self):
        leader = self.cluster.wait_ready(TIMEOUT_SECONDS)
        request = TransferLeaderRequest(to_node=self.cluster.node_id((leader + 1) % 3))
        with suppress(ClusterError, CommandError):  # a busy node may fail to take over; the verdict counts terms
            call_leader(self.cluster.addresses.split(","), 30, "TransferLeader", request)

    def run(self, *arguments):
        done = run_command(*map(str, arguments), timeout=TIMEOUT_SECONDS)
        if done.returncode or "warning" in done.stderr:
            self.problems.append(f"{' '.join(map(str, arguments[:2]))}: {done.stdout[-500:]}{done.stderr[-500:]}")

    def wait_for_backup(self, since=0.0):
        """Wait for a cut that has the latest commit, and was taken after the time `since`."""
        last, seen = self.db.lastTransaction(), [None]

        def is_saved():
            if self.job.poll() is not None:
                raise SystemExit(f"the backup job has ended: {(self.home / 'backup.log').read_text()[-2000:]}")
            previous, seen[0] = (
                seen[0],
                min((name for name in list(self.bucket.files) if "/CUT-9" in name), default=None),
            )
            return seen[0] != previous and (cut := self.backups.latest_cut()).last >= last and cut.time >= since

        wait_for(is_saved, "a cut", TIMEOUT_SECONDS)

    def step(self, number, days):
        if number % RARE_STEPS == 2:  # not counted, because this traffic would hide a growth of the usual traffic
            self.run("verify", *self.nodes, "--all")
            self.run("backup", "try", LOCATION, *self.nodes, "--all")
        self.bucket.counts.clear()
        self.bucket.downloads.clear()
        for each in range(8):
            self.commit(self.db, has_blob=each < 4)
        self.lose_conflict()
        with closing(self.open_database("other-blobs")) as db:
            self.commit(db)
        if number % RARE_STEPS == 0:
            i = 1 + number // RARE_STEPS % 2
            (self.cluster.kill if number // RARE_STEPS % 4 < 2 else self.cluster.stop)(i)
            self.cluster.start(i)
        self.change_leader()
        self.commit(self.db)
        self.states.append((time.time(), read_state(self.db)))
        self.wait_for_backup()
        later = time.time() + days * DAY
        clock.step(days * DAY)
        self.wait_for_backup(later)
        self.run("pack", *self.nodes, "--days=7", "--scheduled")
        self.run("backup", "prune", LOCATION, f"--keep=7d,4w,{KEPT_MONTHS}m")

    def measure(self):
        cluster, files = self.cluster, list(self.bucket.files.values())
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{cluster.metrics_address(0)}/metrics", timeout=TIMEOUT_SECONDS) as response:
            series = sum(not line.startswith(b"#") for line in response)
        status = cluster.status(0, TIMEOUT_SECONDS)
        measures = {
            **measure_process("node", cluster.pid(0)),
            **measure_process("job", self.job.pid),
            **measure_process("client", os.getpid()),  # includes the bucket
            **measure_directory("data", cluster.node_directory(0)),
            # The log's segments, to which the database links, would hide a growth of its own files. RocksDB's
            # diagnostic LOG grows by 9 kB for each pack, and is rotated only at 16 MiB.
            **measure_directory("database", cluster.node_directory(0) / "db", (LINK_SUFFIX, "LOG")),
            **measure_directory("cache", self.home / "blobs"),
            **measure_directory("temporary", self.home / "tmp"),
            "log MiB": status.log_bytes / MIB,
            "status bytes": status.ByteSize(),
            "metric series": series,
            "backup files": len(files),
            "backup MiB": sum(len(data) for data, _ in files) / MIB,
            "download MiB": self.bucket.counts["down"] / MIB,
            "list requests": self.bucket.counts["LIST"],
        }
        return {name: round(value, 1) for name, value in measures.items()}

    def count_events(self):
        """Return the numbers of events that have taken effect. A command can succeed without doing anything."""
        status = self.cluster.status(0, TIMEOUT_SECONDS)
        self.packs.add(status.packed)
        self.prunes.add(Archive(self.backups.store).manifest.pruned)
        return {
            "packs": sum(map(any, self.packs)),
            "prunes": sum(map(bool, self.prunes)),
            "elections": status.term,
            "first index": status.first_index,
        }

    def check_end(self):
        self.run("status", *self.nodes, "--strict")
        self.run("backup", "verify", LOCATION)
        self.run("restore", LOCATION, "--all", "--dir", self.home / "restored")
        with closing(
            ZODB.DB(
                ClientStorage(
                    f"embedded:{self.home}/restored", read_only=True, blob_dir=str(self.home / "restored-blobs")
                )
            )
        ) as db:
            if read_state(db) != self.states[-1][1]:
                self.problems.append("the restored database differs")
        now = datetime.fromtimestamp(time.time(), UTC)
        for back in range(KEPT_MONTHS):
            year, month = divmod(now.year * 12 + now.month - 1 - back, 12)
            at = datetime(year, month + 1, 1, tzinfo=UTC)
            if earlier := [state for when, state in self.states if when < at.timestamp()]:
                with closing(ZODB.DB(BackupStorage(LOCATION, at=at))) as db:
                    if read_state(db) != earlier[-1]:
                        self.problems.append(f"the backup has another state for {at:%Y-%m-%d}")


def main():
    parser = argparse.ArgumentParser("python -m tests.campaigns.life")
    parser.add_argument("home", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--steps", type=int, default=STEPS, help="at least 4")
    parser.add_argument("--days", type=int, default=3, help="the days that pass in each step")
    parser.add_argument("--samples", type=Path, default=Path("build/life.jsonl"), help="the file to write")
    arguments = parser.parse_args()
    if arguments.steps < 4:
        parser.error("--steps must be at least 4")
    clock.step((DAY / 2 - time.time()) % DAY)  # to noon, so that no step is close to the end of a month
    arguments.samples.parent.mkdir(parents=True, exist_ok=True)
    with Site(arguments.home) as site, arguments.samples.open("w") as samples:

        def record(**fields):
            for file in samples, sys.stdout:
                print(json.dumps({**fields, "problems": site.problems}), file=file, flush=True)
            site.problems.clear()

        site.start()
        for number in range(1, arguments.steps + 1):
            site.step(number, arguments.days)
            record(step=number, measures=site.measure(), counters=site.count_events())
        site.check_end()
        record()
    return judge_samples(arguments.samples)


if __name__ == "__main__":
    sys.exit(main())
