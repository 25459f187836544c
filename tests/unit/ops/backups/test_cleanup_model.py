"""Model test of deletions: two long-lived writers, cleanups and prunes in a mock bucket whose files get damaged.

The bucket judges each deletion from the JSON of all manifests that it has received, and from the files' checksums.
It shares no code with the cleanup. `--thorough` runs more histories, and `--seed` repeats one.
"""

import hashlib
import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import pairwise, product
from threading import Event

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import DAMAGE_ERRORS, Unavailable
from raftstorage.ops.backups import cleanup, compaction
from raftstorage.ops.backups.job import start_backup_job
from raftstorage.ops.backups.prune import Retention, prune
from raftstorage.ops.backups.verify import verify
from raftstorage.ops.backups.writer import back_up
from raftstorage.proto.stores import retries
from ZODB.blob import Blob

from tests.support.mock_bucket import Bucket, serve_bucket
from tests.unit.ops.backups.simulated_time import DAY, SimulatedTime

pytestmark = pytest.mark.integration

HOUR = 3600
LOCATION = "s3://backups"


class JudgingBucket(Bucket):
    def __init__(self):
        super().__init__()
        self.manifests = []  # the time and the segments of each manifest, oldest first
        self.corrupted_at = {}  # when each file became corrupt without a change of its time
        self.is_pruning = False
        self.violations, self.deleted_segments = [], 0

    def put(self, name, data, modified=None):
        if name.startswith("BACKUP-") and name not in self.files:
            fields = json.loads(data)
            if fields["number"] != len(self.manifests) + 1:
                self.violations.append(f"{name} does not follow the latest manifest")
            self.manifests.append((time.time(), {part["name"]: part for part in fields["parts"]}))
        super().put(name, data, modified)

    def remove(self, name):
        now, latest = time.time(), self.manifests[-1][1]
        # Only one manifest in ten minutes is kept, which can shorten the six hours by that much.
        replaced = [at for (_, parts), (at, _) in pairwise(self.manifests) if name in parts]
        if name in latest or (replaced and now - replaced[-1] < 6 * HOUR - 600):
            self.violations.append(f"{name} was deleted while a reader could need it")
        for part in latest.values() if replaced else ():
            is_intact = hashlib.sha256(self.files[part["name"]][0]).hexdigest() == part["sha256"]
            is_excused = not self.is_pruning and now - self.corrupted_at.get(part["name"], 0) < 6 * HOUR
            if part["last"] > name.removeprefix("segments/")[:16] and not (is_intact or is_excused):
                self.violations.append(f"{name} was deleted although {part['name']} is corrupt")
        self.deleted_segments += bool(replaced)
        super().remove(name)


class Model:
    def __init__(self, db, bucket, clock, rng):
        self.db, self.bucket, self.clock, self.rng = db, bucket, clock, rng
        self.writers = [(Archive(open_store(LOCATION)), cleanup.Verifier()) for _ in range(2)]
        self.states = []  # the time, tid and value of each commit
        self.originals = {}  # the contents of the damaged files

    @contextmanager
    def allow_damage(self):
        try:
            yield
        except DAMAGE_ERRORS:
            assert self.originals

    def save(self, archive):
        with self.db.transaction() as connection:
            connection.root()["value"] = value = self.rng.randbytes(self.rng.choice((10, 3000)))
        self.states.append((self.clock.now, self.db.storage.lastTransaction(), value))
        back_up(archive, self.db.storage.cluster)
        with self.allow_damage():
            compaction.compact(archive)

    def damage(self):
        """Change a byte of a listed segment, either silently or by replacing the file."""
        name = self.rng.choice(sorted(self.bucket.manifests[-1][1]))
        if name not in self.originals:
            data, modified = self.originals[name] = self.bucket.files[name]
            if self.rng.random() < 0.5:
                self.bucket.corrupted_at[name] = time.time()
            else:
                modified = max(time.time(), modified + 2)
            self.bucket.put(name, data[:20] + bytes([data[20] ^ 1]) + data[21:], modified)

    def put_files_back(self):
        for name in self.originals.keys() & self.bucket.files.keys():
            self.bucket.put(name, *self.originals[name])
        self.originals.clear()
        self.bucket.corrupted_at.clear()

    def prune(self, archive, other):
        """Prune. If `other` is given, it saves a commit before the prune publishes its result."""

        def publish_after_other(change):
            del archive.publish
            self.save(other)
            archive.publish(change)

        if other:
            archive.publish = publish_after_other
        self.bucket.is_pruning = True
        with self.allow_damage():
            prune(archive, Retention(days=1))
        self.bucket.is_pruning = False
        vars(archive).pop("publish", None)

    def step(self):
        rng = self.rng
        self.clock.set(time.time() + rng.choice((5, 70, 70, 700, HOUR, HOUR, 2 * HOUR, 4 * HOUR)))
        (archive, verifier), (other, _) = self.writers[:: -1 if rng.random() < 0.2 else 1]
        self.save(archive)
        if (action := rng.random()) < 0.2:
            self.damage()
        elif action < 0.35:
            self.put_files_back()
        if rng.random() < 0.15:
            self.prune(archive, rng.choice((None, other)))
        else:
            with self.allow_damage():
                cleanup.clean_up(archive, verifier)
        assert not self.bucket.violations


