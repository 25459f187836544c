"""The file `commit-hint`, which names a log entry that this node has applied.

After a crash, the database is back at its last flush, which can be weeks old. Raft stores no commit index, so
without the hint, only a leader could tell the node which later entries are committed.

The hint counts only if the log still has the very record that was applied: see `EntryFingerprint`. Replacing any
earlier entry also discards that record. So the hint commits no more than a flush at the same moment would have,
whatever `recover`, a Raft snapshot or an older release has done to the log since.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import struct
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.types import EngineError
from raftstorage.node.snapshots.files import SYSTEM_FILES, SnapshotFiles, write_durably
from raftstorage.node.wal import EntryFingerprint, Wal
from raftstorage.proto.util.futures import wait_shielded

log = logging.getLogger(__name__)

FILE = "commit-hint"
#: How often a changed hint is saved.
SAVE_INTERVAL_SECONDS = 2.0

_LAYOUT = struct.Struct(">QQ16sQI")


class CommitHint:
    """Reads and saves the commit hint of a data directory.

    Attributes:
        index: The entry that the file is known to name, or 0 if the file is missing, invalid or of another log.
    """

    def __init__(self, directory: Path, wal: Wal, files: SnapshotFiles = SYSTEM_FILES) -> None:
        self._path = directory / FILE
        self._wal = wal
        self._files = files
        self._is_failing = False
        self.index = self._read()

    def _read(self) -> int:
        try:
            stored = EntryFingerprint(*_LAYOUT.unpack(unseal(FILE, b"", self._files.read_all(self._path))))
        except (OSError, EngineError, struct.error):
            return 0
        index, last = stored.log_index, self._wal.last_index()
        if index > last and stored.salt.hex() in self._wal.file_names:
            log.warning(
                "the log ends at entry %d, but this node had applied entry %d: the disk has lost data. Unless "
                "other nodes or a backup have the missing entries, their commits are lost. Check the disk",
                last,
                index,
            )
        return index if self._wal.read_fingerprint(index) == stored else 0

    def save(self, applied: EntryFingerprint) -> None:
        """Replace the hint atomically and durably. Raises OSError only if the disk has failed."""
        try:
            write_durably(self._files, self._path, seal(_LAYOUT.pack(*applied)))
        except OSError as error:
            if error.errno == errno.EIO:
                raise
            if not self._is_failing:
                log.warning(
                    "cannot write %s, so after a crash, reads without a leader may be stale: %s", self._path, error
                )
            self._is_failing = True
        else:
            self.index, self._is_failing = applied.log_index, False

    async def save_forever(
        self,
        databases: Databases,
        in_thread: Callable[[Callable[[], None]], Awaitable[None]],
        interval_seconds: float,
    ) -> None:
        """Save the hint periodically, if a crash would undo applied entries. Commits never wait for this."""
        while True:
            await asyncio.sleep(interval_seconds)
            if databases.applied_index <= max(self.index, databases.durable_index):
                continue
            if (applied := self._wal.read_fingerprint(databases.applied_index)) is None:
                continue  # a Raft snapshot is replacing the log
            saving = asyncio.ensure_future(in_thread(partial(self.save, applied)))
            try:
                await wait_shielded(saving)
            except asyncio.CancelledError:
                await saving  # the thread must not outlive the lock on the directory
                raise
