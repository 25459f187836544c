"""Reading of BTrees and other containers directly from their records.

A page of items takes only a few loads, even in a tree with millions of items. `extract_contents` splits any record
into its items (for a mapping, list or BTree) and its attributes.

The pickled state of a tree has one of three forms: None if the tree is empty, ((leaf state,),) if it has a single
inline leaf, or ((child, key, child, ...), first leaf). The state of a leaf is ((key, value, key, value, ...), next
leaf), where the next leaf is optional. The leaves of a set contain only keys.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.objects.records.index_state import (
    INDEX_MODULE,
    INDEXED,
    PART_OF,
    WANTED_BY,
    unpack_text_leaf,
)
from raftstorage.client.objects.records.kinds import COLLECTION_ATTRIBUTES
from raftstorage.ops.browser.search import is_key_less
from raftstorage.ops.browser.values import Element, LazyElements, get_attribute, get_attributes, get_elements
from raftstorage.ops.inspection.pickle_reader import SET, Instance, Pairs, RecordSummary, Reference
from raftstorage.proto.util.text import format_count

_BTREE_CLASS_PATTERN = re.compile(r"BTrees\.\w+\.(?:[A-Z][A-Z]|fs)(?P<kind>BTree|TreeSet|Bucket|Set)(?:Py)?")
_LEAF_KINDS = ("Bucket", "Set")
#: The BTree kind of each class that collections use for their members and indexes.
_INDEX_CLASS_KINDS = {
    "Members": "BTree", "MemberLeaf": "Bucket", "Entries": "TreeSet", "EntryLeaf": "Set",
    "Uniques": "BTree", "UniquesV2": "BTree", "UniqueLeaf": "Bucket",
    "Words": "BTree", "WordsV2": "BTree", "WordLeaf": "Bucket",
}  # fmt: skip
#: Items are counted exactly in trees with up to this many leaves. Larger trees are estimated from a sample.
MAX_COUNTED_LEAVES = 300
_SAMPLED_CHILDREN = 5
#: Limits on the nodes loaded for one page, and on the tree depth. A corrupt tree may contain a cycle.
MAX_LOADS, _MAX_LEVELS = 2000, 30

#: The position of an item: the child index at each level, followed by the item's index in the leaf. An empty
#: position means the start of the tree, or its end when iterating backwards.
Position = tuple[int, ...]

COLLECTION_CLASS = "raftstorage.client.collections.collection.Collection"
#: Classes that store their items in a `data` attribute.
DATA_WRAPPER_CLASSES = ("persistent.mapping.PersistentMapping", "persistent.list.PersistentList")
#: Attributes that RaftStorage adds for its own bookkeeping. The browser hides them.
_INTERNAL_ATTRIBUTES = (gc_marker.MARK_ATTRIBUTE.decode(), INDEXED, PART_OF, WANTED_BY)


class Item(NamedTuple):
    position: Position
    key: Any
    value: Any


class Node(NamedTuple):
    """A node of a BTree.

    A leaf has `items`: alternating keys and values, or only keys in a set. An interior node has `children` and
    `keys`, which holds the first key of every child except the first. `following` is the next leaf of a leaf.
    """

    items: Sequence[Any]
    children: Sequence[Reference]
    keys: Sequence[Any]
    following: Reference | None = None


@dataclass(frozen=True, slots=True)
class Size:
    count: int
    is_exact: bool

    def __str__(self) -> str:
        about = "" if self.is_exact else "about "
        return f"{about}{format_count(self.count, 'item')}"


def is_collection(record: Any) -> bool:
    """Return whether a parsed record is a collection. A subclass is recognized by its state, without an import."""
    return record.class_name == COLLECTION_CLASS or all(
        get_attribute(record.state, name) is not None for name in COLLECTION_ATTRIBUTES
    )


def is_tree(class_name: str, state: Any) -> bool:
    """Return True if the record is a BTree, a TreeSet or one of their nodes.

    Subclasses are recognised by the structure of their state.
    """
    return _btree_kind(class_name) != "" or _is_interior_node(state) or _inline_leaf_state(state) is not None


def is_leaf(class_name: str) -> bool:
    """Return whether the class is that of a BTree's leaves. Such an object can also be a container of its own."""
    return _btree_kind(class_name) in _LEAF_KINDS