def pytest_generate_tests(metafunc):
    metafunc.parametrize("number", range(20 if metafunc.config.getoption("--thorough") else 1))


def test_deletions_match_the_model(number, rng, tmp_path, monkeypatch):
    # Small limits give this short history the many segments and long listings of a large backup.
    monkeypatch.setattr(compaction, "MIN_SEGMENT_BYTES", 0)
    monkeypatch.setattr(compaction, "MAX_MERGE_BYTES", 10_000)
    monkeypatch.setattr(cleanup, "MAX_HELD_FILES", 8)
    monkeypatch.setattr(cleanup, "MAX_SEARCHED_MANIFESTS", 3)
    clock, bucket = SimulatedTime(monkeypatch, "2023-01-01"), JudgingBucket()
    with serve_bucket(bucket) as environment, open_database(f"embedded:{tmp_path}/data") as db:
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        model = Model(db, bucket, clock, rng)
        for _ in range(80):
            model.step()
        model.put_files_back()
        for at, tid, value in model.states:
            if at > clock.now - DAY:
                with open_database(f"backup:{LOCATION}?at={tid.hex()}") as past, past.connect() as connection:
                    assert connection.root()["value"] == value
        clock.advance(7 * HOUR)
        archive, verifier = model.writers[0]
        back_up(archive, db.storage.cluster)
        cleanup.clean_up(archive, verifier)
        assert verify(Archive(open_store(LOCATION))) == []
    assert not bucket.violations
    assert bucket.deleted_segments
    assert {name for name in bucket.files if name.startswith("segments/")} == bucket.manifests[-1][1].keys()


class BlobRace:
    """An old job deletes an obsolete blob, while its successor saves the same bytes again.

    The old job stalls at `stall`. The successor publishes either during the stall, or after the old job has ended.
    """

    STALLS = (
        "before the check",
        "after the check",
        "before the deletion",
        "lost response",
        "death",
        "after the deletion",
    )

    def __init__(self, db, clock, data, stall, seconds, publishes_late):
        self.db, self.clock, self.data = db, clock, data
        self.stall, self.seconds, self.publishes_late = stall, seconds, publishes_late
        digest = hashlib.sha256(data).hexdigest()
        self.name = f"blobs/{digest[:2]}/{digest}"
        self.has_saved, self.has_old_job_ended = Event(), Event()
        self.pool, self.successor, self.was_deleted = ThreadPoolExecutor(1), None, False

    def run_successor(self):
        def create_late(name, data):
            self.has_saved.set()
            assert self.has_old_job_ended.wait(60)
            create(name, data)

        with self.db.transaction() as connection:
            connection.root()[self.name] = Blob(self.data)
        archive = Archive(open_store(LOCATION))
        if self.publishes_late:
            create, archive.store.create = archive.store.create, create_late
        try:
            back_up(archive, self.db.storage.cluster)  # unlike a new job, this does not check the files
        except Unavailable:
            back_up(archive, self.db.storage.cluster)
        self.has_saved.set()

    def stall_at(self, name, *stalls):
        if name == self.name and self.stall in stalls and not self.successor:
            self.clock.set(time.time() + self.seconds)
            self.successor = self.pool.submit(self.run_successor)
            assert self.has_saved.wait(60)

    def run(self):
        def stalled_stat(name):
            self.stall_at(name, "before the check")
            file = stat(name)
            self.stall_at(name, "after the check")
            return file

        def stalled_remove(name):
            self.stall_at(name, "before the deletion", "lost response", "death")
            remove(name)
            self.was_deleted |= name == self.name
            self.stall_at(name, "after the deletion")
            if (name, self.stall) == (self.name, "lost response"):
                raise Unavailable("a mock timeout")
            if (name, self.stall) == (self.name, "death"):
                raise SystemExit

        store = open_store(LOCATION)
        stat, remove, store.stat, store.remove = store.stat, store.remove, stalled_stat, stalled_remove
        cluster, keep = self.db.storage.cluster, Retention(days=100)
        with self.pool:
            with suppress(SystemExit):
                start_backup_job(Archive(store), cluster, keep=keep, require_existing=False).run()
            self.has_old_job_ended.set()
            self.successor.result()


