"""The query planner: finds the ids of matching members, using indexes where possible.

Conditions that no index covers are tested by loading objects. Among several conditions, the most selective one
drives the query, as estimated from the shape of the BTrees. The others only filter its results. A filtering
condition keeps reading its index for about as long as it would take to load the candidates, and then loads the
remaining ones.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import suppress
from difflib import get_close_matches
from functools import cached_property, partial
from itertools import chain, islice
from numbers import Number
from typing import Any, NamedTuple, TypeVar

from persistent import Persistent
from raftstorage.client.collections.attributes import require_current_entries, require_stored
from raftstorage.client.collections.declared import (
    EACH,
    AnyIndex,
    default_of,
    find_defaults,
    has_hidden_items,
    is_container,
    is_multivalued,
    is_nocase,
)
from raftstorage.client.collections.index_set import IndexedCollection, IndexSet
from raftstorage.client.collections.index_trees import Uniques
from raftstorage.client.collections.introspection import read_annotations
from raftstorage.client.collections.query.conditions import ALL_KEYS, Condition, contains_key, intersect_ranges
from raftstorage.client.collections.scan import KEY_LOOKUP_COST, Range, estimate_total, find_member_ids, scan_range
from raftstorage.client.collections.sort_keys import NONE, NUMBER, OBJECT, Key, references_in, sort_key
from raftstorage.client.collections.type_check import (
    require_same_database,
    require_searchable_type,
    without_outdated_indexes,
)
from raftstorage.client.objects.records.field_defaults import with_missing_fields
from raftstorage.client.objects.records.index_state import state_of
from raftstorage.proto.tids import Z64

#: Django's lookup suffixes, as in `published__gte`. They are recognised only to give a helpful error.
DJANGO_LOOKUPS = {
    "contains", "date", "day", "endswith", "exact", "gt", "gte", "icontains", "iendswith", "iexact", "in",
    "iregex", "isnull", "istartswith", "lt", "lte", "month", "range", "regex", "startswith", "time", "year",
}  # fmt: skip
ALL_IDS = Range(0, 2**63 - 1)
#: The cost of loading and inspecting one object, in index entries read.
OBJECT_LOAD_COST = 50
#: Maximum number of objects loaded in one round trip.
MAX_BATCH_OBJECTS = 500

#: The number of a query's first results that are compared with their index entries, and the number of such
#: comparisons that a connection remembers.
VERIFIED_HITS, MAX_VERIFIED_MEMBERS = 3, 10_000

Item = TypeVar("Item")
IdBatches = Iterator[list[int]]
#: Tests whether a member matches, given its class and its attributes.
Predicate = Callable[[type, Any], bool]
#: Describes a condition for `explain`. It is lazy because the repr of an application's object may load other
#: objects.
Description = Callable[[], str]


class QueryContext:
    """The state that all plan nodes share during one execution of a query."""

    def __init__(self, collection: IndexedCollection[Any], *, loads: bool = True) -> None:
        declared = self._declared = without_outdated_indexes(collection.index_set(flush=True))
        self.searched: set[str] = set()  # the attributes of the conditions and of the sort order, or TEXT_INDEX
        self.index_set = declared.by_attribute()
        is_plain = self.index_set is declared
        self.composites = [] if is_plain else declared.composites()
        self.collection = collection
        self.jar = self.index_set.jar
        self.indexes = self.index_set.indexes
        self.trees = self.index_set.trees
        self.members = self.index_set.members
        #: The attributes that only unfilled indexes contain. Members do not store their class defaults yet.
        self._unfilled_attributes = () if is_plain else _unfilled_attributes(declared)
        self.has_links = len(self.jar.db().databases) > 1  # whether members can refer to other databases
        self.referents: dict[tuple[str, bytes], Any] = {}  # the database of an object, by attribute and oid
        self.inspected_count = 0  # number of objects loaded and inspected
        #: Whether inspected members that match stay loaded, because the caller will use them.
        self.keeps_matches = loads
        #: Returns the attributes by which a member is matched and sorted.
        self.state_of: Callable[[Any], dict[str, Any]] = state_of
        is_ours = hasattr(self.jar, "get_loaded")  # False for a ZODB connection
        self._cache = self.jar.cache if is_ours else self.jar._cache
        self._verified: dict[bytes, Any] = self.jar.indexing.verified if is_ours else {}
        self._prefetch = self.jar.snapshot.read_ahead if is_ours else self.jar.prefetch
        #: Returns the member with the given oid, with its state loaded.
        self.load: Callable[[bytes], Any] = self.jar.get_loaded if is_ours else partial(_load_from_zodb, self.jar)

    def prefetch(self, oids: Sequence[bytes]) -> None:
        """Prefetch members that are about to be loaded, to save round trips."""
        missing = [oid for oid in oids if self._is_ghost(oid)]
        if len(missing) > 1:
            self._prefetch(missing)

    def verify_hits(self, oids: Sequence[bytes]) -> None:
        """Raise LookupError if one of the first results has other values than the searched indexes record."""
        fact = self.collection, self.searched
        for oid in oids[: VERIFIED_HITS if self.searched else 0]:
            if (member := self._cache.get(oid)) is None or member._p_changed is None:
                member = self.load(oid)
            if not member._p_changed and self._verified.get(oid) != fact:
                require_current_entries(self._declared, member, self.searched)
                self._verified[oid] = fact
                if len(self._verified) > MAX_VERIFIED_MEMBERS:
                    self._verified.clear()

    def require_distinct_ids(self, name: str, value: Any, *, records: bool = True) -> None:
        """Raise TypeError if a reference has the oid, and so the key, of a recorded object of another database."""
        find = self.referents.setdefault if records else self.referents.get
        for obj in (each for each in references_in(value) if each._p_oid):
            other = find((name, obj._p_oid), own := obj._p_jar.db())
            if other is not own and other in own.databases.values():
                raise TypeError(f"cannot compare .{name}: objects of two databases have the same id. Use a loop")

    def _is_ghost(self, oid: bytes) -> bool:
        """Return whether the object is a ghost or is not in the cache at all."""
        found = self._cache.get(oid)
        return found is None or found._p_changed is None

    @cached_property
    def size(self) -> int:
        """The number of members, but at least 1 because it is used as a divisor."""
        return max(len(self.collection), 1)

    def has_index(self, name: str) -> bool:
        """Return whether the attribute has an index that contains all members."""
        found = self.indexes.get(name)
        return found is not None and found.is_ready

    def attributes_of(self, member: Any) -> dict[str, Any]:
        """Return the result of `state_of`, with the class defaults that a rebuild has yet to store."""
        state, names = self.state_of(member), self._unfilled_attributes
        return find_defaults(type(member), names, state) | state if names else state

    def inspect_members(
        self, member_ids: Sequence[int], matches: Predicate | None = None, *, keep_loaded: bool = True
    ) -> Iterator[tuple[int, type, Any]]:
        """Load members, and yield the id, class and attributes of those that match.

        Members that were loaded only for this inspection are turned back into ghosts.
        """
        for begin in range(0, len(member_ids), MAX_BATCH_OBJECTS):
            batch = member_ids[begin : begin + MAX_BATCH_OBJECTS]
            oids = [number.to_bytes(8) for number in batch]
            self.prefetch(oids)
            self.inspected_count += len(batch)
            for oid, member_id in zip(oids, batch, strict=True):
                was_ghost = self._is_ghost(oid)
                member = self.load(oid)
                cls, state = type(member), self.attributes_of(member)
                found = matches is None or matches(cls, state)
                if found:
                    yield member_id, cls, state
                is_needed = found and keep_loaded and self.keeps_matches
                # a new object has no record to reload from
                if was_ghost and not is_needed and member._p_serial != Z64:
                    member._p_deactivate()

    def require_attribute(self, name: str) -> None:
        """Raise AttributeError if the collection has members, but none of them has the attribute."""
        if name in self.indexes:
            return
        names: set[str] = set()
        members = (
            (some[:1], some[1:]) for some in scan_range(self.members, ALL_IDS)
        )  # the first member usually has it
        for batch in chain.from_iterable(members):
            for _, cls, state in self.inspect_members(batch, keep_loaded=False):
                if name in state:
                    return
                require_stored(cls, name)
                if hasattr(cls, name) or any(name in read_annotations(each) for each in cls.__mro__):
                    return
                names.update(state)
        if names:
            first, *others = name.replace(".", "__").split("__")
            near = get_close_matches(first, names, 1)
            hint = f": did you mean {near[0]!r}?" if near else ""
            if near and others and first:  # a Django-style lookup, such as published__gte
                hint = (
                    f": write a condition as {near[0]}=above(...), or use at_least, between, one_of or starts_with"
                )
                if others[0] not in DJANGO_LOOKUPS:
                    several = f"{near[0].rstrip('s')}s"
                    hint = f": search {several} first, as in {near[0]}=one_of({several}.find({others[0]}=...))"
                    hint += f'. To sort or group, write "{near[0]}.{others[0]}"'
            raise AttributeError(f"no member of {self.collection!r} has an attribute {name!r}{hint}", name=name)


class AttributeRanges(NamedTuple):
    """A condition that one attribute's key lies in some ranges."""

    name: str
    ranges: Sequence[Range]
    describe: Description


