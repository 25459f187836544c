"""The record of how far a mirror is, which commits together with its rows."""

from __future__ import annotations

import json
from typing import NamedTuple

from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import NO_POSITION, Position
from raftstorage.proto.tids import Z64


class Progress(NamedTuple):
    """How far the latest generation is.

    Attributes:
        generation: Its number, or 0 before the first build.
        is_visible: Whether it has been complete once. From then on, the views show it.
        position: Its last transaction, and the pack steps whose garbage it has dropped.
        timeline_ids: The ids of its database.
        packed: `SourceState.packed` when it began. Its earlier transactions are incomplete.
        decoder: The `Decoder.release` that has made all its JSON. Format 1 has not recorded it.
    """

    generation: int = 0
    is_visible: bool = False
    position: Position = NO_POSITION
    timeline_ids: frozenset[str] = frozenset()
    packed: bytes = Z64
    decoder: str = ""

    def is_copy_of(self, timeline_ids: frozenset[str], position: Position) -> bool:
        """Return whether the generation is known to come from the database with these ids and this position."""
        return bool(self.timeline_ids & timeline_ids) or self.position.shares_epoch(position)

    def encode(self) -> str:
        position = self.position.to_message().SerializeToString().hex()
        fields = {"position": position, "timeline_ids": sorted(self.timeline_ids), "packed": self.packed.hex()}
        return json.dumps(self._asdict() | fields)

    @classmethod
    def decode(cls, text: str) -> Progress:
        fields = json.loads(text)
        fields["position"] = Position.from_message(pb.Position.FromString(bytes.fromhex(fields["position"])))
        fields["timeline_ids"] = frozenset(fields["timeline_ids"])
        fields["packed"] = bytes.fromhex(fields["packed"])
        return cls(**fields)
