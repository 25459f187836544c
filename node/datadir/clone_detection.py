"""Detects a stale copy of a data directory, such as a cloned machine or a restored backup.

A stale copy is dangerous because it lacks the votes and acknowledgements that the original has given since. Each
time a node starts, it therefore appends a random start token to the file `starts` before it connects to any peer.
The node sends its tokens (`RestartRecord.tokens`) in every handshake, and each peer remembers the latest one. A
directory that lacks the remembered token is a copy, and is refused.

A copy of a node that has not restarted since has all its tokens, and so looks like a restart. The peers tell the
two apart by whether the previous start still runs; see `Handshaker._check_start`.

A node that was never copied must never be refused. If the file is corrupt, missing or too short to decide, the
node is accepted.
"""

from __future__ import annotations

import logging
import secrets
import time
from pathlib import Path
from typing import NamedTuple

from google.protobuf.message import DecodeError
from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.types import EngineError
from raftstorage.node.snapshots.files import SYSTEM_FILES, SnapshotFiles, write_durably
from raftstorage.proto import raft_pb2 as pb

log = logging.getLogger(__name__)

FILE = "starts"
#: Number of start tokens kept. A peer still recognises a node that restarted this often while the two were
#: disconnected.
MAX_START_TOKENS = 1000
#: Number of start times kept.
MAX_START_TIMES = 20
#: Number of directories whose latest start token a node remembers.
MAX_TRACKED_DIRECTORIES = 1000
#: The advice for a directory whose original is known to run.
COPY_ADVICE = (
    "keep the original, and do not start this copy as a member. If this is the node's own volume, which was "
    "detached by force, replace the node while the others have a majority. Without a majority, or to use a copy's "
    "data, see docs/operations/clones.md"
)
#: Begins the advice for a directory that may be the original.
FIND_COPY_ADVICE = (
    "first look for a second copy, such as a cloned machine, because this directory may be the original "
    "(docs/operations/clones.md)"
)


def is_copy(directory: Path, inode: int, files: SnapshotFiles = SYSTEM_FILES) -> bool:
    """Return whether `directory` was copied file by file, which changes the inode of its lock file.

    Call this before `record_start`. It does not detect a restore of a whole volume.
    """
    return recorded_inode(directory, files) not in (0, inode)


def recorded_inode(directory: Path, files: SnapshotFiles = SYSTEM_FILES) -> int:
    """Return the inode that the lock file had at the last recorded start, or 0 if it is unknown."""
    try:
        return _read(directory / FILE, files).inode
    except OSError:
        return 0


def record_start(
    directory: Path,
    files: SnapshotFiles = SYSTEM_FILES,
    inode: int = 0,
    *,
    durably: bool = True,
    is_server: bool = True,
) -> pb.RestartRecord | None:
    """Append a token for this start and return the updated record, or None if the file cannot be written.

    `inode` is the inode of the lock file, or 0 if it is unknown. Pass `durably=False` if no peer will see the
    token. Pass `is_server=False` if the process will not call `record_stop`, such as a restore or a recovery.

    A start is unplanned only if it follows a server that ran in the same directory and did not stop cleanly.
    """
    path = directory / FILE
    try:
        known = _read(path, files)
        tokens = [*known.tokens, _random_token()][-MAX_START_TOKENS:]
        series_id, number = known.series_id or _random_token(), known.number + 1
        now = time.time()
        # the clock may have jumped backwards
        times = [*(min(at, now) for at in known.times), now][-MAX_START_TIMES:]
        follows_crash = (
            is_server and known.number > 0 and known.inode in (0, inode) and not known.has_stopped_cleanly
        )
        planned = [at for at in known.planned_times if at in times] + [now] * (not follows_crash)
        record = pb.RestartRecord(
            series_id=series_id, number=number, tokens=tokens, inode=inode, times=times, planned_times=planned
        )
        record.has_stopped_cleanly = not is_server
        (write_durably if durably else _write)(files, path, seal(record.SerializeToString()))
    except OSError as error:
        # Do not send the old tokens either, because the failed write may have replaced them.
        log.warning("cannot write %s, so a copy of this node would not be detected: %s", path, error)
        return None
    return record