class PlanNode(ABC):
    """A node of a query plan. It selects a set of members."""

    #: The node's whole condition, if another index on the same attribute could evaluate it instead.
    condition: AttributeRanges | None = None

    @property
    @abstractmethod
    def cost(self) -> float:
        """The estimated cost of producing all matches, in index entries read."""

    @property
    def driver_cost(self) -> float:
        """The cost by which an intersection chooses the node that produces ids. Its other nodes only filter."""
        return self.cost

    @abstractmethod
    def id_batches(self) -> IdBatches:
        """Yield the ids of all matching members in batches, without duplicates."""

    @abstractmethod
    def filter_ids(self, member_ids: list[int]) -> list[int]:
        """Return the given ids of the members that match."""

    @abstractmethod
    def explain(self) -> str:
        """Describe what this node matches and how it is evaluated."""


#: Builds a plan node when the query runs.
Plan = Callable[[QueryContext], PlanNode]


class FullScan(PlanNode):
    """Matches every member of the collection."""

    def __init__(self, scope: QueryContext) -> None:
        self._scope = scope

    @property
    def cost(self) -> float:
        return self._scope.size

    def id_batches(self) -> IdBatches:
        return scan_range(self._scope.members, ALL_IDS)

    def filter_ids(self, member_ids: list[int]) -> list[int]:
        return member_ids

    def explain(self) -> str:
        return "all members"


