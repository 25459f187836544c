"""Mutants of the checks that keep copies true to their source. The `lifecycle` model test must catch them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from types import ModuleType
from typing import Any
from unittest import mock

from raftstorage.client.cluster.calls.filling import FillState
from raftstorage.node.engine.copies.epochs import Epochs
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.gaps import Gaps
from raftstorage.node.engine.packing.pack import Packs
from raftstorage.node.pack.packer import Packer
from raftstorage.ops.backups import restore, source_site
from raftstorage.ops.connect.ancestry import read_position
from raftstorage.ops.sites import replicator, sources
from raftstorage.proto.epochs import Position, compare


def _compares_only_tids(module: ModuleType) -> AbstractContextManager[object]:
    def without_epochs(copy: Position, source: Position, *arguments: Any, **options: Any) -> Any:
        return compare(Position(copy.last_tid), source, *arguments, **options)

    return mock.patch.object(module, "compare", without_epochs)


@contextmanager
def secondary_resumes_after_a_pack() -> Iterator[None]:
    with _compares_only_tids(sources), mock.patch.object(Epochs, "source_rejection", return_value=""):
        yield


def backup_resumes_after_a_pack() -> AbstractContextManager[object]:
    return _compares_only_tids(source_site)


def restore_hides_a_gap() -> AbstractContextManager[object]:
    return mock.patch.object(Gaps, "with_transaction", return_value=Gaps())


def secondary_keeps_a_lost_pack() -> AbstractContextManager[object]:
    return mock.patch.object(Epochs, "count_pack_step", return_value=0)


def restore_reissues_oids() -> AbstractContextManager[object]:
    return mock.patch.object(restore, "skip_issued_oids")


def _reads_into_an_open_gap(module: ModuleType) -> AbstractContextManager[object]:
    return mock.patch.object(module, "read_fill_state", lambda cluster: FillState(read_position(cluster)))


def backup_lists_a_half_copied_state() -> AbstractContextManager[object]:
    return _reads_into_an_open_gap(source_site)


def secondary_copies_a_half_copied_state() -> AbstractContextManager[object]:
    return _reads_into_an_open_gap(sources)


def secondary_does_not_inherit_the_state() -> AbstractContextManager[object]:
    return mock.patch.object(replicator, "begin_filling")


@contextmanager
def pack_collects_during_a_copy() -> Iterator[None]:
    def pack(*arguments: Any, original: Any = Packer.pack) -> None:
        with mock.patch.object(Engine, "filled_tid", b""):
            original(*arguments)

    with mock.patch.object(Packer, "pack", pack), mock.patch.object(Packs, "_is_filled_here", False):
        yield


#: Each mutant with a part of the failure's message.
_MESSAGES = {
    secondary_resumes_after_a_pack: "the secondary site of",
    backup_resumes_after_a_pack: "the backup of",
    restore_hides_a_gap: "a restored copy of",
    secondary_keeps_a_lost_pack: "lacks an object",
    restore_reissues_oids: "issues an oid again",
    backup_lists_a_half_copied_state: "the backup of",
    secondary_copies_a_half_copied_state: "the copy's secondary site of",
    secondary_does_not_inherit_the_state: "was promoted during a copy",
    pack_collects_during_a_copy: "lacks an object",
}
BY_NAME = {mutant.__name__: mutant for mutant in _MESSAGES}
MESSAGES = {mutant.__name__: message for mutant, message in _MESSAGES.items()}
