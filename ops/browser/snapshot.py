"""A read snapshot of the database for the browser: object lookup, one-line summaries, and paths from the root."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date
from decimal import Decimal
from functools import partial
from itertools import pairwise
from typing import Any

from raftstorage.client.objects.change_feed import ReachabilityGraph
from raftstorage.client.objects.records.index_state import INDEX_MODULE
from raftstorage.ops.browser.btrees import (
    DATA_WRAPPER_CLASSES,
    MAX_LOADS,
    Size,
    Tree,
    extract_contents,
    is_child_or_next_leaf,
    is_collection,
    is_tree,
)
from raftstorage.ops.browser.keys import (
    create_token,
    create_tokens,
    find_element,
    find_tree_element,
    is_after_last_key,
)
from raftstorage.ops.browser.render import ValueRenderer, format_label
from raftstorage.ops.browser.source import NotFound, RecordReader, Revision, Source
from raftstorage.ops.browser.urls import Location, location_url, object_location
from raftstorage.ops.browser.values import (
    Element,
    Path,
    find_path,
    format_for_reading,
    format_path,
    format_value,
    get_attribute,
    get_attributes,
    get_elements,
    is_enum_member,
    is_reference_to,
    to_python,
)
from raftstorage.ops.inspection.pickle_reader import Reference
from raftstorage.proto.util.text import format_count

#: Attributes of these types are included in an object's one-line summary.
_SUMMARY_TYPES = (str, int, float, bool, date, Decimal, Reference)
#: The maximum number of attributes in a summary, and of characters in each.
_MAX_SUMMARY_ATTRIBUTES, _MAX_ATTRIBUTE_CHARS = 3, 40
#: For a summary, the size of a BTree with more leaves than this is estimated instead of counted.
_MAX_SUMMARY_LEAVES = 5
#: A key that has left a node of a BTree is looked for in this many later leaves.
MAX_FOLLOWED_LEAVES = 50
#: Larger records are not parsed for a summary.
MAX_SUMMARIZED_BYTES = 100_000


class Snapshot(RecordReader):
    """The database as of transaction `at`. `loaded_nodes` lists the nodes that its trees have loaded."""

    def __init__(self, source: Source, at: bytes) -> None:
        super().__init__(source, at)
        self.loaded_nodes: list[Revision] = []

    def tree(self, found: Revision, max_loads: int = MAX_LOADS) -> Tree | None:
        """Return the object as a `Tree`, or None if it is not a BTree."""
        record = found.record
        if not is_tree(record.class_name, record.state):
            return None

        def load(reference: Reference) -> Any:
            node = self.load_node(reference)
            self.loaded_nodes.append(node)
            return node.record.state

        return Tree(record.class_name, record.state, load, partial(self.source.prefetch, at=self.at), max_loads)

    def find_element(
        self, found: Revision, tokens: Sequence[str], max_loads: int = MAX_LOADS, *, follows_leaves: bool = False
    ) -> Element | None:
        """Return the element inside an object that the tokens lead to. Raises ValueError if a scan is too long.

        `follows_leaves` is for an object that may be an inner node of a BTree. See `parts.py`.
        """
        if (tree := self.tree(found, max_loads)) is not None:
            element = find_tree_element(tree, tokens[0])
            if element is None and follows_leaves:
                element = self._find_in_later_leaves(found, tokens[0], max_loads)
        else:
            element = find_element(extract_contents(found.record).elements() or (), tokens[0])
        for token in tokens[1:]:
            element = element and find_element(get_elements(element.value) or (), token)
        return element

    def _find_in_later_leaves(self, node: Revision, token: str, max_loads: int) -> Element | None:
        """Find an item in the leaves after a node of a BTree, to which a split moves keys."""
        tree = self.tree(node)
        for _ in range(min(max_loads, MAX_FOLLOWED_LEAVES)):
            if tree is None or not is_after_last_key(tree, token) or (following := tree.find_next_leaf()) is None:
                break
            self.loaded_nodes.append(leaf := self.load_node(following))
            tree = self.tree(leaf)
            if tree is not None and (element := find_tree_element(tree, token)) is not None:
                return element
        return None

    # ---- summaries ---------------------------------------------------------------------------------------

    def renderer(self, location: Location) -> ValueRenderer:
        """Return a renderer for the values of the object at `location`."""
        found = None if location.element_path else self.find(location.oid)
        is_in_tree = found is not None and is_tree(found.record.class_name, found.record.state)
        return ValueRenderer(
            lambda reference, path: location_url(
                locate_object(location, bytes.fromhex(reference.oid), path, is_in_tree=is_in_tree)
            ),
            lambda path: location_url(locate_value(location, path, is_in_tree=is_in_tree)),
            self.summarize,
        )

    def summarize(self, reference: Reference) -> str:
        """Return a one-line summary that distinguishes an object from others of its class."""
        found = None if reference.database else self.find(reference.oid)
        if found is None:
            return "" if reference.database else "does not exist"
        if found.size > MAX_SUMMARIZED_BYTES:
            return format_count(found.size, "byte")
        record = found.record
        if record.problem:
            return "unreadable"
        if (tree := self.tree(found)) is not None:
            try:
                return str(tree.size(_MAX_SUMMARY_LEAVES))
            except (NotFound, ValueError):
                return "unreadable"
        elements = extract_contents(record).elements()
        if elements is None:
            return format_for_reading(record.state)
        if is_collection(record):
            counts = get_attribute(record.state, "_counts")
            found_counts = [self.find(each.oid) for each in references_in(counts)]
            numbers = [each.record.state for each in found_counts if each and isinstance(each.record.state, int)]
            return str(Size(sum(numbers), True))
        if record.class_name in DATA_WRAPPER_CLASSES:
            return str(Size(len(elements), True))
        attributes = plain_attributes(found)[:_MAX_SUMMARY_ATTRIBUTES]
        return ", ".join(f"{name}={format_for_reading(value, _MAX_ATTRIBUTE_CHARS)}" for name, value in attributes)

    def display_name(self, reference: Reference) -> str:
        """Return the label of a referenced object in a table. Empty if the object has none.

        The label is the first string attribute, often a name or title, or the contents of a persistent list or
        mapping.
        """
        found = None if reference.database else self.find(reference.oid)
        if found is None or found.size > MAX_SUMMARIZED_BYTES:
            return ""
        if found.record.class_name in DATA_WRAPPER_CLASSES:
            return format_value(get_attribute(found.record.state, "data"), _MAX_ATTRIBUTE_CHARS)
        texts = (value for _, value in plain_attributes(found) if isinstance(value, str))
        text = next(texts, "")
        return text if len(text) <= _MAX_ATTRIBUTE_CHARS else f"{text[:_MAX_ATTRIBUTE_CHARS]}…"

    def referenced_labels(self, members: Sequence[bytes], attribute: str) -> dict[bytes, str]:
        """Return the label of each object that one of `members` refers to in `attribute`, by oid."""
        self.source.prefetch([Reference(oid.hex(), "") for oid in members], self.at)
        values = (get_attribute(found.record.state, attribute) for found in map(self.find, members) if found)
        references = {each.oid: each for each in values if isinstance(each, Reference) and not each.database}
        self.source.prefetch(list(references.values()), self.at)
        return {bytes.fromhex(oid): self.display_name(each) for oid, each in references.items()}

    def is_index(self, oid: bytes) -> bool:
        """Return True if the object is a collection's index, or a node of such an index."""
        found = self.find(oid)
        return found is not None and found.record.class_name.startswith(f"{INDEX_MODULE}.")

    def member_key(self, oid: bytes | str, key: str | None) -> Any:
        """Return the key of a collection member. `key` is the name of the collection's key attribute."""
        member = self.find(oid) if key else None
        return get_attribute(member.record.state, key) if member and key else None

    def find_member_path(self, collection: Revision, oid: bytes) -> Path:
        """Return the path to a collection's member by its key. Empty if it has none."""
        attribute = get_attribute(collection.record.state, "_key")
        key = self.member_key(oid, attribute) if isinstance(attribute, str) else None
        return () if key is None else (Element("[", key, None),)

    # ---- paths -------------------------------------------------------------------------------------------

    def locate(self, graph: ReachabilityGraph, oid: bytes) -> Location:
        """Return an object's location, with a trail from the root if the object is reachable.

        For a BTree node, this returns the location of the tree.
        """
        oids = graph.path_from_root(oid) or [oid]
        location = object_location(oids[0])
        for holder, held in pairwise(oids):
            if (path := self.path_between(location, holder, held)) is not None:
                owner = self.find(location.oid)
                is_in_tree = owner is not None and is_tree(owner.record.class_name, owner.record.state)
                location = locate_object(location, held, path, is_in_tree=is_in_tree)
        return location

    def path_between(self, owner: Location, holder: bytes, held: bytes) -> Path | None:
        """Return the path from object `holder` to object `held`, which is empty if it is unknown.

        Returns None if `held` is an internal node of the same BTree or collection. `owner` is the location of
        `holder`, or of the tree or collection that `holder` belongs to.
        """
        found = self.find(holder)
        if found is None or self.is_index(held):
            return None
        record = found.record
        if is_tree(record.class_name, record.state) and is_child_or_next_leaf(record.state, held.hex()):
            return None
        if self.is_index(holder):
            collection = self.find(owner.oid)
            return () if collection is None else self.find_member_path(collection, held)
        return find_path(extract_contents(record).elements() or (), partial(is_reference_to, oid=held)) or ()


