"""Harnesses for a node's write-ahead log, its membership, and the small files in its data directory."""

from __future__ import annotations

import math
import random
from contextlib import closing
from pathlib import Path

from raftstorage.node.datadir import commit_hint, segment_record
from raftstorage.node.datadir.integrity_record import RECORD_FILE, IntegrityRecord, read_record, write_record
from raftstorage.node.raft.membership import Change, Membership, apply_change, force_single_member
from raftstorage.node.raft.types import Entry, EntryKind, HardState
from raftstorage.node.snapshots.files import SystemSnapshotFiles
from raftstorage.node.upkeep.job_timers import TIMERS_FILE, JobTimers
from raftstorage.node.wal import Wal, WalError
from raftstorage.node.wal.check import check_segment
from raftstorage.node.wal.format import MARK_BYTES
from raftstorage.proto.admin_pb2 import Integrity

from tests.campaigns.fuzz.harness import DamageHarness, Harness, damage, overwrite

SEGMENT_BYTES = 1024
ENTRIES = [Entry(1, index, EntryKind.COMMAND, bytes([index]) * 60) for index in range(1, 12)]
HARD_STATE = HardState(1, 1)
NOW = 1_800_000_000.0


class RepeatableFiles(SystemSnapshotFiles):
    """Real files without syncs, and with seeded salts, so that a replay damages the same bytes."""

    def __init__(self) -> None:
        self.salt = random.Random(0).randbytes

    def sync(self, _: object) -> None: ...

    begin_sync = sync_directory = sync


class _Log(DamageHarness):
    """Writes ENTRIES to a log of several segments, and closes it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._files = RepeatableFiles()
        with closing(self._open()) as wal:
            for entry in ENTRIES:
                wal.write(HARD_STATE, [entry])
            self._segments = wal.list_segments()

    def _open(self, *, read_only: bool = False) -> Wal:
        sizes = {"segment_bytes": SEGMENT_BYTES, "min_segment_bytes": SEGMENT_BYTES}
        return Wal.open(self._directory / "log", files=self._files, read_only=read_only, **sizes)


def damage_files(intact: dict[Path, bytes], edits: bytes) -> dict[Path, bytes]:
    """Damage the files as if they were adjacent on a disk, and return their new contents."""
    rest, damaged = damage(b"".join(intact.values()), edits), {}
    for path, content in intact.items():
        damaged[path], rest = rest[: len(content)], rest[len(content) :]
        overwrite(path, damaged[path])
    return damaged


class DamagedLog(_Log):
    """Recovery returns no wrong entry, and the check of a running node reports every loss.

    Entries may be lost only together with the log's final mark, because such damage equals a torn write.
    """

    modules = "node.wal.recovery", "node.wal.format", "node.wal.check"
    allowed_errors = (WalError,)

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._intact = {each.path: each.path.read_bytes() for each in self._segments}

    def check(self, data: bytes) -> bool:
        damaged = damage_files(self._intact, data)
        with closing(self._open(read_only=True)) as wal:
            found = wal.entries(1, wal.last_index() + 1, 1 << 30)
            assert (found, wal.hard_state) == (ENTRIES[: len(found)], HARD_STATE), "the log has wrong contents"
        last = self._segments[-1]
        mark = slice(last.end, last.end + MARK_BYTES)
        assert found == ENTRIES or damaged[last.path][mark] != self._intact[last.path][mark], "entries are lost"
        for segment in self._segments:
            check_segment(segment, damaged[segment.path])
        assert found == ENTRIES, "the check has missed a loss"
        return True


class DamagedLogPositions(_Log):
    """The commit hint and the record of the newest segment count only if they are intact."""

    modules = "node.datadir.commit_hint", "node.datadir.segment_record"
    allowed_errors = ()
    _APPLIED_INDEX, _NEWEST_SEGMENT = 5, 2

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        with closing(self._open(read_only=True)) as wal:
            commit_hint.CommitHint(directory, wal, self._files).save(wal.read_fingerprint(self._APPLIED_INDEX))
        self._record = segment_record.SegmentRecord(directory, "1" * 32, self._files)
        self._record.write(self._NEWEST_SEGMENT)
        paths = directory / commit_hint.FILE, directory / segment_record.FILE
        self._intact = {path: path.read_bytes() for path in paths}

    def check(self, data: bytes) -> bool:
        damaged = damage_files(self._intact, data)
        has_hint, has_record = (damaged[path] == content for path, content in self._intact.items())
        with closing(self._open(read_only=True)) as wal:
            index = commit_hint.CommitHint(self._directory, wal).index
        assert index == (self._APPLIED_INDEX if has_hint else 0), "the commit hint is wrong"
        assert self._record.read() == (self._NEWEST_SEGMENT if has_record else 0), "the segment number is wrong"
        return has_hint and has_record


class Memberships(Harness):
    """A membership, from the log or from a peer, has distinct members, which include all voters."""

    modules = ("node.raft.membership",)
    allowed_errors = (ValueError,)
    has_json = True

    def __init__(self, directory: Path) -> None:
        initial = Membership.initial({1: "a:1", 2: "b:1"}, [3])
        joint = apply_change(initial, Change(promote=frozenset({3}), remove=frozenset({1})))
        recovered = force_single_member(force_single_member(initial, 1, 9, "a" * 32), 1, 9, "b" * 32)
        self.seeds = [each.encode() for each in (initial, joint, recovered)]

    def check(self, data: bytes) -> bool:
        found = Membership.decode(data)
        assert len(found.ids) == len(found.members), "two members have one id"
        assert all(voters <= found.ids for voters in found.configurations), "a voter is not a member"
        return True


class CorruptionMarkers(Harness):
    """Whatever the marker file holds, the node can start and report its status. The file has no checksum."""

    modules = ("node.datadir.integrity_record",)
    allowed_errors = ()
    has_json = True

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.seeds = []
        for record in IntegrityRecord(), IntegrityRecord("/srv/堀/9.sst is corrupt", (NOW, NOW + 0.5)):
            write_record(directory, record, RepeatableFiles())
            self.seeds.append((directory / RECORD_FILE).read_bytes())

    def check(self, data: bytes) -> bool:
        overwrite(self._directory / RECORD_FILE, data)
        record = read_record(self._directory)
        status = Integrity(finding=record.finding, repairs=record.repairs)
        assert status.finding.isprintable(), "the finding has control characters"
        assert record.finding or b'""' in data.replace(b"\0", b""), "an unreadable marker counts as intact"
        return not record.finding.startswith(f"cannot read {RECORD_FILE}")


class Timers(Harness):
    """Whatever the file of job timers holds, the node can start with finite timers. The file has no checksum."""

    modules = ("node.upkeep.job_timers",)
    allowed_errors = ()
    has_json = True
    _JOBS = "verify", "backup-try"
    _AGE_SECONDS = 86400

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        JobTimers(directory, self._JOBS, lambda: NOW - self._AGE_SECONDS)
        self.seeds = [(directory / TIMERS_FILE).read_bytes()]

    def check(self, data: bytes) -> bool:
        overwrite(self._directory / TIMERS_FILE, data)
        timers = JobTimers(self._directory, self._JOBS, lambda: NOW)
        seconds = [timers.read_seconds(job) for job in self._JOBS]
        assert all(0 <= each < math.inf for each in seconds), "a timer is negative or infinite"
        return min(seconds) >= self._AGE_SECONDS
