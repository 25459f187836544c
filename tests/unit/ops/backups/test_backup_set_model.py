"""Model tests of backup sets: transfers between databases, packs, prunes, changes of the catalog, lost writes.

The oracle is the list of acknowledged transfers and the catalog at each backup run. It shares no code with the
backup. `--thorough` runs longer histories, and `--seed` repeats one.
"""

import itertools
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext

import pytest
import ZODB
from raftstorage.client import BackupStorage, Blob, ClientStorage
from raftstorage.client.backup import cuts
from raftstorage.client.backup.archive import RolledBack
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.client.cluster.calls import admin
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.cleanup import clean_up_cuts
from raftstorage.ops.backups.job import open_backup_job
from raftstorage.ops.backups.prune import Retention
from raftstorage.ops.backups.set_job import BackupSetJob
from raftstorage.ops.backups.verify import verify
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.proto.tids import Z64, tid_to_seconds, timestamp_tid

from tests.support.in_process import Nodes
from tests.support.ledger import Ledgers, read_entries, run, run_json
from tests.support.mock_bucket import Bucket, serve_bucket
from tests.unit.ops.backups.simulated_time import DAY, SimulatedTime

pytestmark = pytest.mark.integration

KEEP = Retention(days=3, weeks=2)


class Model(ExitStack):
    """A node, its backup, and the oracle. Each database has a label that never changes; 0 is the default one."""

    def __init__(self, directory, location):
        super().__init__()
        nodes = self.enter_context(closing(Nodes(directory, count=1)))
        nodes.wait_for_features()
        self.directory, self.location, self.nodes = directory, location, nodes.addresses
        self.catalog = Catalog(self.nodes)
        self.names = {0: "1"}
        self.transfers = []  # (tid, entry, labels)
        self.runs = []  # (time as a tid, names by label)
        self.released = []  # (time as a tid, label, name) for each name that a rename or a drop has freed
        self._numbers = itertools.count(1)
        self._ledgers = Ledgers({})
        self.callback(lambda: [each.close() for each in self._ledgers.databases.values()])

    def create(self, name):
        self.catalog.create(name)
        self.names[next(self._numbers)] = name

    def rename(self, label, name):
        self._disconnect(label)
        self.catalog.rename(self.names[label], name)
        self.released.append((timestamp_tid(time.time()), label, self.names[label]))
        self.names[label] = name

    def drop(self, label):
        self._disconnect(label)
        self.catalog.drop(self.names[label], force=True)
        self.released.append((timestamp_tid(time.time()), label, self.names.pop(label)))

    def _disconnect(self, label):
        if label in self._ledgers.databases:
            self._ledgers.databases.pop(label).close()

    def transfer(self, rng):
        labels = rng.sample(sorted(self.names), rng.randint(1, min(3, len(self.names))))
        for label in set(labels) - self._ledgers.databases.keys():
            storage = ClientStorage(
                f"{self.nodes}/{self.names[label]}", blob_dir=self.directory / f"blobs-{label}"
            )
            self._ledgers.databases[label] = ZODB.DB(storage)
        entry = next(self._numbers)
        self.transfers.append((self._ledgers.transfer(entry, *labels), entry, labels))

    def upload(self, rng):
        """Commit a blob to the databases of the latest transfer."""
        for label in self.transfers[-1][2]:
            with self._ledgers.databases[label].transaction() as connection:
                connection.root()["document"] = Blob(rng.randbytes(100))

    def pack(self, label):
        with open_cluster(f"{self.nodes}/{self.names[label]}", "pack", 60.0, read_only=False) as cluster:
            admin.pack(cluster, timestamp_tid(time.time()), True)

    def back_up(self, keep=None, backups=None):
        begun = timestamp_tid(time.time() - 0.001)  # the leader reports its clock in milliseconds
        with BackupSetJob(backups or self.open_set(), self.nodes, 60.0, keep) as job:
            result = job.run()
        assert not result.errors
        assert all("dropped" in each for each in result.warnings)
        self.runs.append((timestamp_tid(result.cut.time), dict(self.names)))
        assert begun <= self.runs[-1][0] <= timestamp_tid(time.time())

    def open_set(self):
        return BackupSet(open_store(self.location))

    def expect(self, at):
        names = next(names for run_at, names in self.runs if run_at >= at)
        return {
            name: tuple(entry for tid, entry, labels in self.transfers if tid <= at and label in labels)
            for label, name in names.items()
        }

    def is_ambiguous(self, at):
        """Return whether a name has passed to another database between the runs before and after a time."""
        before = [names for run_at, names in self.runs if run_at < at][-1:]
        after = next(names for run_at, names in self.runs if run_at >= at)
        return any(
            name in old.values() and old.get(label) != name for old in before for label, name in after.items()
        )

    def has_unseen_name(self, at):
        """Return whether a database had a name only between the runs before and after a time."""
        began, before = [(Z64, {}), *(each for each in self.runs if each[0] < at)][-1]
        ended = next(run_at for run_at, _ in self.runs if run_at >= at)
        return any(began < when <= ended and before.get(label) != name for when, label, name in self.released)

    def is_contested(self, at):
        """Return whether, at a time, a database still had a name that the next run saw on another database."""
        began, before = [(Z64, {}), *(each for each in self.runs if each[0] < at)][-1]
        after = next(names for run_at, names in self.runs if run_at >= at)
        freed = {(label, name) for when, label, name in self.released if began < when <= at}
        held = {name: label for label, name in before.items() if (label, name) not in freed}
        return any(held.get(name, label) != label for label, name in after.items())

    def read(self, at):
        """Read the ledgers that a restore would get, directly from the backup."""
        found = {}
        for name, archive, point in self.open_set().resolve(at):
            found[name] = ()
            if archive.last_transaction(point) != Z64:
                with closing(ZODB.DB(BackupStorage(archive.store.name, at=point))) as db, db.transaction() as view:
                    found[name] = view.root().get("entries", ())
        return found

    def read_default(self):
        """Like `read`, for the latest state in a backup of only the default database."""
        with closing(ZODB.DB(BackupStorage(self.location))) as db, db.transaction() as view:
            return {self.names[0]: view.root()["entries"]}

    def restore(self, at):
        with closing(Nodes(self.directory / f"restored-{next(self._numbers)}", count=1)) as target:
            names = run_json("restore", self.location, "--all", "--at", at.hex(), "--cluster", target.addresses)[
                "databases"
            ]
            return {name: read_entries(f"{target.addresses}/{name}") for name in names}


