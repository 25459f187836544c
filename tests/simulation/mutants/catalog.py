"""The mutants of the main simulator, and those of the log, the state machine and the leader.

The Raft core's mutants are shared with its unit tests. A mutant must be caught by some seed, using the
faults that `FOCUS` lists for it.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any
from unittest import mock

from raftstorage.node.engine.commits.apply import Commits
from raftstorage.node.engine.commits.batch import WriteBatch
from raftstorage.node.engine.reads.reader import Reader
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry, HardState
from raftstorage.node.replica.driver import Driver
from raftstorage.node.service.reads.scheduler import ReadScheduler
from raftstorage.node.transactions import coordinator, errors
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.oids import OidAllocator
from raftstorage.node.wal import Wal, recovery
from raftstorage.node.wal import format as wal_format
from raftstorage.node.wal.segment import Segment
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import timestamp_tid

from tests.simulation.disk import SimFiles
from tests.simulation.mutants import (
    availability,
    batches,
    blobs,
    clients,
    corruption,
    counters,
    databases,
    disk_space,
    evidence,
    invalidations,
    joint,
    links,
    membership,
    merges,
    packs,
    parts,
    reservations,
    restores,
    reverts,
    snapshots,
    threads,
    witnesses,
    zones,
)
from tests.simulation.mutants import raft as core
from tests.simulation.mutants import raft_changes as changes
from tests.simulation.mutants.focus import FOCUS

__all__ = ["BY_NAME", "FOCUS", "MUTANTS", "UNCAUGHT"]

Mutant = Callable[[], AbstractContextManager[object]]


def patched(owner: object, name: str, replacement: object) -> AbstractContextManager[object]:
    return mock.patch.object(owner, name, replacement)


# ---- the log -----------------------------------------------------------------------------------------


def forgets_its_vote() -> AbstractContextManager[object]:
    original = Wal.write_many

    def write_many(self: Wal, writes: Sequence[tuple[HardState | None, Sequence[Entry]]], *rest: Any) -> None:
        original(self, [(state and HardState(state.term, 0), entries) for state, entries in writes], *rest)

    return patched(Wal, "write_many", write_many)


def does_not_sync_votes() -> AbstractContextManager[object]:
    original = Wal.write_many

    def write_many(self: Wal, writes: Sequence[tuple[HardState | None, Sequence[Entry]]], *rest: Any) -> None:
        if any(entries for _, entries in writes):
            original(self, writes, *rest)
        else:
            with patched(SimFiles, "sync", lambda self, descriptor: None):
                original(self, writes, *rest)

    return patched(Wal, "write_many", write_many)


def never_syncs() -> AbstractContextManager[object]:
    return _syncs_entries(lambda self, descriptor: None)


def tries_a_failed_sync_again() -> AbstractContextManager[object]:
    sync = SimFiles.sync

    def again(self: SimFiles, descriptor: int) -> None:
        try:
            sync(self, descriptor)
        except OSError:
            sync(self, descriptor)

    return _syncs_entries(again)


def _syncs_entries(sync: Callable[[SimFiles, int], None]) -> AbstractContextManager[object]:
    original = Segment.append

    def append(self: Segment, *arguments: Any) -> None:
        with patched(SimFiles, "sync", sync):
            original(self, *arguments)

    return patched(Segment, "append", append)


def does_not_sync_directories() -> AbstractContextManager[object]:
    return patched(SimFiles, "sync_directory", lambda self, directory: None)


def truncates_corruption_like_a_torn_write() -> AbstractContextManager[object]:
    return patched(wal_format, "find_mark_after", lambda data, start, seed: None)


def does_not_sync_recovered_entries() -> AbstractContextManager[object]:
    return patched(recovery.Recovery, "_rewrite_tail", lambda self, segment, data: None)


# ---- the state machine -------------------------------------------------------------------------------


def commits_again_on_retry() -> AbstractContextManager[object]:
    return patched(Reader, "transaction_tid", lambda self, transaction_id: None)


def applies_without_looking_for_conflicts() -> AbstractContextManager[object]:
    return patched(Commits, "_compare_serials", lambda self, transaction, current: [])


def does_not_check_what_was_read() -> AbstractContextManager[object]:
    original = Commits._compare_serials

    def conflicts(self: Commits, transaction: pb.Transaction, current: Any) -> Any:
        return [one for one in original(self, transaction, current) if not one.is_read_conflict]

    return patched(Commits, "_compare_serials", conflicts)


def applies_nondeterministically() -> AbstractContextManager[object]:
    original = Commits.apply_commit
    rng = random.Random(1)

    def commit(self: Commits, *command: Any) -> ApplyResult:
        self._state.next_oid += rng.randrange(2)
        return original(self, *command)

    return patched(Commits, "apply_commit", commit)


def writes_the_applied_index_separately() -> AbstractContextManager[object]:
    original = WriteBatch.write

    def write_batch(self: WriteBatch, prepared: Any = None) -> None:
        store = self._shared.store
        write = store.write

        def in_two(changes: Sequence[Any]) -> None:
            write(changes[-1:])
            write(changes[:-1])

        with patched(store, "write", in_two):
            original(self, prepared)

    return patched(WriteBatch, "write", write_batch)


def forgets_which_oids_it_gave_out() -> AbstractContextManager[object]:
    original = OidAllocator.on_applied

    def applied(self: OidAllocator, entry: Entry, outcome: ApplyResult) -> None:
        original(self, entry, outcome)
        if outcome.first_oid is not None and self._end:
            self._next = min(self._next, 1 + random.Random(entry.index).randrange(40))

    return patched(OidAllocator, "on_applied", applied)


# ---- the leader and its sessions ---------------------------------------------------------------------


def applies_tids_in_any_order() -> AbstractContextManager[object]:
    stack = ExitStack()
    stack.enter_context(patched(Commits, "_check_tid", lambda self, tid: None))
    stack.enter_context(patched(coordinator, "next_tid", lambda tid: bytes(8)))
    return stack


def reports_the_wrong_previous_tid() -> AbstractContextManager[object]:
    """When several commits are applied together, report the latest tid as the previous tid of each commit."""
    original = errors.outcome_event

    def outcome_event(tid: bytes, outcome: ApplyResult, engine: Any, **more: Any) -> pb.Event:
        event = original(tid, outcome, engine, **more)
        if outcome.previous_tid and engine.last_tid != outcome.tid:
            event.committed.previous = engine.last_tid
        return event

    return patched(coordinator, "outcome_event", outcome_event)


def answers_reads_without_the_leader() -> AbstractContextManager[object]:
    async def read_barrier(self: Driver, timeout: float = 10.0) -> None:  # noqa: ASYNC109
        return

    return patched(Driver, "read_barrier", read_barrier)


def serves_reads_before_catching_up() -> AbstractContextManager[object]:
    return patched(
        ReadScheduler, "read", lambda self, find, request, reply, room: self._serve(find, request, reply)
    )


def skips_missed_invalidations() -> AbstractContextManager[object]:
    """Do not send a reconnecting client the invalidations that it missed."""
    return patched(Reader, "changed_since", lambda self, tid, limit: [])


def counts_a_vote_as_a_commit() -> AbstractContextManager[object]:
    def finish(self: Coordinator, transaction_id: bytes, now: float, reply: Any, joint: Any = None) -> None:
        work = self.voted.get(transaction_id)
        tid = timestamp_tid(self._wall_clock())
        if work is not None and self._propose(work, lambda event: None):
            reply(pb.Event(committed=pb.Committed(tid=max(tid, self._last_assigned_tid))))
        else:
            reply(pb.Event(failure=pb.Failure(reason=pb.UNKNOWN_VOTE)))

    return patched(Coordinator, "finish", finish)


MUTANTS: list[Mutant] = [
    *(mutant for mutant in core.MUTANTS if mutant is not core.reads_before_the_noop),
    core.commits_older_terms,
    membership.begins_a_second_change,
    changes.counts_one_majority_while_joint,
    changes.takes_effect_when_committed,
    changes.forgets_the_membership_behind_applied,
    changes.counts_learners,
    changes.counts_a_leader_that_is_no_voter,
    membership.compacts_the_log_ahead_of_the_database,
    membership.resets_the_log_before_the_database_switch,
    membership.forgets_the_snapshots_term,
    membership.lets_removed_nodes_disturb,
    membership.returns_an_uncommitted_node_id,
    changes.changes_voters_in_one_step,
    changes.elects_with_one_majority_while_joint,
    changes.leaves_joint_before_it_is_committed,
    changes.keeps_a_membership_that_is_cut_off,
    changes.acknowledges_a_snapshot_before_it_is_written,
    changes.installs_a_stale_snapshot,
    changes.keeps_a_log_that_the_snapshot_contradicts,
    changes.forgets_a_snapshots_membership,
    membership.does_not_finish_an_installation,
    membership.compacts_the_log_without_a_base,
    membership.deletes_one_segment_too_many,
    membership.installs_before_it_is_written,
    parts.mixes_the_parts_of_two_attempts,
    parts.reuses_fragments_of_another_attempt,
    parts.exposes_orphaned_fragments,
    disk_space.keeps_leadership_on_a_full_disk,
    disk_space.accepts_writes_on_a_full_disk,
    disk_space.fills_the_disks_of_followers,
    disk_space.never_notices_freed_space,
    forgets_its_vote,
    does_not_sync_votes,
    never_syncs,
    tries_a_failed_sync_again,
    does_not_sync_directories,
    does_not_sync_recovered_entries,
    commits_again_on_retry,
    applies_without_looking_for_conflicts,
    does_not_check_what_was_read,
    applies_nondeterministically,
    writes_the_applied_index_separately,
    forgets_which_oids_it_gave_out,
    applies_tids_in_any_order,
    reports_the_wrong_previous_tid,
    answers_reads_without_the_leader,
    serves_reads_before_catching_up,
    *invalidations.INVALIDATION_MUTANTS,
    *batches.BATCH_MUTANTS,
    skips_missed_invalidations,
    counts_a_vote_as_a_commit,
    clients.treats_a_lost_response_as_a_rejection,
    clients.treats_a_timeout_as_a_rejection,
    clients.retries_with_another_transaction_id,
    clients.reads_anywhere,
    clients.asks_a_lagging_replica_for_too_little,
    clients.accepts_invalidations_out_of_order,
    clients.caches_stale_responses,
    clients.invalidates_the_cache_late,
    snapshots.ignores_snapshot_checksums,
    snapshots.installs_what_is_not_synced,
    snapshots.switches_databases_without_a_sync,
    *blobs.BLOB_MUTANTS,
    *packs.PACK_MUTANTS,
    *restores.BACKUP_MUTANTS,
    *reverts.REVERT_MUTANTS,
    *databases.DATABASE_MUTANTS,
    *joint.JOINT_MUTANTS,
    *witnesses.WITNESS_MUTANTS,
    *threads.THREAD_MUTANTS,
    *merges.MERGE_MUTANTS,
    *counters.COUNTER_MUTANTS,
    *reservations.RESERVATION_MUTANTS,
    *availability.AVAILABILITY_MUTANTS,
    availability.stays_with_a_replaced_node,
    *links.LINK_MUTANTS,
    *evidence.EVIDENCE_MUTANTS,
    *zones.ZONE_MUTANTS,
    *corruption.CORRUPTION_MUTANTS,
]

#: Mutants that the simulator does not catch reliably.
UNCAUGHT: list[Mutant] = [
    core.reads_before_the_noop,  # caught by the tests of the Raft core
    restores.accepts_writes_from_unverified_sessions,  # caught by a unit test
    truncates_corruption_like_a_torn_write,  # caught by a unit test, and by one seed in hundreds
    snapshots.resumes_after_unsynced_data,  # caught by a unit test
    changes.applies_behind_a_snapshot_that_is_not_written,  # was caught when snapshots were not sent in chunks
    # The tests in tests/unit/node/pack apply each of the following, and check that it is caught.
    packs.collects_what_is_reached_from_newer_objects_alone,
    packs.resumes_gc_without_later_commits,
    packs.collects_what_later_commits_refer_to,  # caught by one seed in hundreds
    packs.counts_a_removal_before_it_is_written,  # caught by one seed in hundreds
    packs.removes_before_the_garbage_is_known,  # leaves garbage on disk, which clients cannot observe
]

BY_NAME = {mutant.__name__: mutant for mutant in [*MUTANTS, *UNCAUGHT]}
