"""Explains why the latest pack of a database has kept unreferenced objects."""

from __future__ import annotations

from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import Engine
from raftstorage.proto.kept_garbage import KeepReason


def find_pack_reason(engine: Engine) -> KeepReason | None:
    """Return why the latest pack is known to have kept garbage, or None."""
    pack, kept = engine.pack, engine.packs.kept_garbage
    if not pack.tid:
        return None
    if not pack.collect:
        return KeepReason.MARK if engine.packs.keeps_garbage else KeepReason.NOT_REQUESTED
    if pack.is_postponed:
        return KeepReason.UNFINISHED_COPY
    if kept is None:
        return None
    if kept.is_filling:
        return KeepReason.UNFINISHED_COPY
    if kept.is_unreadable:
        return KeepReason.UNREADABLE
    return KeepReason.FOREIGN_REFERENCES if kept.objects else None


def find_possible_reason(engine: Engine, databases: Databases) -> KeepReason | None:
    """Like `find_pack_reason`, but also suspect a collection whose outcome was not recorded."""
    if reason := find_pack_reason(engine):
        return reason
    has_had_others = databases.catalog.has_had_named_databases
    if engine.packs.kept_garbage is None and engine.pack.follows_other_databases and has_had_others:
        return KeepReason.FOREIGN_REFERENCES
    return None