@pytest.mark.parametrize("steps", [12, pytest.param(45, marks=pytest.mark.thorough)])
def test_every_accepted_time_matches_the_oracle_and_retained_times_are_accepted(steps, rng, tmp_path, monkeypatch):
    # The date is in the future, because grpcio computes its deadlines from `time.time`.
    clock = SimulatedTime(monkeypatch, "2100-01-01T05:00")
    monkeypatch.setattr(cuts, "MIN_RETAINED_CUTS", 1)
    begin = clock.now
    with Model(tmp_path, str(tmp_path / "backup")) as model:
        model.create("a")
        model.transfer(rng)
        first = model.transfers[0][0]
        for step in range(steps):
            for _ in range(rng.randint(1, 3)):
                clock.advance(rng.randint(1, 30) * 3600 + 61)
                unused = [name for name in "abcd" if name not in model.names.values()]
                named, dice = sorted(model.names)[1:], rng.random()
                if unused and (dice < 0.15 or not named):
                    model.create(rng.choice(unused))
                elif unused and dice < 0.25:
                    model.rename(rng.choice(sorted(model.names)), rng.choice(unused))
                elif len(named) > 1 and dice < 0.35:
                    model.drop(rng.choice(named))
                model.transfer(rng)
            clock.advance(60)
            model.back_up(KEEP if step == steps - 1 or rng.random() < 0.5 else None)
            clock.date_files(tmp_path / "backup")
            clean_up_cuts(model.open_set().archive(""))  # the job's own cleanup has seen an undated cut
            if rng.random() < 0.5:
                model.pack(rng.choice(sorted(model.names)))

        monday = (clock.now // DAY - (clock.now // DAY + 3) % 7) * DAY
        retained = [monday - 1, monday - 7 * DAY - 1, *(clock.now - rng.uniform(1, 2.9 * DAY) for _ in range(4))]
        for at in [*(timestamp_tid(each) for each in retained if each > begin + 60), model.transfers[-1][0]]:
            try:
                found, refusal = model.read(at), ""
            except NoSuchMoment as error:
                refusal = str(error)
            if refusal:
                assert model.is_ambiguous(at) or model.has_unseen_name(at)
                assert "another database may have been named" in refusal
            else:  # a recorded rename can prove that the name had passed on before that time
                assert not model.is_contested(at)
                assert found == model.expect(at)
        times = [timestamp_tid(rng.uniform(begin + 60, clock.now - 1)) for _ in range(steps)]
        ranges = model.open_set().common_ranges()
        for at in [first, *times, *(tid for tid, _, _ in rng.sample(model.transfers, steps // 2))]:
            try:
                found, refusal = model.read(at), ""
            except NoSuchMoment as error:
                refusal = str(error)
            assert bool(refusal) != any(low <= at <= high for low, high in ranges)
            if refusal:
                at = bytes.fromhex(rng.choice(re.findall(r"\((\w{16})\)", refusal)))
                found = model.read(at)
            assert found == model.expect(at)
        assert model.restore(at) == model.expect(at)
        run("backup", "verify", model.location)


class ForgetfulBucket(Bucket):
    """A bucket that can lose its latest writes. `journal` has the name and the earlier state of each file."""

    def __init__(self):
        super().__init__()
        self.journal = []

    def put(self, name, data, modified=None):
        self.journal.append((name, self.files.get(name)))
        super().put(name, data, modified)

    def lose(self, count):
        for _ in range(count):
            name, earlier = self.journal.pop()
            if earlier:
                super().put(name, *earlier)
            else:
                self.remove(name)


@pytest.mark.parametrize("scope", ["all databases", "one database"])
@pytest.mark.parametrize("rounds", [1, pytest.param(8, marks=pytest.mark.thorough)])
def test_a_pass_that_succeeds_after_lost_writes_restores_exactly(scope, rounds, rng, tmp_path, monkeypatch):
    clock, bucket = SimulatedTime(monkeypatch, "2100-01-01T05:00"), ForgetfulBucket()
    running, restarts = ExitStack(), 0

    def start_job(stack):
        backups = model.open_set()
        if scope == "one database":
            return stack.enter_context(open_backup_job(backups.archive(""), model.nodes, 60.0))
        return stack.enter_context(BackupSetJob(backups, model.nodes, 60.0, stays_connected=True))

    def run_pass(job):
        errors = getattr(job.run(), "errors", None)
        assert not errors, errors

    def run_supervised():
        nonlocal job, restarts
        try:
            run_pass(job)
        except RolledBack:  # the job ends, and its supervisor starts it again
            running.close()
            run_pass(job := start_job(running))
            restarts += 1

    def commit():
        model.transfer(rng)
        model.upload(rng)

    with serve_bucket(bucket) as environment, Model(tmp_path, "s3://backups/site") as model, running:
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        if scope == "all databases":
            model.create("a")
        commit()
        run_pass(job := start_job(running))
        cases = list(itertools.product(["idle", "commit", "second writer"], [1, 3, None])) * rounds
        for event, lost in rng.sample(cases, len(cases)):
            bucket.journal.clear()
            commit()
            run_supervised()
            bucket.lose(min(lost or len(bucket.journal), len(bucket.journal)))
            if event == "second writer":  # its files take the numbers of the lost manifests and cuts
                model.transfer(rng)
                with ExitStack() as stack:
                    run_pass(start_job(stack))
            if event != "idle":
                commit()
            clock.set(time.time() + rng.choice([0, 0, 5, 70]))
            run_supervised()
            backups = model.open_set()
            assert not any(verify(backups.archive(each)) for each in ["", *backups.list_ids()]), (event, lost)
            model.runs.append((now := timestamp_tid(time.time()), model.names))
            found = model.read(None) if scope == "all databases" else model.read_default()
            assert found == model.expect(now), (event, lost)
    assert restarts


class Killed(BaseException):
    """Mocks the end of a job's process."""


@pytest.mark.parametrize("change", ["create", "drop", "rename"])
@pytest.mark.parametrize("pause", ["before the listing", "before the write", "before the write, then killed"])
def test_a_paused_job_hides_no_cut_of_another_job(pause, change, rng, tmp_path, monkeypatch):
    clock = SimulatedTime(monkeypatch, "2100-01-01T05:00")
    monkeypatch.setattr(cuts, "MIN_RETAINED_CUTS", 1)
    location = tmp_path / "backup"

    def run_other_jobs():
        for _ in range(3):  # the cleanup deletes the first of these cuts
            clock.advance(3600)
            model.back_up()
            clock.date_files(location)
        clean_up_cuts(model.open_set().archive(""))

    def call_after_pause(*arguments):
        monkeypatch.setattr(owner, name, original)
        if change == "create":
            model.create("b")
        elif change == "drop":
            model.drop(1)
        else:
            model.rename(1, "b")
        run_other_jobs()
        assert not (location / "CUT-999999999997.json").exists(), "the number 2 is not free"
        result = original(*arguments)
        if "killed" in pause:
            raise Killed
        return result

    with Model(tmp_path, str(location)) as model:
        model.create("a")
        model.transfer(rng)
        model.back_up()
        clock.date_files(location)
        paused = model.open_set()
        owner, name = (cuts, "try_create") if "write" in pause else (paused.cuts, "publish")
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, call_after_pause)
        with pytest.raises(Killed) if "killed" in pause else nullcontext():
            model.back_up(backups=paused)
        assert model.open_set().latest_cut().time == pytest.approx(tid_to_seconds(model.runs[-1][0]), abs=0.001)
        assert model.read(None).keys() == set(model.names.values())
        run_other_jobs()
        for at in model.transfers[0][0], model.runs[-1][0]:
            assert model.read(at) == model.expect(at)


@pytest.mark.thorough
@pytest.mark.parametrize(("store", "restores"), [("bucket", 1), ("directory", 50)])
def test_no_transfer_is_split_by_a_backup_during_commits_and_packs(store, restores, rng, tmp_path, request):
    location = request.getfixturevalue("bucket") + "/all" if store == "bucket" else str(tmp_path / "backup")
    stop = threading.Event()

    def repeat(work, pause):
        while not stop.wait(pause):
            work()

    with Model(tmp_path, location) as model, ThreadPoolExecutor(2) as pool:
        model.create("a")
        model.create("b")
        model.back_up()
        model.transfer(rng)
        labels = itertools.cycle(model.names)
        workers = [
            pool.submit(repeat, lambda: model.transfer(rng), 0.01),
            pool.submit(repeat, lambda: model.pack(next(labels)), 0.1),
        ]
        cuts_seen = []
        try:
            for _ in range(1 + restores // 5):
                model.back_up()
                cuts_seen.append(model.open_set().latest_cut())
        finally:
            stop.set()
        for worker in workers:
            worker.result()
        for cut, (tid, _, changed) in itertools.product(cuts_seen, model.transfers):
            assert len({tid <= cut.databases[label].last for label in changed}) == 1
        model.back_up()
        for tid, _, _ in rng.choices(model.transfers, k=restores):
            assert model.restore(tid) == model.expect(tid)