class ObjectFilter(PlanNode):
    """Loads the members that `source` selects (by default all members), and tests each with a predicate."""

    def __init__(
        self, scope: QueryContext, describe: Description, matches: Predicate, source: PlanNode | None = None
    ) -> None:
        self.describe = describe
        self._scope = scope
        self._matches = matches
        self._source = source or FullScan(scope)

    @property
    def cost(self) -> float:
        return self._source.cost * OBJECT_LOAD_COST

    def id_batches(self) -> IdBatches:
        return map(self._inspect, split_batches(self._source.id_batches(), MAX_BATCH_OBJECTS))

    def filter_ids(self, member_ids: list[int]) -> list[int]:
        return self._inspect(self._source.filter_ids(member_ids))

    def _inspect(self, member_ids: list[int]) -> list[int]:
        return [number for number, *_ in self._scope.inspect_members(member_ids, self._matches)]

    def explain(self) -> str:
        return f"{self.describe()}, by scanning the objects"


class IndexScan(PlanNode):
    """Matches the members in some key ranges of an index.

    Args:
        tree: The index.
        ranges: The key ranges to read.
        fallback: A node that finds the same members by loading them.
        has_duplicates: Whether a member can occur in the ranges more than once.
        reverse: Whether to read backwards, so that among members with the same value the newest comes first.
    """

    def __init__(
        self,
        tree: Any,
        ranges: Sequence[Range],
        fallback: ObjectFilter,
        *,
        has_duplicates: bool,
        reverse: bool = False,
    ) -> None:
        self.ranges = ranges
        self._tree = tree
        self._fallback = fallback
        self._has_duplicates = has_duplicates
        self._reverse = reverse
        self._unread_batches = self.id_batches()
        self._is_read = False
        self._seen: set[int] = set()
        self._probe_count = 0
        #: The key of each range, if there are few ranges and each covers one value. Members can then be looked up
        #: directly.
        self._key_prefixes: list[Any] = []
        if (
            len(ranges) <= KEY_LOOKUP_COST
            and not isinstance(tree, Uniques)
            # The range of `below(math.inf)` has the same shape, but its lower bound is a kind without a value.
            and all(high == (*low, math.inf) and low != (NUMBER,) for low, high in ranges)
        ):
            self._key_prefixes = [low for low, _ in ranges]

    @property
    def driver_cost(self) -> float:
        return self.cost * (KEY_LOOKUP_COST if self._key_prefixes else 1)

    @cached_property
    def cost(self) -> float:
        return estimate_total(self._tree, self.ranges)

    def id_batches(self) -> IdBatches:
        seen: set[int] = set()
        for each in self.ranges:
            for batch in scan_range(
                self._tree, each, reverse=self._reverse, pairs=isinstance(self._tree, Uniques)
            ):
                found = [entry[-1] for entry in batch]  # the id ends the key, or is the value in a unique index
                if self._has_duplicates:
                    found = [number for number in dict.fromkeys(found) if number not in seen]
                    seen.update(found)
                yield found

    def filter_ids(self, member_ids: list[int]) -> list[int]:
        budget: float = len(member_ids) * OBJECT_LOAD_COST
        if self._key_prefixes and member_ids and not self._is_read:
            self._probe_count += len(member_ids) * len(self._key_prefixes)
            if self._probe_count * KEY_LOOKUP_COST < self.cost:
                found = set().union(
                    *(find_member_ids(self._tree, beginning, member_ids) for beginning in self._key_prefixes)
                )
                return [number for number in member_ids if number in found]
            budget = math.inf
        while budget > 0 and not self._is_read:
            batch = next(self._unread_batches, None)
            self._is_read = batch is None
            self._seen.update(batch or ())
            budget -= len(batch or ()) + 1
        if self._is_read:
            return [number for number in member_ids if number in self._seen]
        unsure = [number for number in member_ids if number not in self._seen]
        return _subtract(member_ids, _subtract(unsure, self._fallback.filter_ids(unsure)))

    def explain(self) -> str:
        return f"{self._fallback.describe()}, by its index (about {float(f'{self.cost:.1g}'):,.0f})"


