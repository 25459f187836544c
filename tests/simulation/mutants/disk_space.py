"""Mutants of the handling of low disk space."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from raftstorage.node.datadir.disk_space import DiskUsage, DiskWatcher, SpaceGauge, SpaceLevel
from raftstorage.node.replica.transfer_policy import TransferPolicy


def keeps_leadership_on_a_full_disk() -> AbstractContextManager[object]:
    return mock.patch.object(TransferPolicy, "_choose_for_full_disk", lambda self, seen, now: 0)


def accepts_writes_on_a_full_disk() -> AbstractContextManager[object]:
    return mock.patch.object(DiskWatcher, "level", SpaceLevel.AMPLE)


def fills_the_disks_of_followers() -> AbstractContextManager[object]:
    return mock.patch.object(DiskWatcher, "level_for_writes", lambda self: self.level)


def never_notices_freed_space() -> AbstractContextManager[object]:
    original = SpaceGauge.update

    def update(self: SpaceGauge, space: DiskUsage, *counters: Any) -> SpaceLevel:
        if self.measured_level is SpaceLevel.AMPLE:
            return original(self, space, *counters)
        return self.measured_level  # ignore every measurement after the first shortage

    return mock.patch.object(SpaceGauge, "update", update)
