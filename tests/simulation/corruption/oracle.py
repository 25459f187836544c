"""Compares what a node does about corrupt data with the simulator's own record of the damage."""

from __future__ import annotations

import json
import traceback
from typing import TYPE_CHECKING

from raftstorage.node import integrity, snapshots
from raftstorage.node.service import reads

from tests.simulation.corruption.store import BLOCK, BLOCK_ERROR, CorruptibleStore, Defect
from tests.simulation.snapshots import DIRECTORY
from tests.simulation.world import Violation

if TYPE_CHECKING:
    from tests.simulation.corruption.node import CorruptibleNode

RECORD, KEPT = DIRECTORY / "integrity.json", DIRECTORY / "before-corrupt-snapshot"
#: Corrupt data that these packages meet must not stop the node.
CONTAINING_PACKAGES = tuple(f"{package.__name__}." for package in (reads, integrity, snapshots))


class IntegrityOracle:
    """Follows one node through its restarts. The methods raise Violation."""

    def __init__(self, node: CorruptibleNode) -> None:
        self._node = node
        self._store = node.store
        self._found: set[Defect] = set()  # all that existed at this incarnation's latest detection
        self._found_blocks: set[Defect] = set()  # the same, for detections of a corrupt block
        self._recorded: set[Defect] = set()  # the defects for which the disk must have a mark
        self._intact_index = 0  # the applied index at the latest fetch, or 0 if the data was corrupt then
        self._kept_index = 0  # the applied index of the intact database that the node must keep, or 0

    def on_detection(self, finding: object) -> None:
        self._found = self._store.list_defects()
        if not self._found:
            raise Violation(f"{self._node.name} calls intact data corrupt: {finding}")
        if BLOCK_ERROR in str(finding):
            self._found_blocks = {each for each in self._found if each.kind == BLOCK}

    def on_fetch(self) -> None:
        self._intact_index = 0 if self._store.list_defects() else self._node.state.applied_index

    def on_exit(self) -> None:
        self._found, self._found_blocks = set(), set()

    def check_fatal_error(self, error: BaseException) -> None:
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if frame.f_globals["__name__"].startswith(CONTAINING_PACKAGES):
                raise Violation(f"{self._node.name} stops for corrupt data in {frame.f_code.co_name}: {error}")

    def check(self) -> None:
        """Check a running node. Call this after each start and each switch of the database, and periodically."""
        node = self._node
        if node.store is not self._store:
            self._follow_switch(node.store)
        defects = self._store.list_defects()
        for known in (self._found, self._found_blocks, self._recorded):
            known.intersection_update(defects)
        if self._has_saved_mark():
            self._recorded |= self._found if node.parts.marker.is_saved else set()
        elif self._recorded:
            raise Violation(f"{node.name} has found or received corrupt data, but has no mark on its disk")
        if (self._found or self._recorded) and not node.parts.integrity.problem():
            raise Violation(f"{node.name} does not report the corrupt data that it has found")
        if self._found_blocks and not self._store.are_compactions_paused:
            raise Violation(f"{node.name} lets compactions read a block that it has found corrupt")
        if not self._recorded:
            self._kept_index = 0
        elif self._kept_index and node.read_intact_index(KEPT) < self._kept_index:
            raise Violation(f"{node.name} has deleted its last intact database")

    def _follow_switch(self, store: CorruptibleStore) -> None:
        self._found, self._recorded = set(), store.list_defects()
        self._found_blocks = {each for each in self._recorded if each.kind == BLOCK}
        if self._recorded:
            self._node.world.counts["corrupt snapshots installed"] += 1
            if self._intact_index and not self._store.list_defects():
                self._kept_index = self._intact_index
                self._node.world.counts["intact databases kept"] += 1
        self._store = store

    def _has_saved_mark(self) -> bool:
        try:
            return bool(json.loads(self._node.databases.disk.read_all(RECORD))["finding"])
        except FileNotFoundError:
            return False
