"""The view of a collection that queries and index maintenance use, so that they need not import `Collection`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from raftstorage.client.collections.declared import REQUIRED, UNIQUE, AnyIndex, IndexV2
from raftstorage.client.objects.records.index_state import IndexEntries

Member_co = TypeVar("Member_co", covariant=True)


class IndexSet(NamedTuple):
    """A collection's index definitions and BTrees, as they were when `index_set` was called.

    Attributes:
        collection: The collection that owns the indexes.
        jar: The collection's connection, which may be a ZODB connection.
        member_class: The dotted name of the members' class.
        members: The BTree that maps member ids (oids as integers) to members.
        indexes: The definition of each index, by name.
        trees: The BTree of each index, by name.
        counts: The counters that add up to the number of members.
    """

    collection: IndexedCollection[Any]
    jar: Any
    member_class: str
    members: Any
    indexes: Mapping[str, AnyIndex]
    trees: Mapping[str, Any]
    counts: Sequence[Any]

    @property
    def collection_id(self) -> int:
        return int.from_bytes(self.collection._p_oid)

    def by_attribute(self) -> IndexSet:
        """Return the set with each index under the name of its attribute, and without composite indexes.

        An attribute that occurs only in composite indexes gets an index that is not ready and has no tree. A key
        that is not ready becomes a unique index, because members may still lack the key.
        """
        if not [index for index in self.indexes.values() if type(index) is IndexV2 or not index.is_ready]:
            return self
        indexes: dict[str, AnyIndex] = {}
        trees = {}
        for name, index in self.indexes.items():
            if isinstance(index, IndexV2) and len(index.attributes) > 1:
                for position, attribute in enumerate(index.attributes):
                    if attribute not in indexes:
                        indexes[attribute] = index.part(position)
            else:
                attribute = index.attributes[0] if isinstance(index, IndexV2) else name
                indexes[attribute], trees[attribute] = index, self.trees[name]
                if index.kind == REQUIRED and not index.is_ready:
                    indexes[attribute] = index._replace(kind=UNIQUE)
        return self._replace(indexes=indexes, trees=trees)

    def composites(self) -> list[tuple[IndexV2, Any]]:
        """Return the definition and the tree of each composite index that is ready."""
        return [
            (index, self.trees[name])
            for name, index in self.indexes.items()
            if isinstance(index, IndexV2) and len(index.attributes) > 1 and index.is_ready
        ]


class IndexedCollection(Protocol[Member_co]):
    """The methods of `Collection` that queries and index maintenance call."""

    _p_jar: Any
    _p_oid: Any
    _stored_defaults: frozenset[str]
    _container_attributes: frozenset[str]

    def index_set(self, *, flush: bool = False) -> IndexSet: ...

    def attributes(self, member: Any) -> dict[str, Any]: ...

    def defaults(self, member: Any) -> dict[str, Any]: ...

    def indexed_values(self, member: Any, *, is_complete: bool = False) -> IndexEntries: ...

    def remove_members(self, members: Sequence[Any]) -> None: ...

    def __len__(self) -> int: ...

    def _has_member(self, obj: Any) -> bool: ...

    def __contains__(self, member: object) -> bool: ...

    def __iter__(self) -> Iterator[Member_co]: ...
