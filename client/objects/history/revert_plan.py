"""Decides which objects a revert overwrites. Nothing here writes to the database.

The *subtree* of the target is everything that was reachable from the target in the earlier state, without
following parent pointers and without passing through the root or an ancestor. An object of the subtree is *shared*
if it is now reachable from the root without passing through the target. Membership in a collection outside the
subtree does not make an item of the subtree's containers shared. A member that the subtree only refers to by an
attribute, as in `report.owner`, belongs to its collection and is shared.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

from raftstorage.client.objects.error_context import format_object
from raftstorage.client.objects.interfaces import ObjectReader
from raftstorage.client.objects.records.graph import (
    PARENT_ATTRIBUTES,
    Edges,
    find_ancestors,
    find_possible_ancestors,
    load_record,
    read_attribute_references,
    read_edges,
    traverse,
)
from raftstorage.client.objects.records.kinds import is_blob, is_collection_record, is_index_record
from raftstorage.client.zodb import POSException
from raftstorage.proto.records import may_have_attribute
from raftstorage.proto.tids import Z64

SharedPolicy = Literal["include", "skip", "refuse"]

#: Error messages name at most this many objects.
MAX_LISTED_OBJECTS = 20
#: The key of Zope's application object in the root mapping.
ZOPE_ROOT_KEY = "Application"
UNDELETE_ADVICE = (
    "To recover a deleted Plone page or folder and keep later edits, run docs/examples/undelete.py (see "
    "docs/operations/restore.md)"
)
ZOPE_REFUSAL = (
    "cannot revert part of a Zope or Plone site: folder listings and catalogs outside that part would no longer "
    f"match it. Nothing was changed. {UNDELETE_ADVICE}. For other changes, find the transaction with `raftstorage "
    "log` and reverse it with `raftstorage undo`. After a pack, use `raftstorage restore` and copy the content "
    "from the restored site"
)


class RevertRefused(POSException.POSError, ValueError):
    """A revert would damage data outside its subtree. Nothing was changed."""


@dataclass
class RevertPlan:
    """The objects that a revert will affect, by oid."""

    target: bytes
    #: Objects that will have their past state afterwards, whether or not they have changed since.
    subtree: set[bytes] = field(default_factory=set)
    #: The objects of `subtree` that must be written.
    changed: list[bytes] = field(default_factory=list)
    #: The collections in `subtree`.
    collections: set[bytes] = field(default_factory=set)
    #: Objects that `subtree` refers to and that keep their current state.
    boundary: set[bytes] = field(default_factory=set)
    #: Maps each shared object that has changed to the outside object from which it is reachable.
    shared: dict[bytes, bytes] = field(default_factory=dict)
    #: The objects of `changed` that are also members of a collection outside the subtree.
    indexed: list[bytes] = field(default_factory=list)


def plan_revert(
    connection: ObjectReader,
    source: ObjectReader,
    target: bytes,
    shared: SharedPolicy,
    ancestors: Iterable[bytes] = (),
    *,
    has_path: bool = False,
    list_shared: bool = False,
    uncommitted_blobs: Iterable[bytes] = (),
    on_object: Callable[[], object] = lambda: None,
) -> RevertPlan:
    """Plan to give `target` and its subtree the state that they have in `source`.

    Args:
        shared: Shared objects are left out for "skip". The caller enforces "refuse".
        ancestors: Objects that are known to be above the target.
        has_path: `ancestors` includes the path that the user has named. Otherwise, an object counts as an ancestor
            only if a parent pointer leads to it, or if every path from the root to the target passes through it.
        list_shared: Find shared objects even for "include". Finding them reads the whole database.
        uncommitted_blobs: The blobs that the transaction has changed. Their records and serials do not show it.
        on_object: Called for each object that is read, in the subtree or outside it.

    Raises:
        RevertRefused: The target is part of a Zope site, or the revert would change what may be an ancestor.
    """
    if shared not in get_args(SharedPolicy):
        raise ValueError(f'invalid shared={shared!r}: use "include", "skip" or "refuse"')
    graph = _PastGraph(connection, source, on_object)
    graph.changed.update(uncommitted_blobs)
    barrier, doubtful = graph.find_barrier(target, ancestors, has_path=has_path)
    above = barrier | find_ancestors(source, target) if not has_path and is_zope_database(source) else barrier
    if any(is_zope_object(source, oid) for oid in above):
        raise RevertRefused(ZOPE_REFUSAL)
    subtree = graph.find_subtree(target, barrier | doubtful)
    if doubtful and shared != "skip":
        beyond = set(graph.find_subtree(target, barrier)).difference(subtree)
        if changed := (beyond & graph.changed) - graph.missing:
            raise RevertRefused(
                f"cannot revert {describe_object(source, target)}: {describe_object(source, min(changed))} has "
                "changed too, and references in both directions leave open whether it is inside or outside. "
                'Nothing was changed. Pass shared="skip" to leave such objects as they are, or give the path to '
                "`raftstorage revert`"
            )
    barrier |= doubtful
    plan = RevertPlan(target)
    indexed: dict[bytes, bytes] = {}
    overwritten = [oid for oid in subtree if oid != target and oid in graph.changed and oid not in graph.missing]
    if overwritten and target != Z64 and (list_shared or shared != "include"):
        referrers, indexed = _find_shared(connection, graph, target, set(subtree), on_object)
        plan.shared = {oid: referrers[oid] for oid in overwritten if oid in referrers}
        if shared == "skip":
            subtree = graph.find_subtree(target, barrier | referrers.keys())
    subtree += graph.find_dangling(subtree)
    plan.subtree = set(subtree)
    plan.changed = [oid for oid in subtree if oid in graph.changed]
    plan.collections = plan.subtree & graph.collections
    plan.boundary = {each for oid in subtree for each in graph.references(oid)} - plan.subtree
    plan.indexed = [oid for oid in plan.changed if oid in indexed and oid not in plan.shared]
    return plan


def is_zope_object(connection: ObjectReader, oid: bytes) -> bool:
    """Return whether an object is a Zope application or folder, even if Zope is not installed."""
    try:
        cls = type(connection.get(oid))
    except POSException.POSKeyError:
        return False
    return cls.__module__.startswith("OFS.") or hasattr(cls, "_setObject")


def is_zope_database(connection: ObjectReader) -> bool:
    """Return whether the root holds a Zope application."""
    if not may_have_attribute(load_record(connection, Z64) or b"", ZOPE_ROOT_KEY):
        return False
    root = connection.root()
    application: Any = root.get(ZOPE_ROOT_KEY) if hasattr(root, "get") else None
    return hasattr(application, "_p_oid") and is_zope_object(connection, application._p_oid)


def describe_object(connection: ObjectReader, oid: bytes) -> str:
    """Return an object's class and oid, such as "app.Car 0x1f"."""
    return format_object(type(connection.get(oid)), oid)


