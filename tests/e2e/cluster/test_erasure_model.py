"""A seeded model test of `raftstorage erase`, on three processes whose databases share their files."""

import json
import random
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from tests.support.command_helpers import raftstorage
from tests.support.erasure_model import BLOB_SIZES, RECORD_SIZES, ModelDatabase, check_erased
from tests.support.polling import wait_for

STEPS_PER_ROUND = 30
#: The lines of progress that an erasure may print before a node is killed.
MAX_LINES_BEFORE_KILL = 6


class Story:
    def __init__(self, cluster, scratch, rng, resources):
        self.cluster = cluster
        self.scratch = scratch
        self.rng = rng
        self.resources = resources
        self.dropped_canaries = set()
        self.databases = {}
        self.created = 0
        self.open("1")
        self.create()
        self.create()

    def command(self, *words, database=""):
        done = raftstorage(*words, "--cluster", self.cluster.addresses + (database and f"/{database}"))
        assert done.returncode == 0
        return done.stdout

    def open(self, name):
        location, blobs = f"{self.cluster.addresses}/{name}", self.scratch / f"writer-{name}"
        database = ModelDatabase(location, self.scratch, self.rng, blob_dir=blobs)
        self.databases[name] = self.resources.enter_context(closing(database))
        database.add_every_kind()

    def create(self):
        self.created += 1
        self.command("database", "create", f"site{self.created}")
        self.open(f"site{self.created}")

    def write(self):
        database = self.rng.choice(list(self.databases.values()))
        action = self.rng.choice(["add", "add", "overwrite", "overwrite", "undo", "unlink"])
        if action == "add" or not database.list_linked():
            is_blob = self.rng.random() < 0.5
            database.add(is_blob, self.rng.choice(BLOB_SIZES if is_blob else RECORD_SIZES))
            return
        key = self.rng.choice(database.list_linked())
        if action == "undo":
            database.overwrite(key)
        getattr(database, action)(key)

    def pack(self):
        """Pack to the present, or to one of the latest revisions, so that history stays."""
        name, database = self.rng.choice(list(self.databases.items()))
        tids = sorted(each.tid for item in database.items.values() for each in item.revisions)
        tid = self.rng.choice([database.db.lastTransaction(), *tids[-3:]])
        self.command("pack", "--time", tid.hex(), "--collect-in", name, database=name)
        database.record_pack(tid)

    def drop(self):
        name = self.rng.choice([name for name in self.databases if name != "1"])
        database = self.databases.pop(name)
        database.close()
        self.command("database", "drop", name, "--yes", "--force")
        self.dropped_canaries |= database.canaries
        self.create()

    def offload(self):
        self.command("blobs", "offload", str(self.scratch / "store"), "--after", "0", "--min-size", "500K")

    def kill(self):
        i = self.rng.choice(self.cluster.members)
        self.cluster.kill(i)
        self.cluster.start(i)
        self.cluster.wait_ready()

    def replace_node(self):
        """A new member needs a Raft snapshot once an erasure has dropped the log."""
        leader = self.cluster.leader(30)
        i = self.rng.choice([i for i in self.cluster.members if i != leader])
        old_id = self.cluster.node_id(i)
        self.cluster.kill(i)
        self.cluster.lose_disk(i)
        self.cluster.start(i)
        wait_for(
            lambda: all(peer.node_id != old_id for peer in self.cluster.status(leader, 30).peers), "a replacement"
        )

    def kill_during_erasure(self):
        command = [sys.executable, "-m", "raftstorage", "erase", self.cluster.addresses]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as erasure:
            for _ in range(self.rng.randint(1, MAX_LINES_BEFORE_KILL)):
                erasure.stderr.readline()
            self.kill()
            erasure.kill()

    def erase(self):
        result = json.loads(self.command("erase", "--json"))
        assert [node["erased"] for node in result["nodes"]] == [True] * 3
        removed = self.dropped_canaries.union(*(each.removed_canaries for each in self.databases.values()))
        records = [item for each in self.databases.values() for item in each.items.values() if not item.is_blob]
        present = {canary for item in records for each in item.revisions for canary in each.canaries}
        assert removed
        for i in self.cluster.members:
            check_erased(self.cluster.node_directory(i), removed, present)
        for database in self.databases.values():
            database.check_revisions()

    def run_round(self, events):
        steps = [self.write] * STEPS_PER_ROUND + [self.pack, self.pack, self.drop, *events]
        self.rng.shuffle(steps)
        for step in steps:
            step()
        self.erase()


@pytest.mark.timeout(600)  # two rounds can take five minutes on a loaded machine
@pytest.mark.parametrize("rounds", [2, pytest.param(12, marks=pytest.mark.thorough)])
def test_erasures_leave_no_removed_data_and_every_live_revision(start_cluster, disk_directory, seed, rounds):
    rng = random.Random(f"{seed} {rounds}")
    cluster = start_cluster(blob_store=str(disk_directory / "store"))
    with ExitStack() as resources:
        story = Story(cluster, disk_directory, rng, resources)
        story.run_round([story.kill])
        faults = [story.offload, story.replace_node, story.kill_during_erasure]
        story.run_round(faults)
        for _ in range(rounds - 2):
            story.run_round(rng.choices([*faults, story.kill, story.pack], k=3))
        story.command("verify", "--all")
