"""Mutants of membership changes, snapshot installation and log compaction."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from raftstorage.node.datadir import log_check
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.state import SharedState
from raftstorage.node.membership.members import MembershipManager
from raftstorage.node.raft import election
from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.types import Role, SnapshotBase
from raftstorage.node.replica.driver import Driver
from raftstorage.node.snapshots.install import database_name, switch_database
from raftstorage.node.wal import Wal

from tests.simulation.mutants import raft_changes as changes
from tests.simulation.node import SimNode
from tests.simulation.snapshots import DIRECTORY

# ---- membership --------------------------------------------------------------------------------------


def begins_a_second_change() -> AbstractContextManager[object]:
    """Apply the core's mutant of this name, and disable the leader's queue of changes, which would hide it."""

    async def settled(self: MembershipManager) -> None:
        return

    return changes.together(
        changes.begins_a_second_change(), mock.patch.object(MembershipManager, "_wait_until_stable", settled)
    )


def returns_an_uncommitted_node_id() -> AbstractContextManager[object]:
    """Answer a repeated join request from the log, even if the entry is not committed."""

    async def certain(self: MembershipManager) -> None:
        return

    return mock.patch.object(MembershipManager, "_wait_until_committed", certain)


def lets_removed_nodes_disturb() -> AbstractContextManager[object]:
    """Skip the pre-vote, and grant votes even while a leader is alive."""
    original = election.campaign

    def campaign(core: RaftCore, *, pre: bool, transfer: bool = False) -> None:
        original(core, pre=False, transfer=transfer)

    return changes.together(
        changes.lets_removed_nodes_disturb(), mock.patch.object(election, "campaign", campaign)
    )


# ---- snapshots and log compaction --------------------------------------------------------------------


def compacts_the_log_ahead_of_the_database() -> AbstractContextManager[object]:
    """Treat applied entries as durable in the database."""
    applied = property(lambda self: self.applied_index, lambda self, index: None)
    return mock.patch.object(Databases, "durable_index", applied, create=True)


def resets_the_log_before_the_database_switch() -> AbstractContextManager[object]:
    """Swap the two steps of `snapshot_activator`."""

    def place(self: SimNode, base: SnapshotBase) -> None:
        self.wal.reset(base.index, base.term)
        self.crash_point("before database switch")
        name = database_name(base.index, base.term)
        switch_database(DIRECTORY, name, base.index, base.term, self.databases.disk)
        self.crash_point("after database switch")

    return mock.patch.object(SimNode, "_activate_snapshot", place)


def does_not_finish_an_installation() -> AbstractContextManager[object]:
    """Do not reset the log at startup after a crash between the database switch and the log reset."""
    return mock.patch.object(log_check, "log_covers", lambda wal, index, term: True)


def forgets_the_snapshots_term() -> AbstractContextManager[object]:
    """Record term 1 for the last entry of every snapshot."""
    first = property(lambda self: 1, lambda self, term: None)
    return mock.patch.object(SharedState, "applied_term", first, create=True)


def compacts_the_log_without_a_base() -> AbstractContextManager[object]:
    """Delete log entries without recording on disk that the database covers them."""

    def write_base(self: Wal, index: int) -> None:
        if self._base[0] < index <= self.last_index():
            self._base = (index, self.term(index))

    return mock.patch.object(Wal, "write_base", write_base)


def deletes_one_segment_too_many() -> AbstractContextManager[object]:
    """Also delete the newest completed segment, which may contain entries that are still needed."""
    original = Wal.compact

    def forget(self: Wal, index: int) -> None:
        original(self, index)
        self._first_needed_sequence = self._current.sequence

    return mock.patch.object(Wal, "compact", forget)


def installs_before_it_is_written() -> AbstractContextManager[object]:
    """Switch to the snapshot's database before the log records the snapshot."""
    original = Driver.install_snapshot

    async def install(self: Driver, store: Any, base: SnapshotBase) -> Any:
        if base.index > self.commit_index and self._installing is None and self._core.role is not Role.LEADER:
            self.databases.replace_store(store)
        return await original(self, store, base)

    return mock.patch.object(Driver, "install_snapshot", install)
