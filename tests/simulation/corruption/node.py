"""A simulated node whose database can be corrupt."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn, cast

from raftstorage.node.datadir.integrity_record import read_record
from raftstorage.node.engine.types import EngineError
from raftstorage.node.integrity.checks import CheckFailed
from raftstorage.node.wal import WalCorrupt

from tests.simulation.corruption.oracle import IntegrityOracle
from tests.simulation.corruption.store import BLOCK, CorruptibleStore
from tests.simulation.node import SimNode
from tests.simulation.snapshots import DIRECTORY, Done, SimSource, SimWorker
from tests.simulation.store import SimDatabases
from tests.simulation.world import Exit, Violation

EXIT_CORRUPT, EXIT_FATAL = 3, 70
POLL_SECONDS = 0.2


class UninterruptibleWorker(SimWorker):
    """Like a thread, it finishes its work although the caller is cancelled."""

    async def run(self, work: Callable[[], Done]) -> Done:
        try:
            return await super().run(work)
        except asyncio.CancelledError:
            with suppress(OSError):
                work()
            raise


class CorruptibleNode(SimNode):
    """New damage that stops the node stays for its restart. After exit code 3, a mock of the operator undoes it.

    Attributes:
        compaction_chance: The probability per POLL_SECONDS that a compaction reads all blocks, unless paused.
        corrupt_exits: How often corrupt data has stopped the node, or prevented its start.
    """

    store_type = CorruptibleStore
    worker_type = UninterruptibleWorker
    compaction_chance = 0.05

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.store = cast(CorruptibleStore, self.databases.open()[0])
        self.corrupt_exits = 0
        self._oracle = IntegrityOracle(self)
        self._damage_rng = self.world.random(f"damage {self.id}")

    @property
    def is_damaged(self) -> bool:
        return bool(self.store.list_defects()) or self.files.has_flips

    @property
    def is_healthy(self) -> bool:
        return self.up and not self.parts.marker.is_set and not self.is_damaged

    def corrupt(self, kind: str, family: str = "records") -> None:
        """Damage the database of a running node, if it has such data. See `CorruptibleStore.corrupt`."""
        if self.up:
            self._oracle.check()
            self.world.counts[f"corruptions of {kind}"] += self.store.corrupt(kind, family, self._damage_rng)

    def undo_damage(self) -> None:
        self.world.log(f"!! the damage on {self.name} is undone")
        self.store.undo_damage()
        self.files.undo_flips()

    def verify(self) -> None:
        """Start the check of the disk that `raftstorage verify` runs."""

        async def check_disk() -> None:
            try:
                await self.parts.inspector.check_node()
            except CheckFailed as error:
                self.world.log(f"{self.name} cannot check its disk: {error}")
            except Exception as error:
                self._report(f"fails in a check of its disk: {error!r}")

        if self.loop is not None:
            self._tasks.append(self.loop.create_task(check_disk()))

    def list_connected(self) -> list[int]:
        """Leave out the paused peers, whose links would fall silent."""
        loops = {number: self.network.hosts[number].loop for number in super().list_connected()}
        return [number for number, loop in loops.items() if loop is not None and not loop.paused]

    def compute_digest(self) -> bytes:
        with cast(CorruptibleStore, self.state.shared.store).hide_damage():
            return super().compute_digest()

    def read_intact_index(self, directory: Path) -> int:
        """Return the applied index of a copy of the database, or 0 if the copy is missing or corrupt."""
        if not self.databases.disk.is_directory(directory):
            return 0
        copy = SimDatabases(store := cast(CorruptibleStore, self.databases.load(directory)))
        with suppress(EngineError):
            copy.digest()  # fails if a file is missing
            return 0 if store.list_defects() else copy.applied_index
        return 0

    # ---- events ----------------------------------------------------------------------------------------

    def _open(self) -> None:
        self.store = cast(CorruptibleStore, self.databases.open()[0])
        self.store.pause_compactions(bool(read_record(DIRECTORY, self.databases.disk).finding))
        self._oracle.on_exit()
        try:
            super()._open()
        except (EngineError, WalCorrupt) as error:
            self._exit_if_corrupt(error)
            raise
        self.state.shared.on_failed_read = self._report_finding
        self.driver.on_installed.append(self._on_switched)
        self._poll()

    def _report_finding(self, finding: EngineError) -> None:
        self.world.counts["corrupt reads"] += 1
        with self.world.record_violation():
            self._oracle.on_detection(finding)
        self.parts.inspector.report_failure(finding)

    def _create_source(self, source: int, address: str) -> SimSource:
        self._oracle.on_fetch()
        return super()._create_source(source, address)

    def _on_switched(self) -> None:
        self.store = cast(CorruptibleStore, self.state.shared.store)
        if self.is_repairing:
            self.world.log(f"{self.name} has repaired its database")
            self.world.counts["repairs"] += 1
            if self.store.list_defects():
                raise Violation(f"{self.name} repairs itself with corrupt data")
        self._oracle.check()

    def _fatal(self, error: BaseException) -> NoReturn:
        self._exit_if_corrupt(error, is_running=True)
        super()._fatal(error)

    def _exit_if_corrupt(self, error: BaseException, *, is_running: bool = False) -> None:
        is_in_store = self.store.list_defects() or self.store.has_failed_compaction
        is_in_log = isinstance(error, WalCorrupt) and self.files.has_flips
        if is_in_log or (isinstance(error, EngineError) and is_in_store and "checksum" in str(error)):
            with self.world.record_violation():
                self._oracle.check_fatal_error(error)
            self.world.log(f"{self.name} cannot continue: {error}")
            self.world.counts["exits for corrupt data"] += 1
            self.corrupt_exits += 1
            if is_running and self.parts.marker.save_before_exit(error):
                self.world.counts["restarts with a new mark"] += 1
                raise Exit(EXIT_FATAL)
            self.undo_damage()
            raise Exit(EXIT_CORRUPT)

    def _poll(self) -> None:
        """Check the node, model RocksDB's compactions, and send the status as idle links do."""
        assert self.loop is not None
        self.loop.call_later(POLL_SECONDS, self._poll)
        self._oracle.check()
        if not self.store.are_compactions_paused and self._damage_rng.random() < self.compaction_chance:
            self.store.has_failed_compaction |= any(each.kind == BLOCK for each in self.store.list_defects())
        for number in self.list_connected():
            peer = cast(SimNode, self.network.hosts[number])
            if peer is not self and peer.loop is not None:
                peer.loop.call_soon(peer.transfers.record_status, self.id, self.transfers.local_status())
