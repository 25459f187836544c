"""Explains why the latest pack of a database has kept unreferenced objects."""

from __future__ import annotations

from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.packing.foreign_references import read_recorded_oids
from raftstorage.proto.kept_garbage import KeepReason


def find_pack_reason(engine: Engine, databases: Databases) -> KeepReason | None:
    """Return why the latest pack may have kept garbage, or None. Its collection must have ended."""
    pack = engine.pack
    if not pack.tid:
        return None
    if not pack.collect:
        return KeepReason.MARK if engine.packs.keeps_garbage else KeepReason.NOT_REQUESTED
    if pack.is_postponed:
        return KeepReason.UNFINISHED_COPY
    others = (each for each in databases.engines.values() if each is not engine)
    if pack.follows_other_databases and any(read_recorded_oids(each.state, b"", 1) for each in others):
        return KeepReason.FOREIGN_REFERENCES
    return None