class OrderedIndexScan(IndexScan):
    """A scan of the index on the attribute `name`, in which each member occurs exactly once."""

    def __init__(self, scope: QueryContext, name: str, ranges: Sequence[Range], describe: Description) -> None:
        fallback = ObjectFilter(scope, describe, _range_predicate(scope, name, ranges))
        super().__init__(scope.trees[name], ranges, fallback, has_duplicates=False)
        self.name = name
        self.condition = AttributeRanges(name, ranges, describe)
        self._scope = scope

    def __and__(self, other: OrderedIndexScan) -> OrderedIndexScan:
        ours, theirs = self._fallback.describe, other._fallback.describe
        return OrderedIndexScan(
            self._scope, self.name, intersect_ranges(self.ranges, other.ranges), lambda: f"{ours()} and {theirs()}"
        )


class Intersection(PlanNode):
    """Matches the members that all child nodes match."""

    def __init__(self, nodes: Iterable[PlanNode]) -> None:
        self.children = sorted(nodes, key=lambda part: part.driver_cost)

    @property
    def cost(self) -> float:
        return min(part.cost for part in self.children)

    def id_batches(self) -> IdBatches:
        return (self._filter_by(some, self.children[1:]) for some in split_batches(self.children[0].id_batches()))

    def filter_ids(self, member_ids: list[int]) -> list[int]:
        return self._filter_by(member_ids, self.children)

    def _filter_by(self, member_ids: list[int], nodes: Sequence[PlanNode]) -> list[int]:
        for node in nodes:
            member_ids = node.filter_ids(member_ids) if member_ids else []
        return member_ids

    def explain(self) -> str:
        return "; then ".join(part.explain() for part in self.children)


class Union(PlanNode):
    """Matches the members that at least one child node matches."""

    def __init__(self, scope: QueryContext, nodes: Iterable[PlanNode]) -> None:
        self._everything = FullScan(scope)
        self._children = sorted(nodes, key=lambda part: part.cost)

    @property
    def cost(self) -> float:
        return sum(part.cost for part in self._children)

    def id_batches(self) -> IdBatches:
        # running the children separately would load objects more than once
        if self.cost > self._everything.cost * OBJECT_LOAD_COST:
            yield from map(self.filter_ids, self._everything.id_batches())
            return
        seen: set[int] = set()
        for node in self._children:
            for batch in node.id_batches():
                found = [number for number in batch if number not in seen]
                seen.update(found)
                yield found

    def filter_ids(self, member_ids: list[int]) -> list[int]:
        left = member_ids
        for node in self._children:
            left = _subtract(left, node.filter_ids(left)) if left else []
        return _subtract(member_ids, left)

    def explain(self) -> str:
        return f"({' or '.join(part.explain() for part in self._children) or 'nothing'})"


