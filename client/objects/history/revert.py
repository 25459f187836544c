"""Restores a subtree of objects to an earlier state, taken from the database's history or from a backup."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

from persistent import Persistent
from raftstorage.client.backup.storage import BackupStorage, get_archive
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.calls.filling import read_fill_state
from raftstorage.client.objects.export import require_persistent
from raftstorage.client.objects.history.revert_plan import (
    RevertPlan,
    RevertRefused,
    SharedPolicy,
    describe_object,
    describe_shared,
    plan_revert,
)
from raftstorage.client.objects.indexes.update import IndexingConnection
from raftstorage.client.objects.interfaces import ObjectReader
from raftstorage.client.objects.mvcc import current_serial
from raftstorage.client.objects.records.graph import iter_prefetched, load_record, traverse
from raftstorage.client.objects.records.index_state import (
    IndexEntries,
    entries_in_record,
    entries_of,
    load_backlinks,
    load_entries,
    protected_memberships,
    restore_backlinks,
    set_entries,
)
from raftstorage.client.objects.records.kinds import is_blob, is_index_record, is_tree_record
from raftstorage.client.zodb import POSException
from raftstorage.proto.epochs import NO_POSITION, Ancestry, Position, compare_epochs, was_committed_separately
from raftstorage.proto.records import references


def revert(connection: IndexingConnection, then: Persistent, shared: SharedPolicy) -> Any:
    """Implement `Connection.revert`."""
    require_persistent(then)
    source: Any = then._p_jar
    if source is None or source is connection:
        raise ValueError(
            "revert requires an earlier version of the object: get it from `db.at(...)` or from a backup"
        )
    # The time may have selected the state of a backup, or of a connection to any database of a multi-database.
    selectors = source.db().storage, *source.connections.values()
    if doubt := next((doubt for each in selectors for doubt in getattr(each, "_time_doubts", ())), ""):
        raise RevertRefused(f"{doubt}. Select the earlier state by a tid instead of a time")
    name = source.db().database_name
    if source.db() is not connection.db() and connection.db().databases.get(name) is source.db():
        raise RevertRefused(
            f"cannot revert {describe_object(source, then._p_oid)} here: it belongs to the database {name!r}. Use "
            f"connection.get_connection({name!r}).revert"
        )
    # Uncommitted changes are reverted, too.
    blobs = connection.changes().flush(is_implicit=True).blob_oids() if connection.has_changes else []
    plan = plan_revert(connection, source, then._p_oid, shared, uncommitted_blobs=blobs)
    if source.db() is not connection.db():
        require_same_objects(connection, source, plan)
    if plan.shared and shared == "refuse":
        raise RevertRefused(
            f"cannot revert {describe_object(source, plan.target)}: these changed objects are also referenced "
            f"from outside it:\n{describe_shared(connection, plan)}\n"
            'Pass shared="include" to revert them too, or shared="skip" to leave them as they are'
        )
    return apply_plan(connection, source, plan)


def apply_plan(
    connection: IndexingConnection,
    source: ObjectReader,
    plan: RevertPlan,
    on_object: Callable[[], object] = lambda: None,
) -> Any:
    """Write the historical records of `plan` in the current transaction, and return the target object.

    `on_object` is called after each record.
    """
    changes = connection.changes()
    before = changes.savepoint(is_implicit=True)
    changed: dict[bytes, dict[int, IndexEntries]] = {}  # index entries before the revert, by oid
    links: dict[bytes, dict[str, Any]] = {}  # backlinks before the revert, by oid
    members: dict[bytes, set[bytes]] = {}  # member oids before the revert, by collection
    try:
        for oid in plan.collections:
            members[oid] = _members_of(connection, oid)
            _forbid_concurrent_changes(connection, oid, members[oid])
        for oid in plan.collections.intersection(plan.changed):  # the earlier declaration may index any attribute
            for member in iter_prefetched(sorted(members[oid]), connection):
                _require_current(connection, member)
        for oid in iter_prefetched(plan.changed, source, connection):
            record, serial = source.load(oid)
            has_file = is_blob(record, connection.db().classes)
            file = _copy_blob_file(connection, source, oid, serial) if has_file else None
            changed[oid] = load_entries(connection, oid)
            if found := load_backlinks(connection, oid):
                links[oid] = found
            changes.put(oid, record, file, current_serial(connection, oid))
            on_object()
        connection.invalidate(changed)
        _forbid_changes_to_leaves(connection, changed)
        for oid, earlier in members.items():
            _drop_members(connection, oid, earlier - _members_of(connection, oid))
        _index_reverted(connection, changed, plan)
        if plan.collections:
            _index_boundary(connection, source, plan)
        for oid, found in links.items():
            restore_backlinks(connection.get(oid), found)
        for oid in iter_prefetched(plan.subtree | plan.boundary, source):
            if collections := protected_memberships(oid, load_record(source, oid)):
                changes.past_memberships[oid] = collections
    except BaseException:
        before.rollback()
        raise
    return connection.get(plan.target)


def _forbid_concurrent_changes(connection: IndexingConnection, collection: bytes, members: set[bytes]) -> None:
    """Conflict with other writers of a collection's indexes, whose records are restored and not recomputed."""

    def visit(oid: bytes) -> Iterable[bytes]:
        record = load_record(connection, oid)
        if record is None or not (oid == collection or is_index_record(record)):
            return ()
        _require_current(connection, oid)
        return (each for each in references(record) if each not in members)

    traverse([collection], visit, connection)


