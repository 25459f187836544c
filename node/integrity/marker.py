"""What a node knows about corruption on its disk, and the pause of compactions that follows from it."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftstorage.node.datadir.integrity_record import PREVIOUS_DATABASE, IntegrityRecord, read_record, write_record
from raftstorage.node.engine.types import TableCorrupt
from raftstorage.node.integrity.checks import Damage
from raftstorage.node.replica.driver import Driver
from raftstorage.node.snapshots.files import SnapshotFiles, Worker
from raftstorage.node.snapshots.install import remove_database
from raftstorage.proto.util.text import sanitize_text

log = logging.getLogger(__name__)

MAX_FINDING_CHARS = 400
#: How long a repair stays on record.
REPAIR_PERIOD_SECONDS = 30 * 86400
#: A hold on compactions lapses after this many written bytes, which would have caused a flush anyway.
MAX_HELD_BYTES = 128 << 20
#: How long a node that must exit waits for its failing disk to store the finding. Its restart depends on that.
EXIT_TIMEOUT_SECONDS = 5.0


class CorruptionMarker:
    """A node's mark. Use it from the event loop; other threads may read the properties. `now` returns Unix time.

    Attributes:
        damage: What the latest check of the marked node has confirmed. It is empty until such a check has ended.
        version: Grows with each report and each new database. A check clears the mark only if this is unchanged.
        checked_version: The version at the start of the check that has found `damage`.
        changed: Set whenever the node needs a new check or a repair.
    """

    def __init__(
        self, driver: Driver, directory: Path, files: SnapshotFiles, worker: Worker, now: Callable[[], float]
    ) -> None:
        self._driver = driver
        self._directory = directory
        self._files = files
        self._worker = worker
        self._now = now
        self._record = read_record(directory, files)
        self._saved: IntegrityRecord | None = self._record  # None while the content of the file is unknown
        self._write_lock = threading.Lock()
        self._is_marked_by_exit = False
        self._hold_limits: list[int] = []
        self.damage = Damage()
        self.version = 0
        self.checked_version = 0
        self._table_error_version = 0  # the version of the latest report about RocksDB's tables
        self.changed = asyncio.Event()
        driver.on_installed.append(self._on_installed)
        driver.on_tick.append(lambda now: self._update_compactions())
        self._update_compactions()

    @property
    def finding(self) -> str:
        return self._record.finding

    @property
    def is_set(self) -> bool:
        return bool(self._record.finding)

    @property
    def is_saved(self) -> bool:
        return self._record == self._saved

    @property
    def is_confirmed(self) -> bool:
        return bool(self.damage.finding)

    @property
    def is_database_suspect(self) -> bool:
        """Whether the node is marked, and no check has shown that the damage is outside its database."""
        return self.damage.is_in_database if self.is_confirmed else self.is_set

    @property
    def is_database_corrupt(self) -> bool:
        return self.damage.is_in_database

    @property
    def repairs(self) -> list[float]:
        return [at for at in self._record.repairs if abs(self._now() - at) < REPAIR_PERIOD_SECONDS]

    def report(self, finding: object) -> None:
        """Mark the node because of one detection, which a check has yet to confirm."""
        self.version += 1
        if isinstance(finding, TableCorrupt):
            self._table_error_version = self.version
            self._update_compactions()
        if not self.is_database_suspect:
            log.error("found corrupt data, and will check the disk: %s", finding)
            self._set(str(finding), Damage())

    def confirm(self, damage: Damage, version: int) -> None:
        """Record all damage as of `version`. The check says nothing about the reports that came later."""
        if version != self.version and not damage.is_in_database:
            return
        self.checked_version = version
        if damage != self.damage:
            log.error("a check of the disk has confirmed corrupt data: %s", damage.finding)
            self._set(damage.finding, damage)

    async def clear(self, version: int) -> None:
        """Remove the mark, because the data was intact as of `version`. Raises OSError.

        No snapshot may be installed meanwhile.
        """
        if version == self.version:
            await self._worker.run(self._remove_previous_database)
        if version == self.version:
            log.warning("the node's data is intact")
            self._set("", Damage())
            await self.save()

    def record_repair(self) -> None:
        self._record = self._record._replace(repairs=(*self.repairs, self._now()))

    async def save(self) -> None:
        """Make the mark durable. Raises OSError."""
        if not self.is_saved:
            await self._worker.run(self._write)

    async def try_to_save(self) -> None:
        with suppress(OSError):  # the disk is full or failing, and `is_saved` stays false
            await self.save()

    def save_before_exit(self, error: BaseException) -> bool:
        """Try to record the corruption that stops the node, and return whether that has saved a new mark.

        Any thread may call this. If several threads meet the same damage, the mark is new for all of them.
        """
        is_written = threading.Event()

        def write() -> None:
            with suppress(OSError):
                self._write()
                is_written.set()

        if not self.is_set:
            self._is_marked_by_exit = True
        self._record = self._record._replace(finding=self.finding or _shorten(str(error)))
        with suppress(RuntimeError):  # no thread can be started
            (writer := threading.Thread(target=write, daemon=True)).start()
            writer.join(EXIT_TIMEOUT_SECONDS)
        return self._is_marked_by_exit and is_written.is_set()

    @contextmanager
    def hold_compactions(self) -> Iterator[None]:
        """Pause compactions for a check. Its flush could otherwise start one, which damage would make fatal."""
        self._hold_limits.append(limit := self._driver.pending_io.bytes_written + MAX_HELD_BYTES)
        self._update_compactions()
        try:
            yield
        finally:
            self._hold_limits.remove(limit)  # the next tick resumes the compactions

    def _set(self, finding: str, damage: Damage) -> None:
        self._record, self.damage = self._record._replace(finding=_shorten(finding)), damage
        self._update_compactions()
        self.changed.set()

    def _on_installed(self) -> None:
        self.version += 1
        self._set(self.finding, Damage())

    def _update_compactions(self) -> None:
        is_held = self._driver.pending_io.bytes_written < max(self._hold_limits, default=0)
        are_tables_checked = self.is_confirmed and self.checked_version >= self._table_error_version
        shared = self._driver.databases.shared
        shared.are_tables_suspect = bool(self.damage.tables) if are_tables_checked else self.is_set
        shared.store.pause_compactions(is_held or shared.are_tables_suspect)

    def _write(self) -> None:
        with self._write_lock:
            self._saved = None
            write_record(self._directory, record := self._record, self._files)
            self._saved = record

    def _remove_previous_database(self) -> None:
        remove_database(self._directory / PREVIOUS_DATABASE, self._files)


def _shorten(finding: str) -> str:
    return sanitize_text(finding, MAX_FINDING_CHARS)