class Complement(PlanNode):
    """Matches all members except those that the child node matches."""

    def __init__(self, scope: QueryContext, child: PlanNode) -> None:
        self._child = child
        self._everything = FullScan(scope)

    @property
    def cost(self) -> float:
        return self._everything.cost + self._child.cost

    def id_batches(self) -> IdBatches:
        return map(self.filter_ids, self._everything.id_batches())

    def filter_ids(self, member_ids: list[int]) -> list[int]:
        return _subtract(member_ids, self._child.filter_ids(member_ids))

    def explain(self) -> str:
        return f"all but ({self._child.explain()})"


def plan_and(*plans: Plan) -> Plan:
    def make(scope: QueryContext) -> PlanNode:
        nodes: list[PlanNode] = []
        ordered: dict[str, OrderedIndexScan] = {}
        for plan in plans:
            node = plan(scope)
            for each in node.children if type(node) is Intersection else [node]:
                if type(each) is OrderedIndexScan:
                    ordered[each.name] = ordered[each.name] & each if each.name in ordered else each
                elif type(each) is not FullScan:
                    nodes.append(each)
        nodes += ordered.values()
        return Intersection(nodes) if len(nodes) > 1 else nodes[0] if nodes else FullScan(scope)

    return make


def plan_or(*plans: Plan) -> Plan:
    return lambda scope: Union(scope, [plan(scope) for plan in plans])


def plan_not(plan: Plan) -> Plan:
    return lambda scope: Complement(scope, plan(scope))


def plan_condition(name: str, condition: Condition) -> Plan:
    """Return a plan for the members whose attribute `name` satisfies `condition`."""

    def make(scope: QueryContext) -> PlanNode:
        if name in scope.indexes:
            require_same_database(scope.jar, name, condition.referenced_objects())
        ranges = condition.nocase_ranges() if is_nocase(scope.indexes.get(name), name) else condition.ranges
        if condition.subquery is not None:
            oids, jar = sorted(condition.subquery.ids()), condition.subquery._collection._p_jar
            ranges = tuple(Range((OBJECT, oid), (OBJECT, oid, math.inf)) for oid in oids)
            scope.referents.update(((name, oid), jar.db()) for oid in oids if scope.has_links)
        elif scope.has_links:
            scope.require_distinct_ids(name, tuple(condition.referenced_objects()))
        found = _plan_ranges(
            scope, name, ranges, lambda: f"{name}={condition!r}", check_types=condition.checks_types
        )
        return Complement(scope, found) if condition.is_negated else found

    return make


def _plan_ranges(
    scope: QueryContext, name: str, ranges: Sequence[Range], describe: Description, *, check_types: bool
) -> PlanNode:
    if check_types and name in scope.indexes and scope.indexes[name].kind != EACH:
        require_searchable_type(scope.index_set, name, [low[0] for low, _ in ranges])
        if ranges and ranges[-1].low[0] != NONE[0]:
            _require_no_container_entry(scope, name, ranges)
    scope.searched.add(name)
    if scope.has_index(name) and scope.indexes[name].kind != EACH:
        return OrderedIndexScan(scope, name, ranges, describe)
    scan = ObjectFilter(scope, describe, _range_predicate(scope, name, ranges))
    if not scope.has_index(name):
        scope.require_attribute(name)
        scan.condition = AttributeRanges(name, ranges, describe)
        return scan
    found = IndexScan(tree := scope.trees[name], ranges, scan, has_duplicates=True)
    if not contains_key(ranges, NONE):
        return found
    something = ObjectFilter(
        scope, lambda: f"{name}=not_(None)", lambda cls, state: bool(scope.indexes[name].indexed_value(state))
    )
    return Union(scope, [found, Complement(scope, IndexScan(tree, [ALL_KEYS], something, has_duplicates=True))])


def _require_no_container_entry(scope: QueryContext, name: str, ranges: Sequence[Range]) -> None:
    """Raise TypeError if an index without `each` has a persistent container whose items the search may mean.

    Older releases do not record that they have indexed a container, so one entry is examined in any case.
    """
    paths = [(tree, index.attributes.index(name)) for index, tree in scope.composites if name in index.attributes]
    keys: Iterable[Key]
    if name in scope.collection._container_attributes and _seeks_items(scope.jar, ranges):
        keys = (entry[1][position] for tree, position in paths for entry in tree)
        keys = scope.trees[name].keys((OBJECT,), (OBJECT + 1,)) if name in scope.trees else keys
    elif name in scope.trees:
        keys = islice(scope.trees[name].keys(min(ranges[-1].low, (OBJECT,))), 1)
    else:
        keys = [tree.maxKey()[1][position] for tree, position in paths if tree]
    for oid in (key[1] for key in keys if key[0] == OBJECT):
        with suppress(KeyError):  # the object does not exist
            _require_no_searched_items(scope.jar, name, ranges, scope.jar.get(oid))


