"""Model test of retention: two simulated years of commits, deletions, blobs, packs, runs, prunes and clock errors.

The oracle is a list of states and the retention rule. It shares no code with the planner. `--thorough` runs more
and denser histories, and `--seed` repeats one. Every second backup is encrypted.
"""

import hashlib
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import BackupStorage, Blob
from raftstorage.client import open as open_database
from raftstorage.client.backup import segment
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.ops.backups import compaction
from raftstorage.ops.backups.job import open_backup_job
from raftstorage.ops.backups.prune import Retention, prune
from raftstorage.ops.backups.restore import restore_into
from raftstorage.ops.backups.verify import verify
from raftstorage.proto.tids import format_tid_time

from tests.unit.ops.backups.simulated_time import DAY, SimulatedTime

pytestmark = pytest.mark.integration

# Each kind of step has its own minute within a slot, so that no commit is close to a retention limit.
SLOT = 600
COMMIT_MINUTE, PACK_MINUTE, BACKUP_MINUTE = 1, 4, 7
PERIODS = {
    "weeks": lambda day: day.weekday() == 0,
    "months": lambda day: day.day == 1,
    "years": lambda day: (day.month, day.day) == (1, 1),
}


@dataclass
class State:
    tid: bytes
    time: float
    documents: dict  # name: (text, blob content)
    revisions: dict  # oid: (tid, blob digest), including garbage that no pack has collected yet


def retained(states, keep, now):
    """The retention rule."""
    limit = now - keep.days * DAY
    deadlines = [limit]
    for unit, is_first_day in PERIODS.items():
        day, found = datetime.fromtimestamp(now, UTC).date(), 0
        while found < getattr(keep, unit):
            if is_first_day(day):
                deadlines.append((day - date(1970, 1, 1)).days * DAY)
                found += 1
            day -= timedelta(days=1)
    latest = {max((state.time for state in states if state.time < each), default=None) for each in deadlines}
    return [state for state in states if state.time >= limit or state.time in latest]


def read_documents(db):
    with db.connect() as connection:
        documents = {}
        for name, document in connection.root().items():
            with document["scan"].open() as file:
                documents[name] = document["text"], file.read()
        return documents