def _btree_kind(class_name: str) -> str:
    if class_name.startswith(INDEX_MODULE):
        return _INDEX_CLASS_KINDS.get(class_name.removeprefix(f"{INDEX_MODULE}."), "")
    found = _BTREE_CLASS_PATTERN.fullmatch(class_name)
    return found["kind"] if found else ""


def _is_interior_node(state: Any) -> bool:
    match state:
        case (tuple() as parts, Reference() as first) if len(parts) % 2:
            return _btree_kind(first.class_name) in _LEAF_KINDS and all(
                isinstance(each, Reference) for each in parts[::2]
            )
    return False


def _inline_leaf_state(state: Any) -> Any:
    """Return the state of the tree's single inline leaf, or None if the tree has no inline leaf."""
    match state:
        case (((tuple(),) as leaf,),):
            return leaf
    return None


def children_of(state: Any) -> Sequence[Reference]:
    """Return references to the children of an interior node. The result is empty for any other state."""
    return state[0][::2] if _is_interior_node(state) else ()


def own_items(class_name: str, state: Any) -> Any:
    """Return what a BTree record stores directly: key-value pairs, a set of keys, or references to children."""
    if _btree_kind(class_name) not in _LEAF_KINDS and not _is_interior_node(state):
        state = _inline_leaf_state(state) or state
    if not (isinstance(state, tuple) and state and isinstance(state[0], tuple)):
        return Pairs() if state is None else state
    if _is_interior_node(state):
        return list(state[0][::2])
    items = _leaf_items(class_name, state)
    has_keys_alone = class_name.endswith("Set") or len(items) % 2
    return Instance(SET, items=list(items)) if has_keys_alone else Pairs(zip(items[::2], items[1::2], strict=True))


def _leaf_items(class_name: str, state: Any) -> Sequence[Any]:
    if not (isinstance(state, tuple) and state and isinstance(state[0], tuple)):
        return ()
    items: Sequence[Any] = state[0]
    if class_name == f"{INDEX_MODULE}.WordLeaf":
        with suppress(AttributeError, TypeError, ValueError):  # if the leaf is corrupt, show its raw items
            items = unpack_text_leaf(state)[0]
    return items


def is_child_or_next_leaf(state: Any, oid: str) -> bool:
    """Return True if `oid` is a child of the BTree node with this state, or the leaf that the node links to."""
    parts = [*children_of(state), *(state[-1:] if isinstance(state, tuple) else ())]
    return any(isinstance(part, Reference) and part.oid == oid for part in parts)


