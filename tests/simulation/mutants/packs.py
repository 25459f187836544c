"""Mutants of packing and garbage collection."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any
from unittest import mock

from raftstorage.node.engine.copies.subscriptions import Subscriptions
from raftstorage.node.engine.packing.pack import Packs, RemovalProgress
from raftstorage.node.engine.schema import read_record_header
from raftstorage.node.engine.store.kv import Change
from raftstorage.node.engine.types import ApplyResult, MarkedPage, Pack
from raftstorage.node.pack.gc import GarbageCollector, MarkBitmap
from raftstorage.node.pack.packer import Packer, SubscriberWaitPolicy
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.records import references

from tests.simulation.mutants.raft_changes import together


def removes_a_visible_revision() -> AbstractContextManager[object]:
    """Remove every superseded revision, even if its successor is newer than the pack."""

    original = Packs._remove_records

    def remove(self: Packs, *rest: Any) -> None:
        with mock.patch.object(self._state, "pack", replace(self._state.pack, tid=self._state.last_tid)):
            original(self, *rest)

    return mock.patch.object(Packs, "_remove_records", remove)


def collects_by_its_own_marks() -> AbstractContextManager[object]:
    """Each node keeps the objects that any of its local records refers to, including records it has yet to
    remove.
    """
    original = Packs.apply_collect

    def collect(self: Packs, index: int, command: pb.CollectCommand, changes: list[Change]) -> ApplyResult:
        marked: set[bytes] = set()
        for key, sealed in self._state.store.scan("records", b""):
            data = self._reader._data(key, read_record_header(key, sealed))
            marked.update(references(data) if data else ())
        oids = [command.oids[at : at + 8] for at in range(0, len(command.oids), 8)]
        mine = b"".join(oid for oid in oids if oid not in marked)
        return original(
            self, index, pb.CollectCommand(pack_id=command.pack_id, oids=mine, last=command.last), changes
        )

    return mock.patch.object(Packs, "apply_collect", collect)


def forgets_the_pack_when_it_starts() -> AbstractContextManager[object]:
    """After a restart or a snapshot, packed revisions that are still on disk become visible again."""

    def read(self: Packs) -> None:
        self._state.pack, self.removal = Pack(), RemovalProgress()

    return mock.patch.object(Packs, "reload", read)


def collects_what_later_commits_refer_to() -> AbstractContextManager[object]:
    """Mark only the objects that were reachable at the pack tid."""

    def nothing(self: GarbageCollector) -> Iterator[bool]:
        self._needs_catch_up = False
        yield True

    def proposed(self: GarbageCollector, index: int, data: Sequence[bytes]) -> None:
        return

    return together(
        mock.patch.object(GarbageCollector, "_catch_up", nothing),
        mock.patch.object(GarbageCollector, "on_proposed", proposed),
    )


def collects_what_is_reached_from_newer_objects_alone() -> AbstractContextManager[object]:
    """Collect objects that were unreachable at the pack tid, unless a commit in progress refers to them."""

    def nothing(self: GarbageCollector) -> Iterator[bool]:
        self._needs_catch_up = False
        yield True

    return mock.patch.object(GarbageCollector, "_catch_up", nothing)


def resumes_gc_without_later_commits() -> AbstractContextManager[object]:
    """A new leader assumes that the previous leader's marks cover all commits."""
    original = GarbageCollector._restore_marks

    def resume(self: GarbageCollector) -> Iterator[bool]:
        yield from original(self)
        if self._engine.gc_marks.mark_progress is not None:
            self._tid = self._engine.last_tid

    return mock.patch.object(GarbageCollector, "_restore_marks", resume)


def takes_grey_for_visited() -> AbstractContextManager[object]:
    """A new leader does not visit the objects that were marked but not yet visited."""
    original = MarkBitmap.restore

    def restore(self: MarkBitmap, pages: Iterable[MarkedPage]) -> None:
        original(self, (page._replace(grey=bytes(len(page.grey))) for page in pages))

    return mock.patch.object(MarkBitmap, "restore", restore)


def does_not_resume_a_pack_after_an_election() -> AbstractContextManager[object]:
    def ready(self: Packer) -> None:
        self._is_leader = True

    return mock.patch.object(Packer, "became_ready", ready)


def removes_before_the_garbage_is_known() -> AbstractContextManager[object]:
    """Run the removal before garbage collection has finished, and do not repeat it."""
    return mock.patch.object(Packs, "has_pending_removal", property(lambda self: self.removal.phase != 2))


def counts_a_removal_before_it_is_written() -> AbstractContextManager[object]:
    """Write the removal cursor in a separate batch, before the deletions."""
    original = Packs.pack_step

    def step(self: Packs, budget: int) -> bool:
        real = self._state.store.write

        def write(changes: Sequence[Change]) -> None:
            real([change for change in changes if change[0] == "packing"])
            real([change for change in changes if change[0] != "packing"])

        with mock.patch.object(self._state.store, "write", write):
            return original(self, budget)

    return mock.patch.object(Packs, "pack_step", step)


def packs_what_a_subscriber_has_not_read() -> AbstractContextManager[object]:
    """Ignore the subscribers that a pack command must wait for."""
    return mock.patch.object(Subscriptions, "pack_limit", lambda self, tid, since: tid)


def waits_for_no_subscriber() -> AbstractContextManager[object]:
    return mock.patch.object(SubscriberWaitPolicy, "active_since", 0)


def forgets_a_pack_that_waits() -> AbstractContextManager[object]:
    return mock.patch.object(Packer, "resume_deferred_pack", lambda self: None)


def commits_a_reference_to_collected_garbage() -> AbstractContextManager[object]:
    """Refuse older snapshots only in the collecting leader's votes, and not when a commit is applied."""
    return mock.patch.object(Packs, "_outdate_snapshots", lambda self, tid, changes: None)


PACK_MUTANTS = [
    commits_a_reference_to_collected_garbage,
    packs_what_a_subscriber_has_not_read,
    waits_for_no_subscriber,
    forgets_a_pack_that_waits,
    removes_a_visible_revision,
    collects_by_its_own_marks,
    forgets_the_pack_when_it_starts,
    takes_grey_for_visited,
    does_not_resume_a_pack_after_an_election,
]