class Model:
    def __init__(self, db, source, directory, clock, rng):
        self.db, self.source, self.directory, self.clock, self.rng = db, source, directory, clock, rng
        self.location = str(directory)
        self.documents, self.revisions = {}, {}
        self.garbage = {}  # oid: when it became unreachable
        self.unsaved, self.saved, self.expired = [], [], []
        self.last_run = 0
        self.record_commit()

    def at_minute(self, minute, slots=1):
        self.clock.set((self.clock.now // SLOT + slots) * SLOT + minute * 60)

    def record_commit(self, blobs=()):
        tid = self.db.storage.lastTransaction()
        (transaction,) = self.db.storage.iterator(tid, tid)
        digests = {blob._p_oid: hashlib.sha256(content).digest() for blob, content in blobs}
        self.revisions |= {record.oid: (tid, digests.get(record.oid)) for record in transaction}
        self.unsaved.append(State(tid, self.clock.now, dict(self.documents), dict(self.revisions)))

    def commit(self):
        self.at_minute(COMMIT_MINUTE)
        rng, blobs = self.rng, []
        name, text = rng.choice("abcde"), rng.randbytes(rng.choice((10, 10, 3000)))
        content = rng.choice((b"shared content", rng.randbytes(20), rng.randbytes(20)))
        with self.db.transaction() as connection:
            root = connection.root()
            if name not in root:
                root[name] = PersistentMapping(text=text, scan=Blob(content))
                self.documents[name] = text, content
                blobs.append((root[name]["scan"], content))
            elif (action := rng.random()) < 0.25:
                document = root.pop(name)
                self.garbage |= dict.fromkeys((document._p_oid, document["scan"]._p_oid), self.clock.now)
                del self.documents[name]
            else:
                root[name]["text"] = text
                self.documents[name] = text, self.documents[name][1]
                if action < 0.6:
                    with root[name]["scan"].open("w") as file:
                        file.write(content)
                    self.documents[name] = text, content
                    blobs.append((root[name]["scan"], content))
        self.record_commit(blobs)

    def pack(self):
        self.run(None)  # a pack would wait for the backup
        self.at_minute(PACK_MINUTE)
        days = self.rng.choice((0, 1, 7))
        self.db.pack(days=days)
        for oid, since in self.garbage.items():
            if since < self.clock.now - days * DAY:
                self.revisions.pop(oid, None)

    def run(self, keep):
        self.at_minute(BACKUP_MINUTE)
        with open_backup_job(Archive(open_store(self.location)), self.source, 30.0, keep=keep) as job:
            job.run()
        self.clock.date_files(self.directory)
        self.saved, self.unsaved, self.last_run = self.saved + self.unsaved, [], self.clock.now
        if keep is not None:
            self.check_prune(keep)

    def prune(self, keep):
        self.at_minute(BACKUP_MINUTE)
        prune(Archive(open_store(self.location)), keep)
        self.clock.date_files(self.directory)
        self.check_prune(keep)

    def check_prune(self, keep):
        kept = retained(self.saved, keep, min(self.clock.now + self.clock.error, self.last_run))
        self.expired += [state for state in self.saved if state not in kept]
        self.saved = kept
        archive = Archive(open_store(self.location))
        spans = archive.spans()
        states = [*self.saved, *self.expired]
        listed = {state.tid for state in states if any(first <= state.tid <= last for first, last, _ in spans)}
        assert listed == {state.tid for state in self.saved}
        assert {tid for first, last, _ in spans for tid in (first, last)} <= listed
        needed = {(oid, tid) for state in self.saved for oid, (tid, _) in state.revisions.items()}
        entries = (entry for part in archive.manifest.parts for entry in archive.segment(part).index_entries())
        assert {(entry.oid, entry.tid) for entry in entries if not entry.deleted} <= needed
        self.check_restores(self.rng.choice(self.saved))
        if self.expired:
            with pytest.raises(NoSuchMoment):
                BackupStorage(self.location, at=self.expired[-1].tid)

    def check_restores(self, state):
        # A reader whose clock is behind sees tids in the future, and may refuse a time.
        at = state.tid.hex() if self.clock.error < 0 else format_tid_time(state.tid)
        with open_database(f"backup:{self.location}?at={at}") as db:
            assert db.storage.lastTransaction() == state.tid
            assert read_documents(db) == state.documents

    def check_everything(self, keep, target):
        """Let the grace period pass, then compare all points in time and all files."""
        self.run(keep)
        self.clock.advance(DAY)
        self.prune(keep)
        for state in self.saved:
            self.check_restores(state)
        archive = Archive(open_store(self.location))
        assert verify(archive) == []
        digests = {digest for state in self.saved for _, digest in state.revisions.values()}
        names = {archive.blob_digest(digest).hex() for digest in digests if digest}
        assert {path.name for path in self.directory.glob("blobs/*/*")} <= names
        segment_files = {f"segments/{path.name}" for path in self.directory.glob("segments/*")}
        assert segment_files == {part.name for part in archive.manifest.parts}
        oldest_recent = [state for state in self.saved if state.time < self.last_run - keep.days * DAY][-1]
        restore_into(archive, archive.resolve_point(oldest_recent.tid), target)
        with open_database(f"embedded:{target}", blob_dir=f"{target}-blobs") as db:
            assert read_documents(db) == oldest_recent.documents
            current = {record.oid: record.data for each in db.storage.iterator() for record in each}
        assert {oid for oid, data in current.items() if data} <= oldest_recent.revisions.keys()


def pytest_generate_tests(metafunc):
    metafunc.parametrize("number", range(30 if metafunc.config.getoption("--thorough") else 2))


def test_retention_matches_the_model(number, rng, tmp_path, monkeypatch, request):
    if number % 2:
        request.getfixturevalue("key_file")
    keep = rng.choice(
        (Retention(7, 4, 12), Retention(30, 0, 3, 2), Retention(7), Retention(0, 8), Retention(60, 12, 24))
    )
    keep = keep if number else Retention(7, 4, 12)
    # Small limits give these small histories the many segments, frames and shortcuts of a large database.
    monkeypatch.setattr(compaction, "MIN_SEGMENT_BYTES", rng.choice((0, 2000, compaction.MIN_SEGMENT_BYTES)))
    monkeypatch.setattr(compaction, "MAX_READ_AMPLIFICATION", rng.choice((1, compaction.MAX_READ_AMPLIFICATION)))
    monkeypatch.setattr(segment, "FRAME_BYTES", rng.choice((200, segment.FRAME_BYTES)))
    clock = SimulatedTime(monkeypatch, "2023-01-01")
    clock.advance(rng.randrange(365) * DAY)
    end, source = clock.now + 730 * DAY, f"embedded:{tmp_path}/data"
    with open_database(source, blob_dir=tmp_path / "blobs") as db:
        model = Model(db, source, tmp_path / "backup", clock, rng)
        model.run(None)
        while clock.now < end:
            pause = rng.choice((0.1, 1, 1, 3, 3, 8, 40 if number < 2 else 8))
            model.at_minute(0, slots=1 + rng.randrange(int(2 * pause * DAY / SLOT)))
            for _ in range(rng.randrange(4)):
                model.commit()
            if rng.random() < 0.3:
                model.pack()
            clock.error = rng.choice((730, 40, -3, -400)) * DAY if rng.random() < 0.15 else 0
            if (action := rng.random()) < 0.6:
                model.run(keep)
            elif action < 0.8:
                model.prune(keep)
            clock.error = 0
        model.check_everything(keep, tmp_path / "restored")