def locate_object(start: Location, oid: bytes, path: Path, *, is_in_tree: bool) -> Location:
    """Return the location of the object that the value at `path` refers to."""
    key = create_token(path[0], is_in_tree=True) if is_in_tree and path else ""
    return start.descend(oid, (), format_path(path), key)


def locate_value(start: Location, path: Path, *, is_in_tree: bool) -> Location:
    """Return the location of the value at `path`. A set's member is shown as `{member}` in the trail."""
    tokens = create_tokens(path, is_in_tree=is_in_tree)
    step = "".join(each.step or f"{{{format_label(each)}}}" for each in path)
    return start.descend(start.oid, (*start.element_path, *tokens), step)


def references_in(value: Any) -> Sequence[Reference]:
    """Return the references in a list or tuple. A single reference is returned as a list of one."""
    return [
        each for each in (value if isinstance(value, list | tuple) else (value,)) if isinstance(each, Reference)
    ]


def plain_attributes(found: Revision) -> Sequence[tuple[str, Any]]:
    """Return the object's public attributes whose values are simple enough for a one-line summary."""
    return [
        (name, value)
        for name, value in get_attributes(found.record.state) or ()
        if isinstance(name, str)
        and not name.startswith("_")
        and (isinstance(to_python(value), _SUMMARY_TYPES) or is_enum_member(value))
    ]
