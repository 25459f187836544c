"""The replicated record of the oids that a database refers to in other databases.

It saves each leader from reading the whole database again (see `node.pack.foreign`). An oid is never removed.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.kv import Change, KeySpace
from raftstorage.node.engine.types import Z64, ApplyResult
from raftstorage.proto import FOREIGN_REFERENCES_LEVEL
from raftstorage.proto import storage_pb2 as pb

#: Maximum number of oids in a ForeignReferencesCommand.
MAX_OIDS_PER_COMMAND = 1000

_TID_KEY = b"foreign"
_OID_PREFIX = b"foreign:"
_END_KEY = b"foreign;"


def apply_foreign_references(
    state: EngineState, index: int, command: pb.ForeignReferencesCommand, changes: list[Change]
) -> ApplyResult:
    if not state.supports_level(FOREIGN_REFERENCES_LEVEL):
        return ApplyResult(index, rejection="unknown command type: this version does not support it")
    oids = command.oids
    if len(oids) % 8 or len(oids) > 8 * MAX_OIDS_PER_COMMAND or len(command.tid) != 8:
        return ApplyResult(index, rejection="malformed references to other databases")
    changes += [("packing", _OID_PREFIX + oids[at : at + 8], seal(b"")) for at in range(0, len(oids), 8)]
    changes.append(("packing", _TID_KEY, seal(max(command.tid, read_recorded_tid(state)))))
    return ApplyResult(index)


def read_recorded_tid(state: EngineState) -> bytes:
    """Return the tid up to which the references of all transactions are recorded."""
    sealed = state.store.get("packing", _TID_KEY)
    return Z64 if sealed is None else unseal("packing", _TID_KEY, sealed)


def read_recorded_oids(state: EngineState, after: bytes, count: int) -> list[bytes]:
    """Return the first `count` recorded oids that follow `after`, which is an oid or empty."""
    items = state.store.scan("packing", _OID_PREFIX + after + b"\0", _END_KEY)
    return [key.removeprefix(_OID_PREFIX) for key, _ in islice(items, count)]


def scan_foreign_items(store: KeySpace) -> Iterator[tuple[bytes, bytes]]:
    """Yield all keys and values that this module stores in the `packing` family."""
    return store.scan("packing", _TID_KEY, _END_KEY)
