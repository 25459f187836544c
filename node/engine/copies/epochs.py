"""The epoch history of a database, which lets a copy prove where it comes from. See `proto/epochs.py`.

A database that accepts writes begins an epoch when it first commits or packs under a leader. A secondary site
stores its source's position instead, before it receives the changes up to that position.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

from raftstorage.node.engine.schema import EPOCHS_FORMAT, EPOCHS_KEY, LEADER_ID_KEY, seal, unseal
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.kv import Change
from raftstorage.node.engine.types import ApplyResult
from raftstorage.proto import EPOCHS_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import EPOCH_ID_BYTES, MAX_EPOCHS, Ancestry, Epoch, Position, compare_epochs

LEADER_ID_BYTES = 16
#: The highest count that a source may report. It leaves room to continue counting in 64 bits.
MAX_PACK_STEPS = 1 << 62


class Epochs:
    """Records the epochs and counts the pack steps of one database. Stores nothing below EPOCHS_LEVEL."""

    def __init__(self, state: EngineState) -> None:
        self._state = state
        # The position at which the latest epoch began, or on a secondary site the position of its source.
        self._known = Position()
        self._leader_id = b""  # The leader of the latest epoch, or empty if the next change begins an epoch.
        self._pack_steps = 0

    def reload(self) -> None:
        """Load the epoch history from a newly opened store."""
        sealed = self._state.store.get("meta", EPOCHS_KEY)
        stored = pb.StoredEpochs.FromString(b"" if sealed is None else unseal("meta", EPOCHS_KEY, sealed))
        self._known = Position.from_message(stored.position)
        self._leader_id, self._pack_steps = stored.leader_id, stored.pack_steps

    @property
    def position(self) -> Position:
        """The current position of the database."""
        if self._state.site_role.replication_id:
            return self._known.at(self._state.last_tid, self._pack_steps)
        return Position(self._state.last_tid, self._pack_steps, self._known.epochs)

    @property
    def history(self) -> tuple[Epoch, ...]:
        """The epochs of `position`, which every commit needs."""
        return (self.position if self._state.site_role.replication_id else self._known).epochs

    def apply_leader_id(self, index: int, leader_id: bytes, changes: list[Change]) -> ApplyResult:
        """Store the id of the leader that has proposed the following entries, for all databases."""
        shared = self._state.shared
        if self._state.number or len(leader_id) != LEADER_ID_BYTES or not shared.supports_level(EPOCHS_LEVEL):
            return ApplyResult(index, rejection="malformed command")
        shared.leader_id, shared.format = leader_id, max(shared.format, EPOCHS_FORMAT)
        changes.append(("meta", LEADER_ID_KEY, seal(leader_id)))
        return ApplyResult(index)

    def enter_epoch(self, index: int, is_restored: bool, changes: list[Change]) -> None:
        """Begin an epoch unless the latest is of this leader and kind. Call this before a change takes effect."""
        state = self._state
        if not state.shared.leader_id or state.site_role.replication_id:
            return
        if self._leader_id == state.shared.leader_id and self._known.epochs[-1].is_restored == is_restored:
            return
        self._leader_id = state.shared.leader_id
        if state.site_role.takeover_id and not self._known.epochs:
            # The site was promoted under an older release. Its former source may have recorded epochs, so mark the
            # history so far as UNRECORDED. Otherwise that source's copies would take this site for rolled back.
            self._known = self._known.at(state.last_tid)
        # One leader writes to many databases, and may write to a database again after a switchover and back.
        seed = self._leader_id + state.number.to_bytes(8, "big") + index.to_bytes(8, "big")
        self._known = self.position.begin_epoch(
            hashlib.sha256(seed).digest()[:EPOCH_ID_BYTES], is_restored=is_restored
        )
        self._store(changes)

    def count_pack_step(self, index: int, changes: list[Change]) -> int:
        """Record that a pack begins or removes garbage, and return the number of pack steps so far."""
        if self._state.shared.leader_id and not self._state.site_role.replication_id:
            self.enter_epoch(index, any(each.is_restored for each in self._known.epochs[-1:]), changes)
            self._pack_steps += 1
            self._store(changes)
        return self._pack_steps

    def replace_ids(self, create_id: Callable[[int], bytes]) -> list[Change]:
        """Return the changes that make this history unrelated to that of any other copy of the store's files."""
        epochs = tuple(each._replace(id=create_id(EPOCH_ID_BYTES)) for each in self._known.epochs)
        self._known, self._leader_id = self._known._replace(epochs=epochs), b""
        changes: list[Change] = []
        self._store(changes)
        return changes

    # ---- secondary sites -----------------------------------------------------------------------------

    def end_epoch(self, changes: list[Change]) -> None:
        """Fix the history at the current position. Call this before the database gets another source or none."""
        if self._state.supports_level(EPOCHS_LEVEL):
            self._known, self._leader_id = self.position, b""
            self._pack_steps = self._known.pack_steps
            self._store(changes)

    def record_pack_steps(self, pack_steps: int, changes: list[Change]) -> None:
        """Record that this secondary site has the effects of its source's pack steps up to this number."""
        if self._pack_steps < pack_steps <= MAX_PACK_STEPS and self._state.supports_level(EPOCHS_LEVEL):
            self._pack_steps = pack_steps
            self._store(changes)

    def source_rejection(self, source: pb.Position) -> str:
        """Return why the database cannot replicate from a source at this position, or "" if it can."""
        counts = [source.pack_steps, *(each.pack_steps for each in source.epochs)]
        if (
            len(source.last_tid) != 8
            or not 0 < len(source.epochs) <= MAX_EPOCHS
            or max(counts) > MAX_PACK_STEPS
            or any(len(each.tid) != 8 or len(each.id) > EPOCH_ID_BYTES for each in source.epochs)
        ):
            return "the source's epoch history is malformed"
        # The replicator has compared the sites, but another replicator may have written since.
        if compare_epochs(self._position_as_copy().recorded, self._expand(source)) is Ancestry.DIVERGED:
            return "the source does not have all transactions and packs of this cluster"
        return ""

    def adopt_source(self, source: pb.Position, changes: list[Change]) -> None:
        """Store the position of a source that `source_rejection` has accepted, unless it is out of date."""
        position = self._expand(source)
        if self._state.site_role.replication_id and compare_epochs(position, self._known) is Ancestry.ANCESTOR:
            return
        self._known, self._pack_steps = position, min(self._position_as_copy().pack_steps, position.pack_steps)
        self._store(changes)

    def _position_as_copy(self) -> Position:
        """Return the position without the last packs of a fenced site, which matter only if they found garbage."""
        position = self.position
        return position if self._state.site_role.replication_id else position.at(position.last_tid)

    def _expand(self, source: pb.Position) -> Position:
        """Return the source's position, with the earlier epochs that the message omits."""
        position, known = Position.from_message(source), self._known.epochs
        earlier = known[: known.index(position.epochs[0])] if position.epochs[0] in known else ()
        return position._replace(epochs=(earlier + position.epochs)[-MAX_EPOCHS:])

    def _store(self, changes: list[Change]) -> None:
        known = self._known.to_message()
        stored = pb.StoredEpochs(position=known, leader_id=self._leader_id, pack_steps=self._pack_steps)
        changes.append(("meta", EPOCHS_KEY, seal(stored.SerializeToString(deterministic=True))))