def _seeks_items(jar: Any, ranges: Sequence[Range]) -> bool:
    """Return whether a search is for a plain value, or for an object that is not a container itself."""
    lows = (low for low, _ in ranges if low[0] != NONE[0])
    return any(low[0] != OBJECT or (len(low) > 1 and not is_multivalued(jar.get(low[1]))) for low in lows)


def _require_no_searched_items(jar: Any, name: str, ranges: Sequence[Range], value: Any) -> None:
    """Raise TypeError if a search could be meant for the items of an object that is indexed as a whole."""
    if getattr(value, "_p_oid", None) and contains_key(ranges, (OBJECT, value._p_oid)):
        return  # the search finds this object, whatever its items are
    if ranges and (ranges[-1].low[0] != OBJECT or is_container(value)) and _seeks_items(jar, ranges):
        _require_single_value(name, value)


def _require_single_value(name: str, value: Any) -> None:
    """Raise TypeError for a container whose items the query cannot see, or a number without an index key."""
    is_plain = not isinstance(value, Persistent | tuple) and isinstance(value, Number | Sized)
    if is_plain or has_hidden_items(value):
        raise TypeError(
            f"cannot search .{name} for this value: a member has a {type(value).__name__} there. Store a "
            f'supported value, or a list that is declared as each("{name}")'
        )


def _range_predicate(scope: QueryContext, name: str, ranges: Sequence[Range]) -> Predicate:
    index = scope.indexes.get(name)
    return lambda cls, state: any(
        contains_key(ranges, key) for key in _attribute_keys(scope, cls, state, name, index, ranges)
    )


def _attribute_keys(
    scope: QueryContext, cls: type, state: Any, name: str, index: AnyIndex | None, ranges: Sequence[Range]
) -> Sequence[Key]:
    """Return the keys by which a member's attribute is compared. A container has one key per item."""
    if name not in state:
        if index is None or not index.is_ready:
            require_stored(cls, name)
        state = with_missing_fields(cls, [name], state)
    if index is not None:
        found = index.indexed_value(state)
        if index.kind != EACH and found[0] == OBJECT and not index.is_ready:
            _require_no_searched_items(scope.jar, name, ranges, state.get(name))
        return (found or (NONE,)) if index.kind == EACH else (found,)
    value = state[name] if name in state else default_of(cls, name)
    has_items, keys, low = is_multivalued(value), [], ranges[-1].low if ranges else NONE
    # A persistent container also matches itself. A folder is not None when it is empty.
    for item in chain(value if has_items else (), (value,) if not has_items or hasattr(value, "_p_oid") else ()):
        if scope.has_links:
            scope.require_distinct_ids(name, item, records=False)
        try:
            keys.append(key := sort_key(item))
        except TypeError:  # other values that cannot be indexed equal no value that can be searched for
            key = (OBJECT, b"")
        if key[0] == OBJECT and low[0] not in (NONE[0], OBJECT) and (not has_items or isinstance(item, Number)):
            _require_single_value(name, item)
    return [*keys, NONE] if has_items and not value and is_container(value) else keys


def split_batches(lists: Iterable[list[Item]], size: int | None = None) -> Iterator[list[Item]]:
    """Split batches into smaller ones. By default they start short and grow, because the caller may stop early."""
    step = size or 20
    for batch in lists:
        begin = 0
        while begin < len(batch):
            yield batch[begin : begin + step]
            begin += step
            step = size or step + step // 2


def _unfilled_attributes(index_set: IndexSet) -> set[str]:
    """Return the attributes that occur in some of the indexes, but in no index that is ready."""
    pairs = {(name, index.is_ready) for index in index_set.indexes.values() for name in index.attributes}
    return {name for name, _ in pairs if (name, True) not in pairs}


def _load_from_zodb(jar: Any, oid: bytes) -> Any:
    """Return an object with its state loaded, as `Connection.get_loaded` does, from a ZODB connection."""
    found = jar.get(oid)
    found._p_activate()
    return found


def _subtract(member_ids: list[int], without: Iterable[int]) -> list[int]:
    left_out = set(without)
    return [number for number in member_ids if number not in left_out] if left_out else member_ids