def describe_shared(connection: ObjectReader, plan: RevertPlan) -> str:
    """Return one indented line for each shared object that has changed, up to `MAX_LISTED_OBJECTS`."""
    lines = [
        f"  {describe_object(connection, oid)}, reachable from {describe_object(connection, referrer)}"
        for oid, referrer in list(plan.shared.items())[:MAX_LISTED_OBJECTS]
    ]
    if len(plan.shared) > len(lines):
        lines.append(f"  and {len(plan.shared) - len(lines):,} more")
    return "\n".join(lines)


class _PastGraph:
    """The references between past objects, and how those objects differ from the current ones."""

    def __init__(self, connection: ObjectReader, source: ObjectReader, on_object: Callable[[], object]) -> None:
        self._on_object = on_object
        self._connection = connection
        self._source = source
        self._edges: dict[bytes, Edges] = {}
        self.collections: set[bytes] = set()
        self.changed: set[bytes] = set()
        #: The objects of `changed` that no longer exist.
        self.missing: set[bytes] = set()

    def references(self, oid: bytes) -> list[bytes]:
        children, parents = self._read(oid)
        return children + parents

    def find_barrier(
        self, target: bytes, ancestors: Iterable[bytes], *, has_path: bool
    ) -> tuple[set[bytes], set[bytes]]:
        """Return the root with the target's proven ancestors, and the other objects that may be its ancestors."""
        if target == Z64:
            return set(), set()
        lineage = set(traverse([target], lambda oid: filter(self._existed, self._read(oid).parents)))
        barrier = {Z64, *lineage, *ancestors} - {target}
        # The search from the root is expensive. An ancestor that matters is in the subtree and leads back to the
        # target, so the search is only needed if there is such a cycle.
        subtree = () if has_path else self.find_subtree(target, barrier)
        if not any(each in lineage for oid in subtree for each in self._read(oid).children):
            return barrier, set()
        proven, possible = find_possible_ancestors(self._source, target)
        return barrier | proven, possible - proven - barrier

    def find_subtree(self, target: bytes, barrier: set[bytes]) -> list[bytes]:
        def visit(oid: bytes) -> Iterable[bytes]:
            return (each for each in self._read(oid).children if each not in barrier)

        return traverse([target], visit, self._source, self._connection)

    def find_contained(self, target: bytes, subtree: set[bytes], members: Container[bytes]) -> set[bytes]:
        """Return the objects of `subtree` reachable from `target` without following attributes to `members`.

        An attribute that refers to a member is still followed if the member's parent pointer points into the
        subtree.
        """

        def visit(oid: bytes) -> Iterable[bytes]:
            children = Counter(each for each in self._read(oid).children if each in subtree)
            if any(each in members for each in children):
                children -= Counter(
                    each
                    for name, each in read_attribute_references(self._source.load(oid)[0])
                    if each in members
                    and name not in PARENT_ATTRIBUTES
                    and subtree.isdisjoint(self._read(each).parents)
                )
            return children

        return set(traverse([target], visit))

    def find_dangling(self, subtree: list[bytes]) -> list[bytes]:
        """Return the objects outside `subtree` that a pack removed but the reverted subtree would refer to."""
        known = set(subtree)

        def visit(oid: bytes) -> Iterable[bytes]:
            outside = [each for each in self.references(oid) if each not in known]
            known.update(outside)
            return (
                each for each in outside if load_record(self._connection, each) is None and self._existed(each)
            )

        return traverse(subtree, visit)[len(subtree) :]

    def _existed(self, oid: bytes) -> bool:
        return load_record(self._source, oid) is not None

    def _read(self, oid: bytes) -> Edges:
        if oid not in self._edges:
            self._on_object()
            record, serial = self._source.load(oid)
            self._edges[oid] = read_edges(record)
            if is_collection_record(record, self._connection.db().classes):
                self.collections.add(oid)
            current = load_record(self._connection, oid)
            if current is None:
                self.missing.add(oid)
            # All revisions of a blob have the same record.
            if current != record or (
                self._connection.load(oid)[1] != serial and is_blob(record, self._connection.db().classes)
            ):
                self.changed.add(oid)
        return self._edges[oid]