def record_stop(directory: Path, files: SnapshotFiles = SYSTEM_FILES) -> None:
    """Record a clean stop, so that the next start does not count towards a crash loop."""
    _update(directory, files, pb.RestartRecord(has_stopped_cleanly=True), "this stop will be counted as a crash")


def record_proven_copy(directory: Path) -> None:
    """Record that the original of this directory was running, so that the copy does not start again.

    Peers forget a refusal when they restart. A copy that kept trying could reach such a peer before the original.
    A recovery or an embedded open removes the mark, with its `record_start`.
    """
    _update(directory, SYSTEM_FILES, pb.RestartRecord(is_proven_copy=True), "this copy can be started again")


def is_proven_copy(directory: Path) -> bool:
    try:
        return _read(directory / FILE, SYSTEM_FILES).is_proven_copy
    except OSError:
        return False


def _update(directory: Path, files: SnapshotFiles, change: pb.RestartRecord, effect_of_failure: str) -> None:
    path = directory / FILE
    try:
        record = _read(path, files)
        record.MergeFrom(change)
        write_durably(files, path, seal(record.SerializeToString()))
    except OSError as error:
        log.warning("cannot write %s, so %s: %s", path, effect_of_failure, error)


def _write(files: SnapshotFiles, path: Path, content: bytes) -> None:
    descriptor = files.create_empty(path)
    try:
        files.write(descriptor, content, 0)
    finally:
        files.close(descriptor)


def _read(path: Path, files: SnapshotFiles) -> pb.RestartRecord:
    """Read the start record, which is empty if the file is missing or corrupt.

    Raises OSError on other failures.
    """
    try:
        return pb.RestartRecord.FromString(unseal("starts", b"", files.read_all(path)))
    except FileNotFoundError:
        return pb.RestartRecord()
    except (EngineError, DecodeError):
        log.warning("%s is corrupt and will be recreated", path)
        return pb.RestartRecord()


def _random_token() -> int:
    return secrets.randbits(64) or 1


class _LatestStart(NamedTuple):
    """The latest known start of a directory. `rejected_token` is the latest token of a refused copy, or 0."""

    series_id: int
    number: int
    token: int
    rejected_token: int = 0

    def has_diverged_from(self, record: pb.RestartRecord) -> bool:
        since = record.number - self.number
        # A copy that restarts very often drops its old tokens, but can still be recognised by the rejected token.
        return self.rejected_token in record.tokens or (
            0 <= since < len(record.tokens) and record.tokens[-1 - since] != self.token
        )


class CloneDetector:
    """Remembers the latest start of each peer's directory.

    The state is deliberately kept in memory only. If all nodes are restored from copies of different ages, they
    must not refuse each other.
    """

    def __init__(self) -> None:
        self._latest: dict[str, _LatestStart] = {}

    def reject(self, instance: str, token: int) -> None:
        """Refuse the start `token` of the directory `instance` from now on, and all starts that follow it."""
        if known := self._latest.get(instance):
            self._latest[instance] = known._replace(rejected_token=token)

    def is_stale(self, instance: str, record: pb.RestartRecord) -> bool:
        """Return whether the tokens show that another copy of the directory `instance` has run since."""
        known = self._latest.get(instance)
        if known is None or known.series_id != record.series_id or not record.tokens:
            return False
        return record.number < known.number or known.has_diverged_from(record)

    def accept(self, instance: str, record: pb.RestartRecord) -> bool:
        """Return False if `record` comes from a copy of the directory `instance`.

        Otherwise remember it and return True.
        """
        if not instance or not record.tokens:  # the peer could not write its start tokens
            return True
        is_accepted = not self.is_stale(instance, record)
        reported = _LatestStart(record.series_id, record.number, record.tokens[-1])
        known = self._latest.pop(instance, reported)
        if known.series_id != reported.series_id:
            known = reported
        stray = reported.token if known.has_diverged_from(record) else known.rejected_token
        self._latest[instance] = (reported if is_accepted else known)._replace(rejected_token=stray)
        if len(self._latest) > MAX_TRACKED_DIRECTORIES:
            del self._latest[next(iter(self._latest))]
        return is_accepted
