"""Traversal of the object graph through stored records, without importing the application's classes."""

from __future__ import annotations

import copyreg
import pickle
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from io import BytesIO
from typing import Any, NamedTuple

from raftstorage.client.objects.interfaces import ObjectReader
from raftstorage.client.objects.mvcc import Snapshot
from raftstorage.client.zodb import POSException
from raftstorage.proto.records import may_have_attribute, references
from raftstorage.proto.tids import Z64

#: The number of records to prefetch per round trip.
PREFETCH_BATCH_SIZE = 1000
#: Attributes that point from an object to its container.
PARENT_ATTRIBUTES = ("__parent__", "_parent", "parent")


class Edges(NamedTuple):
    """The oids that a record refers to: through `PARENT_ATTRIBUTES`, and through anything else."""

    children: list[bytes]
    parents: list[bytes]


def read_edges(record: bytes) -> Edges:
    """Return a record's strong references within its own database. Raises ValueError if it is unreadable."""
    children = references(record)
    may_have_parent = children and any(may_have_attribute(record, name) for name in PARENT_ATTRIBUTES)
    attributes = read_attribute_references(record) if may_have_parent else []
    parents = [oid for name, oid in attributes if name in PARENT_ATTRIBUTES]
    for oid in parents:
        children.remove(oid)
    return Edges(children, parents)


def load_record(connection: ObjectReader | Snapshot, oid: bytes) -> bytes | None:
    """Return the record that `connection` sees, or None if the object does not exist."""
    try:
        return connection.load(oid)[0]
    except POSException.POSKeyError:
        return None


def load_record_before(storage: Any, oid: bytes, tid: bytes) -> bytes | None:
    """Return an object's record just before transaction `tid`, or None if the object did not exist."""
    with suppress(KeyError):
        found: tuple[bytes, ...] | None = storage.loadBefore(oid, tid)
        return None if found is None else found[0]
    return None


def decode_record(storage: Any, record: bytes | None) -> bytes | None:
    """Decode a record that was read from below any storage wrapper, such as `zc.zlibstorage`."""
    return record and storage._crs_untransform_record_data(record)


def iter_prefetched(oids: Iterable[bytes], *connections: ObjectReader) -> Iterator[bytes]:
    """Yield `oids`, prefetching their records in batches."""
    pending = list(oids)
    for start in range(0, len(pending), PREFETCH_BATCH_SIZE):
        batch = pending[start : start + PREFETCH_BATCH_SIZE]
        for connection in connections:
            connection.prefetch(batch)
        yield from batch


def traverse(
    starts: Iterable[bytes], visit: Callable[[bytes], Iterable[bytes]], *connections: ObjectReader
) -> list[bytes]:
    """Visit objects breadth-first, once each, and return their oids in that order.

    `visit` returns the oids to continue with. Records are prefetched in `connections`.
    """
    seen = dict.fromkeys(starts)
    level = list(seen)
    while level:
        found = (each for oid in iter_prefetched(level, *connections) for each in visit(oid))
        level = list(dict.fromkeys(each for each in found if each not in seen))
        seen.update(dict.fromkeys(level))
    return list(seen)


def find_ancestors(connection: ObjectReader, target: bytes) -> set[bytes]:
    """Return the objects on the shortest paths from the root to `target`, or an empty set if it is unreachable.

    Parent pointers are not followed. Reads every object that is closer to the root than `target`.
    """
    referrers: dict[bytes, list[bytes]] = {Z64: []}
    level = referrers.copy()
    while level and target not in level:
        following: dict[bytes, list[bytes]] = {}
        for oid in iter_prefetched(level, connection):
            record = load_record(connection, oid)
            for child in read_edges(record).children if record else ():
                if child not in referrers:
                    following.setdefault(child, []).append(oid)
        referrers |= following
        level = following
    return set(traverse(referrers.get(target, ()), referrers.__getitem__))


def find_possible_ancestors(connection: ObjectReader, target: bytes) -> tuple[set[bytes], set[bytes]]:
    """Return the objects that are on every path from the root to `target`, and those that are on any path.

    Parent pointers are not followed. Reads every object that is reachable without passing through `target`.
    """
    referrers: dict[bytes, list[bytes]] = {Z64: [], target: []}

    def visit(oid: bytes) -> list[bytes]:
        record = None if oid == target else load_record(connection, oid)
        children = read_edges(record).children if record else []
        for child in children:
            referrers.setdefault(child, []).append(oid)
        return children

    def find_above(avoided: bytes = b"") -> list[bytes]:
        return traverse(referrers[target], lambda oid: () if oid == avoided else referrers[oid])

    traverse([Z64], visit, connection)
    shortest_path = traverse(referrers[target][:1], lambda oid: () if oid == Z64 else referrers[oid][:1])
    return {oid for oid in shortest_path if oid == Z64 or Z64 not in find_above(oid)}, set(find_above())


class _Placeholder:
    """Stands in for every class, function and instance in a pickle, and discards their contents."""

    #: The persistent id, if this placeholder represents a reference to a persistent object.
    persistent_id: Any = None

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def _discard(self, *_: Any) -> _Placeholder:
        return self

    __call__ = __setstate__ = __setitem__ = append = extend = add = _discard


class _PlaceholderUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return _Placeholder

    def persistent_load(self, pid: Any) -> Any:
        reference = _Placeholder()
        reference.persistent_id = pid
        return reference


def read_placeholder_state(record: bytes) -> Any:
    """Return the state in a record, with placeholders for all instances and references."""
    unpickler = _PlaceholderUnpickler(BytesIO(record), encoding="latin-1")
    try:
        unpickler.load()  # skip the class pickle
        return unpickler.load()
    finally:
        copyreg.clear_extension_cache()  # this process-wide cache must not keep a placeholder


def read_attribute_references(record: bytes) -> list[tuple[str, bytes]]:
    """Return the name and oid of each attribute whose value is itself a persistent object."""
    state, found = read_placeholder_state(record), []
    for attributes in state if type(state) is tuple else (state,):  # a class with slots has two dictionaries
        for name, value in attributes.items() if type(attributes) is dict else ():
            pid = getattr(value, "persistent_id", None)
            oid = pid[0] if type(pid) is tuple else pid  # weak and cross-database references are lists
            if isinstance(oid, bytes | str):
                found.append((name, oid.encode("latin-1") if isinstance(oid, str) else oid))
    return found
