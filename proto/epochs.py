"""Epoch histories, and the check that a copy is an earlier state of its source. Performs no I/O.

An *epoch* is everything that one leader committed and packed in one database, and has a random id. A database
that is rolled back, recovered or promoted continues in a new epoch. Two databases that have the same epoch
therefore share their history up to the point at which the first of them left that epoch.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64

#: An epoch history keeps this many of the latest epochs.
MAX_EPOCHS = 128
EPOCH_ID_BYTES = 8
#: The id of a part of history whose epochs are unknown, because an older release copied it.
UNRECORDED = b""


class Epoch(NamedTuple):
    """An epoch's id, and the database's last tid and number of pack steps when the epoch began.

    `is_restored` means that the epoch's transactions were first committed elsewhere, and have kept their tids.
    """

    id: bytes
    tid: bytes
    pack_steps: int
    is_restored: bool = False


class Position(NamedTuple):
    """A state of a database or of a copy, with the epochs that led to it.

    Attributes:
        last_tid: The latest transaction.
        pack_steps: How often a pack has begun or has removed a batch of garbage.
        epochs: The epoch history, oldest first. Empty if nothing was recorded, as below feature level 13.
    """

    last_tid: bytes = Z64
    pack_steps: int = 0
    epochs: tuple[Epoch, ...] = ()

    @classmethod
    def from_message(cls, message: pb.Position) -> Position:
        epochs = tuple(Epoch(each.id, each.tid, each.pack_steps, each.is_restored) for each in message.epochs)
        return cls(message.last_tid or Z64, message.pack_steps, epochs)

    def to_message(self) -> pb.Position:
        epochs = [pb.Epoch(**each._asdict()) for each in self.epochs]
        return pb.Position(last_tid=self.last_tid, pack_steps=self.pack_steps, epochs=epochs)

    def begin_epoch(self, epoch_id: bytes, *, is_restored: bool = False) -> Position:
        """Return the same state as the start of a new epoch."""
        epochs = (*self.epochs, Epoch(epoch_id, self.last_tid, self.pack_steps, is_restored))
        return self._replace(epochs=epochs[-MAX_EPOCHS:])

    def at(self, tid: bytes, pack_steps: int = 0) -> Position:
        """Return the position of a copy that has the transactions up to `tid`, and the effects of `pack_steps`.

        Whatever the copy has beyond this position is UNRECORDED.
        """
        known_tid = min(tid, self.last_tid)
        known_steps = max(
            [min(pack_steps, self.pack_steps), *(each.pack_steps for each in self.epochs if each.tid < known_tid)]
        )
        epochs = self.epochs
        # The first epoch always stays: a database that has it also had everything before it.
        while len(epochs) > 1 and known_tid <= epochs[-1].tid and known_steps <= epochs[-1].pack_steps:
            epochs = epochs[:-1]
        known = Position(known_tid, known_steps, epochs)
        if (tid > known_tid or pack_steps > known_steps) and not (epochs and epochs[-1].id == UNRECORDED):
            known = known.begin_epoch(UNRECORDED)
        return Position(tid, max(pack_steps, known_steps), known.epochs)

    @property
    def epoch_ids(self) -> set[bytes]:
        """The ids of the recorded epochs."""
        return {each.id for each in self.epochs} - {UNRECORDED}

    def shares_epoch(self, other: Position) -> bool:
        """Return whether both are of one database. Unlike a timeline id, an epoch survives a recovery."""
        return bool(self.epoch_ids & other.epoch_ids)

    @property
    def recorded(self) -> Position:
        """The latest state up to this position whose epoch is known."""
        if self.epochs and (last := self.epochs[-1]).id == UNRECORDED:
            return Position(last.tid, last.pack_steps, self.epochs[:-1])
        return self


#: The position of an empty database, and of a copy that has recorded none.
NO_POSITION = Position()


class Ancestry(Enum):
    """How a copy relates to a source."""

    #: The copy is proven to be the source's current state or an earlier one.
    ANCESTOR = auto()
    #: An older release left no proof, and would let the copy continue. The copy must not record a position.
    ASSUMED = auto()
    #: The copy has changes that the source lacks: the source lags behind, or has just been rolled back.
    AHEAD = auto()
    #: The source has continued without some of the copy's transactions or packs.
    DIVERGED = auto()
    #: Neither an epoch nor a transaction shows that the two have the same history.
    UNKNOWN = auto()


class Presence(Enum):
    """Whether a source has a transaction. PACKED means that it does not, but that a pack may have removed it."""

    FOUND = auto()
    PACKED = auto()
    MISSING = auto()


def compare(
    copy: Position, source: Position, find: Callable[[bytes], Presence], *, is_same_timeline: bool = False
) -> Ancestry:
    """Decide whether `copy` is an earlier state of `source`.

    Args:
        copy: The position of the copy. Its `last_tid` must be the tid of a transaction, or Z64.
        source: The current position of the source.
        find: Looks up the copy's last transaction in the source. If the two may be different databases, it must
            compare the records, because all parts of a joint commit have the same tid.
        is_same_timeline: Whether timeline ids and promotion times say that the copy was made from this source.
            Older releases recorded nothing else. Without this, the result is never ASSUMED.
    """
    if copy.last_tid == Z64:
        return Ancestry.ANCESTOR
    recorded = copy.recorded
    by_epochs = compare_epochs(recorded, source)
    if by_epochs in (Ancestry.AHEAD, Ancestry.DIVERGED):
        return by_epochs
    if copy.last_tid > source.last_tid:
        return Ancestry.AHEAD
    if is_same_timeline and recorded.pack_steps and _has_all_epochs(source) and not source.shares_epoch(recorded):
        return Ancestry.DIVERGED  # the source was rolled back to before its first epoch, and has lost a pack
    # Look even if the epochs match: a machine that resumes from a memory snapshot stays in its epoch.
    presence = find(copy.last_tid)
    if presence is not Presence.PACKED:
        return Ancestry.ANCESTOR if presence is Presence.FOUND else Ancestry.DIVERGED
    if by_epochs is Ancestry.ANCESTOR and recorded.last_tid == copy.last_tid:
        return Ancestry.ANCESTOR
    is_unrecorded = (
        by_epochs is Ancestry.ANCESTOR or not recorded.epochs or not _is_recorded(source.at(copy.last_tid))
    )
    return Ancestry.ASSUMED if is_unrecorded and is_same_timeline else Ancestry.UNKNOWN


def compare_epochs(copy: Position, source: Position) -> Ancestry:
    """Compare by the epoch histories alone. This is the first step of `compare`."""
    numbers = {each.id: number for number, each in enumerate(source.epochs) if each.id != UNRECORDED}
    common = next(
        (number for number in reversed(range(len(copy.epochs))) if copy.epochs[number].id in numbers), -1
    )
    if common < 0:
        return Ancestry.UNKNOWN
    only_in_copy, only_in_source = copy.epochs[common + 1 :], source.epochs[numbers[copy.epochs[common].id] + 1 :]
    if not only_in_copy and _precedes(copy, only_in_source):
        is_reached = copy.last_tid <= source.last_tid and copy.pack_steps <= source.pack_steps
        return Ancestry.ANCESTOR if is_reached else Ancestry.AHEAD
    if any(each.id == UNRECORDED for each in (*only_in_source, *only_in_copy[-1:])):
        return Ancestry.UNKNOWN
    overlapping = [each for each in only_in_source if each.tid < copy.last_tid]
    if overlapping and all(each.is_restored and copy.pack_steps <= each.pack_steps for each in overlapping):
        return Ancestry.UNKNOWN  # after a rollback, a restore may have brought the lost transactions back
    return Ancestry.AHEAD if not only_in_source and _precedes(source, only_in_copy) else Ancestry.DIVERGED


def was_committed_separately(one: Position, other: Position, tid: bytes) -> bool:
    """Return whether two databases were in different epochs of their own at `tid`.

    Neither then has its transaction from the other. The parts of a joint commit can even have equal records.
    """
    epoch_ids = set()
    for position in (one, other):
        epoch = next((each for each in reversed(position.epochs) if each.tid < tid <= position.last_tid), None)
        if epoch is not None and epoch.id != UNRECORDED and not epoch.is_restored:
            epoch_ids.add(epoch.id)
    return len(epoch_ids) == 2


def _precedes(position: Position, epochs: tuple[Epoch, ...]) -> bool:
    """Return whether all `epochs` began at or after `position`."""
    return all(position.last_tid <= each.tid and position.pack_steps <= each.pack_steps for each in epochs)


def _is_recorded(position: Position) -> bool:
    return bool(position.epochs) and position.epochs[-1].id != UNRECORDED


def _has_all_epochs(position: Position) -> bool:
    return 0 < len(position.epochs) < MAX_EPOCHS and all(each.id != UNRECORDED for each in position.epochs)