def test_a_stalled_job_leaves_every_blob_of_its_successor(number, rng, tmp_path, monkeypatch, pytestconfig):
    clock, bucket, saved = SimulatedTime(monkeypatch, "2023-01-01"), Bucket(), {}
    cases = list(product(BlobRace.STALLS, (0, HOUR), (False, True)))
    if not pytestconfig.getoption("thorough"):  # one case for each protection
        cases = [("after the check", HOUR, False), ("lost response", 0, False), ("death", 0, False)]
        cases += [("before the deletion", HOUR, False), ("before the deletion", 0, True)]
    rng.shuffle(cases)
    with serve_bucket(bucket) as environment, open_database(f"embedded:{tmp_path}/data") as db:
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        back_up(Archive(open_store(LOCATION)), db.storage.cluster)
        for case in cases:
            race = BlobRace(db, clock, rng.randbytes(20), *case)
            for digest in (rng.randbytes(32).hex() for _ in range(rng.randrange(4))):
                bucket.put(f"blobs/{digest[:2]}/{digest}", b"obsolete")
            bucket.put(race.name, race.data)
            clock.set(time.time() + 7 * HOUR)
            race.run()
            saved[race.name] = race.data
            assert saved.items() <= {(name.split("-")[0], data) for name, (data, _) in bucket.files.items()}, case
            is_avoidable = race.stall == "before the check" or (race.stall == "after the check" and race.seconds)
            assert race.was_deleted == (not is_avoidable), case
        assert verify(Archive(open_store(LOCATION))) == []


class DelayingBucket(Bucket):
    """A mock bucket whose gateway answers some deletions with a timeout, and delivers them later."""

    def __init__(self, rng):
        super().__init__()
        self.rng, self.delayed = rng, []

    def _delete(self, name):
        if name.startswith("blobs/") and name not in self.delayed and self.rng.random() < 0.7:
            self.delayed.append(name)
            return 504, b"", ""
        return super()._delete(name)


def test_late_deletions_cost_no_blob(number, rng, tmp_path, monkeypatch):
    """A few contents are saved, become obsolete and return. The oracle is the content that the database has."""
    monkeypatch.setattr(retries, "MIN_BACKOFF_SECONDS", 0.001)
    clock, bucket, hits = SimulatedTime(monkeypatch, "2023-01-01"), DelayingBucket(rng), 0
    with serve_bucket(bucket) as environment, open_database(f"embedded:{tmp_path}/data") as db:
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        archive = Archive(open_store(LOCATION))
        for _ in range(300):
            clock.set(time.time() + 2 * DAY)
            with db.transaction() as connection, connection.root().setdefault("logo", Blob()).open("w") as file:
                file.write(data := b"logo %d" % rng.randrange(6))
            back_up(archive, db.storage.cluster)
            digest = hashlib.sha256(data)
            for name in [each for each in bucket.delayed if digest.hexdigest() in each]:
                hits += name in bucket.files
                bucket.delayed.remove(name)
                bucket.remove(name)
            assert b"".join(archive.stream_blob(digest.digest())) == data
            start_backup_job(archive, db.storage.cluster, keep=Retention(days=1), require_existing=True).run()
            assert verify(archive) == []
            if hits >= 4:
                break
    assert hits >= 4