class Tree:
    """A read-only BTree whose nodes are loaded on demand.

    `load` returns the state of a referenced node. `prefetch` is called with the nodes that will be loaded next.
    """

    def __init__(
        self,
        class_name: str,
        state: Any,
        load: Callable[[Reference], Any],
        prefetch: Callable[[Iterable[Reference]], object],
        max_loads: int = MAX_LOADS,
    ) -> None:
        self._load_state, self._prefetch = load, prefetch
        self._max_loads = self._loads_left = max_loads
        self._root = self._parse_node(class_name, state)
        self.is_set = self._has_only_keys(class_name, state)
        self._stride = 1 if self.is_set else 2

    @staticmethod
    def _has_only_keys(class_name: str, state: Any) -> bool:
        kind = _btree_kind(state[1].class_name if _is_interior_node(state) else class_name)
        return kind in ("TreeSet", "Set") if kind else class_name.endswith("Set")

    @staticmethod
    def _parse_node(class_name: str, state: Any) -> Node:
        if _btree_kind(class_name) not in _LEAF_KINDS:
            if _is_interior_node(state):
                return Node((), state[0][::2], state[0][1::2])
            state = _inline_leaf_state(state)
        last = state[-1] if isinstance(state, tuple) and state else None
        return Node(_leaf_items(class_name, state), (), (), last if isinstance(last, Reference) else None)

    def _load_child(self, reference: Reference, level: int) -> Node:
        self._loads_left -= 1
        if level > _MAX_LEVELS:
            raise ValueError("corrupt BTree: depth limit exceeded (possible cycle)")
        if self._loads_left < 0:
            raise ValueError(f"cannot search more than {self._max_loads:,} nodes of a large or corrupt BTree")
        return self._parse_node(reference.class_name, self._load_state(reference))

    # ---- items -------------------------------------------------------------------------------------------

    def items(self, position: Position = (), *, backwards: bool = False) -> Iterator[Item]:
        """Iterate over the items from `position`, which is included going forwards and excluded going backwards.

        Raises ValueError if the tree is corrupt.
        """
        yield from self._items(self._root, position, (), backwards)

    def _items(self, node: Node, rest: Position, above: Position, backwards: bool) -> Iterator[Item]:
        count = len(node.children) or len(node.items) // self._stride
        first = rest[0] if rest else count if backwards else 0
        if backwards:
            numbers = range(min(first, count - 1) if node.children else min(first, count) - 1, -1, -1)
        else:
            numbers = range(first, count)
        for number in numbers:
            if node.children:
                here = rest[1:] if rest and number == rest[0] else ()
                yield from self._items(
                    self._load_child(node.children[number], len(above)), here, (*above, number), backwards
                )
            else:
                at = number * self._stride
                yield Item((*above, number), node.items[at], None if self.is_set else node.items[at + 1])

    def find(self, target: Any) -> Position:
        """Return the position of the first key that is not less than `target`.

        Raises ValueError if the tree's keys cannot be compared with `target`.
        """
        found: Position = ()
        node = self._root
        while node.children:
            # False sorts before True, so each bisection finds the first key that meets its condition.
            number = bisect_left(node.keys, True, key=lambda key: is_key_less(target, key))
            found = (*found, number)
            node = self._load_child(node.children[number], len(found))
        keys = node.items[:: self._stride]
        return (*found, bisect_left(keys, True, key=lambda key: not is_key_less(key, target)))

    def find_next_leaf(self) -> Reference | None:
        """Return the leaf after the last leaf. Only a node inside a larger tree has one."""
        node, level = self._root, 0
        while node.children:
            node = self._load_child(node.children[-1], level)
            level += 1
        return node.following

    def first_key(self) -> Any:
        """Return the first key that is not None, which shows the type of the keys."""
        return next((item.key for item in self.items() if item.key is not None), None)

    def as_element(self, item: Item) -> Element:
        return Element("", None, item.key) if self.is_set else Element("[", item.key, item.value)

    # ---- size --------------------------------------------------------------------------------------------

    def size(self, max_leaves: int = MAX_COUNTED_LEAVES) -> Size:
        """Return the number of items. If the tree has more than `max_leaves` leaves, estimate it from a sample."""
        size = self._estimate_size(self._root, max_leaves, 0)
        return size if size.is_exact else Size(_round_estimate(size.count), False)

    def _estimate_size(self, node: Node, max_leaves: int, level: int) -> Size:
        if not node.children:
            return Size(len(node.items) // self._stride, True)
        count = len(node.children)
        sampled = node.children if count <= max_leaves else node.children[:: max(1, count // _SAMPLED_CHILDREN)]
        self._prefetch(sampled)
        sizes = [
            self._estimate_size(self._load_child(child, level), max_leaves // count, level + 1)
            for child in sampled
        ]
        total = sum(size.count for size in sizes)
        if len(sizes) == count:
            return Size(total, all(size.is_exact for size in sizes))
        return Size(total * count // len(sizes), False)


def _round_estimate(number: int) -> int:
    """Round to two significant digits, so that an estimate does not look like an exact count."""
    unit: int = 10 ** max(0, len(str(number)) - 2)
    return round(number / unit) * unit


class Contents(NamedTuple):
    """The items and attributes of an object.

    `items` is usually a container. For a BTree with several nodes, it lists the children. If the object's state is
    not a dictionary of attributes (a number, for example), `items` is the state itself.
    """

    items: Any
    attributes: Pairs

    def elements(self) -> Sequence[Element] | None:
        """Return the items followed by the attributes, or None if the state is a scalar."""
        items = get_elements(self.items)
        if items is None and self.items is not None:
            return None
        named = LazyElements(".", self.attributes)
        return [*items, *named] if items and named else items or named


def extract_contents(record: RecordSummary) -> Contents:
    state = record.state
    if is_tree(record.class_name, state):
        return Contents(own_items(record.class_name, state), Pairs())
    named = get_attributes(state)
    if named is None:
        return Contents(state, Pairs())
    others = Pairs(each for each in named if each[0] not in _INTERNAL_ATTRIBUTES)
    if record.class_name not in DATA_WRAPPER_CLASSES:
        return Contents(None, others)
    return Contents(get_attribute(state, "data"), Pairs(each for each in others if each[0] != "data"))
