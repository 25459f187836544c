"""Mutants of blob offloading. The `offloading` simulator must catch them."""

from __future__ import annotations

import io
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import IO, Any
from unittest import mock

from raftstorage.node.engine.blob_data.chunk_store import ChunkStore
from raftstorage.node.engine.blob_data.offloading import Offloading
from raftstorage.node.engine.schema import blob_key
from raftstorage.node.service.offloading import OffloadHandlers
from raftstorage.ops.offloading import offloader, transfer
from raftstorage.ops.offloading.cluster import Epoch, OffloadClient
from raftstorage.ops.offloading.ownership import Ownership
from raftstorage.ops.offloading.sweep import Sweep
from raftstorage.proto.offloading import DEFAULT_FOLDER, sweep_key


@contextmanager
def marks_before_upload() -> Iterator[None]:
    mark, delayed = OffloadClient.mark, list[tuple[Any, Any, IO[bytes]]]()

    def delay(store: Any, blob: Any, file: IO[bytes]) -> None:
        delayed.append((store, blob, io.BytesIO(file.read())))

    def mark_first(self: OffloadClient, *arguments: Any) -> None:
        mark(self, *arguments)
        while delayed:
            transfer.upload(*delayed.pop())

    with mock.patch.object(offloader, "upload", delay), mock.patch.object(OffloadClient, "mark", mark_first):
        yield


@contextmanager
def sweeps_the_current_epoch() -> Iterator[None]:
    """Sweep without beginning a new epoch, and so while another offloader can still mark its objects."""
    begin, run = Ownership.begin_epoch, Sweep.run

    def join_epoch(self: Ownership) -> Epoch:
        epoch, _owner = self.check()
        return epoch if epoch.number else begin(self)

    def run_on_all(self: Sweep) -> Any:
        self._first_open_epoch += 1
        # The sweeps of one epoch share a record. Removing it as obsolete would keep the next sweep from deleting.
        remove, record = self._try_remove, sweep_key(self._epoch.number)
        self._try_remove = lambda key: key == record or remove(key)  # type: ignore[method-assign]
        if not self._grace_seconds:
            self._epoch_began_at = lambda: math.inf  # type: ignore[method-assign]
        return run(self)

    with mock.patch.object(Ownership, "begin_epoch", join_epoch), mock.patch.object(Sweep, "run", run_on_all):
        yield


def does_not_fence() -> AbstractContextManager[object]:
    return mock.patch.object(Offloading, "_is_current", lambda self, request: True)


def mark_deletes_the_reference_count() -> AbstractContextManager[object]:
    plan = ChunkStore.plan_deletion
    return mock.patch.object(
        ChunkStore,
        "plan_deletion",
        lambda self, number, size: [*plan(self, number, size), ("blobs", blob_key(number), None)],
    )


def does_not_veto() -> AbstractContextManager[object]:
    def ignore(self: Ownership, epoch: Epoch, dry_run: bool) -> str:
        if epoch.number:
            self._complete_epoch(epoch)
        return ""

    return mock.patch.object(Ownership, "_find_foreign_epoch", ignore)


def does_not_read_back() -> AbstractContextManager[object]:
    return mock.patch.object(transfer, "find_defect", lambda store, blob: "")


def ignores_the_grace_period() -> AbstractContextManager[object]:
    return mock.patch.object(Sweep, "_is_due", lambda self, *arguments: True)


def sweeps_named_databases() -> AbstractContextManager[object]:
    """Take the objects of all named databases for those of dropped databases."""
    return mock.patch.object(
        OffloadHandlers, "_engines_by_folder", lambda self: {DEFAULT_FOLDER: self._databases.default}
    )


#: Each mutant with a part of the failure's message.
MUTANTS: dict[Callable[[], AbstractContextManager[object]], str] = {
    marks_before_upload: "is not in the store",
    sweeps_the_current_epoch: "visible blob",
    does_not_fence: "visible blob",
    mark_deletes_the_reference_count: "neither on the node nor offloaded",
    does_not_veto: "destroys",
    does_not_read_back: "is corrupt",
    ignores_the_grace_period: "within the grace period",
    sweeps_named_databases: "destroys",
}
BY_NAME = {mutant.__name__: mutant for mutant in MUTANTS}
