"""Reads an attribute from loaded members, for sorting and for aggregates. A dotted name follows references."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from persistent import Persistent
from raftstorage.client.collections.attributes import require_stored
from raftstorage.client.collections.declared import EACH, SCALAR_TYPES, default_of, is_container, is_nocase
from raftstorage.client.collections.query.planner import MAX_BATCH_OBJECTS, QueryContext
from raftstorage.client.collections.sort_keys import NONE, Key, ignore_case, references_in, sort_key
from raftstorage.client.objects.records.field_defaults import has_attribute, with_missing_fields
from raftstorage.client.objects.records.index_state import entries_of, state_of
from raftstorage.client.zodb import POSException


class Field:
    """An attribute such as "total", or a path such as "customer.name".

    A *column* is a list with the value of the first attribute for each of several members. The rest of the path is
    followed for a whole column, so that the referenced objects are loaded in batches.

    Raises AttributeError if no member has the first attribute. With `is_batched`, each column has only some of the
    matches, and the caller must call `require_path` after the last column.
    """

    def __init__(self, scope: QueryContext, name: str, *, is_batched: bool = False) -> None:
        if not isinstance(name, str):
            raise TypeError(f"expected an attribute name, not {name!r}")
        self.name = name
        self._scope = scope
        self._first, *self._rest = name.split(".")
        scope.require_attribute(self._first)
        self._index = scope.indexes.get(self._first)
        #: Whether the attribute has an `each` index.
        self.has_items = self._index is not None and self._index.kind == EACH
        self._is_nocase_in: dict[int, bool] = {}  # for the last attribute of a path, by collection id
        self._is_batched = is_batched
        #: By position in the rest of the path: None if any object had the attribute, or else a class without it.
        self._lacking: dict[int, type | None] = {}

    def read(self, cls: type, state: Any) -> Any:
        """Return the value of the first attribute for a member with this class and these attributes."""
        if self._first in state or self._first in (state := with_missing_fields(cls, [self._first], state)):
            return state[self._first]
        index = self._index
        if index is None or not index.is_ready:
            require_stored(cls, self._first)
        if index is None:
            return default_of(cls, self._first)
        return index.defaults[0]

    def values(self, column: list[Any]) -> list[Any]:
        """Return the value at the end of the path for each member. It is None if a reference is None."""
        for position in range(len(self._rest)):
            column = self._follow(column, position)
        return column

    def values_by_key(self, column: list[Any]) -> list[dict[Key, Any]]:
        """Return each member's value, or the items of its container, by key."""
        if not self._rest:
            folds = is_nocase(self._index, self._first)
            is_whole = self._index is not None and not self.has_items
            return [self._by_key(value, folds=folds, is_whole=is_whole) for value in column]
        for position in range(len(self._rest) - 1):
            column = self._follow(column, position)
        values = self._follow(column, len(self._rest) - 1)
        owners = {id(owner): owner for owner in column}
        folding = {identity for identity, owner in owners.items() if self._is_nocase_member(owner)}
        return [
            self._by_key(value, folds=id(owner) in folding, is_whole=False)
            for owner, value in zip(column, values, strict=True)
        ]

    def _by_key(self, value: Any, *, folds: bool, is_whole: bool) -> dict[Key, Any]:
        is_declared = self.has_items and not self._rest
        if is_declared and self._index and not self._index.is_ready:
            self._index.indexed_value({self._first: value})  # raises for a value that the index would refuse
        has_items = value is not None if is_declared else not is_whole and is_container(value)
        found: dict[Key, Any] = {}
        for item in value if has_items else (value,):
            for referred in references_in(item) if type(item) not in SCALAR_TYPES else ():
                if referred._p_oid is None:  # A new object needs an oid to be sorted by, as it does in an index.
                    self._scope.jar.add(referred)
                if self._scope.has_links:
                    self._scope.require_distinct_ids(self.name, referred)
            try:
                key = sort_key(item)
            except TypeError as error:
                raise TypeError(
                    f"cannot sort or group by {self.name}: it is not a single sortable value ({error})"
                ) from None
            found.setdefault(ignore_case(key) if folds else key, item)
        return found or {NONE: None}

    def require_path(self) -> None:
        """Raise AttributeError if none of the objects that were followed has the next attribute of the path."""
        for position, cls in self._lacking.items():
            if cls is not None:
                name = self._rest[position]
                raise AttributeError(
                    f"cannot follow {self.name}: {cls.__name__} has no attribute {name!r}", name=name
                )

    def _follow(self, owners: list[Any], position: int) -> list[Any]:
        """Return, for each object, the attribute at `position` in the rest of the path."""
        jar, name, found = self._scope.jar, self._rest[position], []
        for begin in range(0, len(owners), MAX_BATCH_OBJECTS):
            batch = owners[begin : begin + MAX_BATCH_OBJECTS]
            self._scope.prefetch(list({each._p_oid for each in batch if getattr(each, "_p_jar", None) is jar}))
            for owner in batch:
                if is_container(owner):
                    raise TypeError(f"cannot follow {self.name}: the path leads through a {type(owner).__name__}")
                state = state_of(owner) if isinstance(owner, Persistent) else {}
                # A sort order often comes from a request, so a path must not lead to `_p_jar` or `__class__`.
                is_public = owner is not None and not name.startswith("_")
                is_found = name in state or (is_public and has_attribute(owner, name))
                if is_public and not is_found:
                    state = with_missing_fields(type(owner), [name], state)
                if is_found or name in state:
                    self._lacking[position] = None
                    found.append(state[name] if name in state else getattr(owner, name))
                else:
                    found.append(None)
                    if owner is not None:
                        self._lacking.setdefault(position, type(owner))
        if not self._is_batched:
            self.require_path()
        return found

    def _is_nocase_member(self, owner: Any) -> bool:
        """Return whether an object belongs to a collection that ignores the case of the path's last attribute."""
        if not isinstance(owner, Persistent) or owner._p_jar is not self._scope.jar:
            return False
        collections = entries_of(owner)
        for number in collections.keys() - self._is_nocase_in.keys():
            try:
                indexes = self._scope.jar.get(number.to_bytes(8)).index_set().by_attribute().indexes
            except POSException.POSKeyError:  # The collection was deleted and packed.
                indexes = {}
            self._is_nocase_in[number] = is_nocase(indexes.get(self._rest[-1]), self._rest[-1])
        return any(self._is_nocase_in[number] for number in collections)


def load_columns(
    scope: QueryContext, fields: Sequence[Field], member_ids: Sequence[int], *, keep_loaded: bool = False
) -> list[list[Any]]:
    """Load each member once, and return the column of each field."""
    columns: list[list[Any]] = [[] for _ in fields]
    for _, cls, state in scope.inspect_members(member_ids, keep_loaded=keep_loaded):
        for field, column in zip(fields, columns, strict=True):
            column.append(field.read(cls, state))
    return columns