def _find_shared(
    connection: ObjectReader,
    graph: _PastGraph,
    target: bytes,
    subtree: set[bytes],
    on_object: Callable[[], object],
) -> tuple[dict[bytes, bytes], dict[bytes, bytes]]:
    """Scan the current graph for references into `subtree`.

    Returns:
        Two mappings: from each shared object to an outside object from which it is reachable, and from each member
        of an outside collection to that collection.
    """
    referrers: dict[bytes, bytes] = {}
    indexed: dict[bytes, bytes] = {}
    collection_of: dict[bytes, bytes] = {}  # maps the oid of an index node to its collection

    def read(oid: bytes) -> tuple[list[bytes], bytes]:
        record = load_record(connection, oid)
        children, parents = read_edges(record) if record else ([], [])
        # A child's pointer to its container does not make the container shared.
        found = children + [each for each in parents if each not in subtree]
        return [each for each in found if each != target], record or b""

    def visit_outside(oid: bytes) -> Iterable[bytes]:
        on_object()
        found, record = read(oid)
        collection = collection_of.get(oid, oid) if is_index_record(record) else None
        if is_collection_record(record, connection.db().classes):
            collection = oid
        for each in found:
            if each not in subtree:
                if collection is not None:
                    collection_of[each] = collection
                yield each
            elif collection is not None:
                indexed.setdefault(each, collection)
            else:
                referrers.setdefault(each, oid)

    def visit_shared(oid: bytes) -> Iterable[bytes]:
        for each in read(oid)[0]:
            if each not in outside:
                referrers.setdefault(each, referrers[oid])
                yield each

    outside = set(traverse([Z64], visit_outside, connection))
    for member in sorted(indexed.keys() - graph.find_contained(target, subtree, indexed)):
        referrers.setdefault(member, indexed[member])
    traverse(list(referrers), visit_shared, connection)
    return referrers, indexed