def _forbid_changes_to_leaves(connection: IndexingConnection, written: Iterable[bytes]) -> None:
    """Conflict with changes below reverted BTree nodes. Lookups would miss a key in the wrong leaf."""

    def visit(oid: bytes) -> Iterable[bytes]:
        record = load_record(connection, oid) or b""
        children = references(record) if is_tree_record(record, connection.db().classes) else []
        for child in iter_prefetched(children, connection):
            _require_current(connection, child)
        return children

    traverse(written, visit)


def _require_current(connection: IndexingConnection, oid: bytes) -> None:
    with suppress(POSException.POSKeyError):  # this transaction creates the object
        connection.read_set.add_exclusive_revision(oid, connection.snapshot.load(oid)[1])


def _members_of(connection: IndexingConnection, collection: bytes) -> set[bytes]:
    found = connection.indexing.collection(int.from_bytes(collection))
    return set() if found is None else found.member_ids()


def _drop_members(connection: IndexingConnection, collection: bytes, members: Iterable[bytes]) -> None:
    """Remove a reverted collection from the index state of objects that are no longer its members."""
    for oid in members:
        entries = entries_of(connection.get(oid))
        if entries.pop(int.from_bytes(collection), None) is not None:
            _reindex(connection, oid, entries)


def _index_reverted(
    connection: IndexingConnection, changed: Mapping[bytes, dict[int, IndexEntries]], plan: RevertPlan
) -> None:
    """Reindex reverted members. `changed` has their index entries from before the revert.

    The indexes of a collection inside the subtree were reverted too. The indexes of other collections were not.
    """
    for oid, before in changed.items():
        then = load_entries(connection, oid)
        entries = {each: found for each, found in then.items() if each.to_bytes(8) in plan.subtree}
        entries |= {each: found for each, found in before.items() if each.to_bytes(8) not in plan.subtree}
        if entries != then or _is_stale(connection, oid, then):
            _reindex(connection, oid, entries)
        elif then:
            connection.get(oid)._p_deactivate()


def _is_stale(connection: IndexingConnection, oid: bytes, entries: dict[int, IndexEntries]) -> bool:
    """Return whether a member's restored entries are wrong, such as for a list that is not reverted with it."""
    collections = connection.indexing.find_collections(entries)
    with suppress(TypeError):  # this program lacks the class of a value
        return any(found._audit_member(oid, None, entries[each]) for each, found in collections.items())
    return False


def _index_boundary(connection: IndexingConnection, source: ObjectReader, plan: RevertPlan) -> None:
    """Reindex members that keep their current state although their collection was reverted."""
    for oid in iter_prefetched(plan.boundary, source, connection):
        then = entries_in_record(source, oid, load_record(source, oid))
        now = load_entries(connection, oid)
        entries = now | {each: found for each, found in then.items() if each.to_bytes(8) in plan.collections}
        if entries != now:
            _reindex(connection, oid, entries)


def _reindex(connection: IndexingConnection, oid: bytes, entries: dict[int, IndexEntries]) -> None:
    """Record what the indexes contain for a member, so that storing the member brings them up to date."""
    member = connection.get_loaded(oid)
    set_entries(member, entries)
    member._p_changed = True


def _copy_blob_file(connection: IndexingConnection, source: Any, oid: bytes, serial: bytes) -> str:
    """Copy a blob from `source` to a temporary file that the transaction will own, and return its path."""
    where = connection.snapshot.storage.temporaryDirectory()
    with tempfile.NamedTemporaryFile(dir=where, prefix="revert-", delete=False) as file:
        shutil.copyfile(source.blob_path(oid, serial), file.name)
    return file.name


def require_same_objects(connection: ObjectReader, source: ObjectReader, plan: RevertPlan) -> None:
    """Raise RevertRefused unless the epochs, or a revision that both have, identify each object of `plan`."""
    ours, theirs = connection.db().storage, source.db().storage
    position, other = _read_position(ours), _read_position(theirs)

    def has_revision(storage: Any, reader: ObjectReader, oid: bytes) -> bool:
        record, serial = reader.load(oid)
        if serial > storage.lastTransaction() or was_committed_separately(position, other, serial):
            return False
        try:
            return bool(storage.loadSerial(oid, serial) == record)
        except (POSException.POSKeyError, POSException.ReadConflictError):
            return False

    for oid in iter_prefetched(sorted(plan.subtree | plan.boundary), source, connection):
        if load_record(connection, oid) is None or load_record(source, oid) is None:
            continue
        written = other.at(serial := source.load(oid)[1]).recorded
        if written.last_tid == serial and compare_epochs(written, position) is Ancestry.ANCESTOR:
            continue
        if not (has_revision(ours, source, oid) or has_revision(theirs, connection, oid)):
            raise RevertRefused(
                f"cannot revert {describe_object(source, oid)} from {theirs.getName()}: nothing proves that its "
                "id belongs to the same object in this database. Nothing was changed. Use `raftstorage revert "
                "--backup`, which compares more history, or `connection.copy`, which gives the objects new ids"
            )


def _read_position(storage: Any) -> Position:
    if isinstance(storage, BackupStorage):
        return get_archive(storage).manifest.position
    cluster = getattr(storage, "cluster", None)
    return read_fill_state(cluster).position if isinstance(cluster, Cluster) else NO_POSITION
