"""Index definitions: how a collection's declaration is validated and stored.

`Index` and `IndexV2` are pickled in users' databases, so this module's path, the class names and their fields must
not change.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import MISSING, dataclass, fields, is_dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client.collections.sort_keys import (
    COMPOSITE,
    NONE,
    OBJECT,
    TEXT,
    Key,
    display_value,
    has_none,
    ignore_case,
    search_key,
    sort_key,
)
from raftstorage.client.collections.text.collation import readable_text
from raftstorage.client.objects.records.index_state import TEXT_INDEX, entries_of, state_of

SORTED, UNIQUE, REQUIRED, EACH, TEXTS = "sorted", "unique", "key", "each", "text"
#: Value types that cannot refer to other objects.
SCALAR_TYPES = frozenset({str, int, float, bool, type(None), bytes, date, datetime, Decimal})


@dataclass(frozen=True)
class nocase:  # noqa: N801
    """Declares that a collection ignores the case of a string attribute, as in `key=nocase("email")`.

    This applies to keys, unique constraints, conditions, sorting and groups. Accented letters sort with their base
    letters, but are not equal to them. Members keep their original spelling.

    Args:
        name: The attribute to index.
    """

    name: str


@dataclass(frozen=True)
class auto:  # noqa: N801
    """Declares an automatic key, as in `key=auto("number")`.

    If the attribute of a new member is None or missing, `add` sets it to an unused integer. The integers have
    gaps. Concurrent transactions never get the same integer, and do not conflict over it.

    Args:
        name: The key attribute.
    """

    name: str


@dataclass(frozen=True)
# lowercase so that `indexes=["author", each("tags")]` reads naturally
class each:  # noqa: N801
    """Declares a multi-valued index, with one entry per item of a list, tuple or set, or per key of a mapping.

    Args:
        name: The attribute to index. Use `each(nocase("tags"))` to ignore the case of the items.
    """

    name: str | nocase


#: What an index is declared on: one attribute, or a tuple of attributes for a composite index.
Indexed = str | nocase | tuple[str | nocase, ...]


class Index(NamedTuple):
    """The stored definition of one index.

    Attributes:
        kind: SORTED, UNIQUE, REQUIRED (the collection's key), EACH or TEXTS.
        attributes: The indexed attributes. Only a text index has more than one.
        default: The value of members that were stored without the attribute.
        is_ready: Whether the index has been filled with all members.
        protects: Whether objects that this attribute refers to are prevented from being removed from their own
            collection, like a foreign key constraint.
    """

    kind: str
    attributes: tuple[str, ...]
    default: Any = None
    is_ready: bool = True
    protects: bool = False

    @property
    def is_unique(self) -> bool:
        return self.kind in (UNIQUE, REQUIRED)

    @property
    def defaults(self) -> tuple[Any, ...]:
        """The default of each attribute, as in `IndexV2`."""
        return (self.default,) * len(self.attributes)

    def indexed_value(self, state: Mapping[str, Any]) -> Any:
        """Return the key, keys or strings that this index records for a member with the attributes `state`.

        Raises TypeError if the attribute's value cannot be indexed.
        """
        if self.kind == TEXTS:
            return tuple(_as_text(state.get(name)) for name in self.attributes)
        (name,) = self.attributes
        value = state.get(name, self.default)
        if self.kind == EACH:
            return _item_keys(name, value)
        try:
            found = sort_key(value)
        except TypeError as error:
            how = f': declare it as each("{name}")' if is_multivalued(value) else ""
            raise TypeError(f"cannot index .{name}: {error}{how}") from None
        if self.kind == REQUIRED and found == NONE:
            raise TypeError(f".{name} is the collection's key, and must not be None")
        return found

    def lookup_key(self, value: Any) -> Key:
        """Return the key under which this index records members with `value`."""
        return search_key(value)

    def describe(self, key: Key) -> str:
        """Return the attribute and the value of a key, for messages."""
        return f"{self.attributes[0]} {display_value(key)!r}"


class IndexV2(NamedTuple):
    """The stored definition of an index that is composite or ignores case.

    A release that cannot maintain such an index does not have this class. It therefore raises an error before it
    changes any member of the collection.

    Attributes:
        kind: SORTED, UNIQUE, REQUIRED or EACH.
        attributes: The indexed attributes, in sort order.
        defaults: For each attribute, the value of members that were stored without it.
        ignores_case: For each attribute, whether it was declared with `nocase`.
        is_ready: Whether the index has been filled with all members.
        protects: Always False, because a foreign key requires an index of its own.
    """

    kind: str
    attributes: tuple[str, ...]
    defaults: tuple[Any, ...]
    ignores_case: tuple[bool, ...]
    is_ready: bool = True
    protects: bool = False

    @property
    def is_unique(self) -> bool:
        return self.kind in (UNIQUE, REQUIRED)

    def indexed_value(self, state: Mapping[str, Any]) -> Any:
        """Return the key or keys that this index records for a member, as `Index.indexed_value` does."""
        if self.kind == EACH:
            (name,) = self.attributes
            return tuple(sorted(set(map(ignore_case, _item_keys(name, state.get(name))))))
        keys = []
        for name, default in zip(self.attributes, self.defaults, strict=True):
            try:
                keys.append(sort_key(state.get(name, default)))
            except TypeError as error:
                raise TypeError(f"cannot index .{name}: {error}") from None
            if self.kind == REQUIRED and keys[-1] == NONE:
                raise TypeError(f".{name} belongs to the collection's key, and must not be None")
        return self._combine(keys)

    def lookup_key(self, value: Any) -> Key:
        """Return the key under which this index records members with `value`, a tuple if it is composite."""
        if len(self.attributes) == 1:
            return self._combine([search_key(value)])
        if not isinstance(value, tuple) or len(value) != len(self.attributes):
            raise TypeError(f"cannot look up {value!r}: the key is a tuple of ({', '.join(self.attributes)})")
        return self._combine(map(search_key, value))

    def describe(self, key: Key) -> str:
        """Return the attributes and the values of a key, for messages."""
        keys = key[1] if len(self.attributes) > 1 else (key,)
        parts = []
        for name, (kind, value), folds in zip(self.attributes, keys, self.ignores_case, strict=True):
            if folds and kind == TEXT:
                parts.append(f"{name} {readable_text(value)!r} (ignoring case)")
            else:
                parts.append(
                    f"{name} 0x{value.hex()}" if kind == OBJECT else f"{name} {display_value((kind, value))!r}"
                )
        return " and ".join(parts)

    def part(self, position: int) -> AnyIndex:
        """Return a definition for one attribute, without a tree. Queries use it to compute the attribute's key."""
        name, default = self.attributes[position], self.defaults[position]
        if self.ignores_case[position]:
            return IndexV2(SORTED, (name,), (default,), (True,), is_ready=False)
        return Index(SORTED, (name,), default, is_ready=False)

    def _combine(self, keys: Iterable[Key]) -> Key:
        parts: list[Key] = [
            ignore_case(key) if folds else key for key, folds in zip(keys, self.ignores_case, strict=True)
        ]
        return parts[0] if len(parts) == 1 else (COMPOSITE, tuple(parts))


AnyIndex = Index | IndexV2


def is_left_to_rebuild(index: AnyIndex, state: Mapping[str, Any], recorded: Any) -> bool:
    """Return whether a changed member stays out of an index that is not ready, until `rebuild` adds it.

    A member that predates an index may violate its constraints, and must remain editable. `recorded` is the
    member's entry under the index's name, if any. It may come from an earlier declaration.
    """
    try:
        index.indexed_value(state)
    except TypeError:
        return not recorded or (index.kind == REQUIRED and has_none(recorded))
    return recorded is None and index.is_unique


def is_same_entry(index: AnyIndex, recorded: Any, value: Any) -> bool:
    """Return whether a member's recorded entry stands for an indexed value. The strings of a set have no order."""
    if recorded == value or index.kind != TEXTS or recorded is None:
        return bool(recorded == value)
    return sorted(" ".join(recorded).split()) == sorted(" ".join(value).split())


def is_multivalued(value: object) -> bool:
    return _is_multivalued_class(type(value))  # type: ignore[arg-type]


def is_container(value: Any) -> bool:
    """Return whether a value without a declaration stands for its items, unlike a member or a folder."""
    if not _is_multivalued_class(cls := type(value)):  # type: ignore[arg-type]
        return False
    if not issubclass(cls, Persistent):
        return True
    return not entries_of(value) and all(name == "data" or name.startswith("_v_") for name in state_of(value))


def has_hidden_items(value: Any) -> bool:
    """Return whether a value is a container or a BTree, whose items an index without `each` does not see."""
    return is_container(value) or hasattr(type(value), "minKey")


@lru_cache(1000)
def _is_multivalued_class(cls: type) -> bool:
    return issubclass(cls, list | set | frozenset | dict | PersistentList | PersistentMapping)


def _as_text(value: Any) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    if is_multivalued(value) or isinstance(value, tuple):
        return " ".join(map(_as_text, value))
    raise TypeError(f"a text index requires strings, not a {type(value).__name__}")


def _item_keys(name: str, value: Any) -> tuple[Key, ...]:
    if value is None:
        return ()
    if not is_multivalued(value) and not isinstance(value, tuple):
        if isinstance(value, Persistent):
            raise TypeError(
                f"cannot index .{name}: the collection cannot track changes to a "
                f"{type(value).__name__}. Use a PersistentList or a PersistentMapping"
            )
        raise TypeError(
            f"cannot index .{name}: it is a {type(value).__name__}, but each() requires a list, tuple, set "
            "or mapping"
        )
    try:
        return tuple(sorted(set(map(sort_key, value))))
    except TypeError as error:
        raise TypeError(f"cannot index an item of .{name}: {error}") from None


def parse_declaration(
    cls: type,
    key: Indexed | auto | None,
    unique: Iterable[Indexed],
    indexes: Iterable[Indexed | each],
    text: Iterable[str],
    protects: Iterable[str],
) -> dict[str, AnyIndex]:
    """Return the declared indexes by name. Raises ValueError or TypeError if the declaration is invalid."""
    found: dict[str, AnyIndex] = {}

    def declare(declared: Any, kind: str) -> None:
        name, index = _parse_index(cls, declared, kind)
        for other in found.values():
            _require_compatible(index, other)
        found[name] = index

    if key is not None:
        declare(key.name if isinstance(key, auto) else key, REQUIRED)
        if isinstance(key, auto) and not isinstance(key.name, str):
            raise TypeError(f"auto() requires an attribute name, not {key.name!r}")
    for name in _require_name_list("unique", unique):
        declare(name, UNIQUE)
    for name in _require_name_list("indexes", indexes):
        declare(name.name if isinstance(name, each) else name, EACH if isinstance(name, each) else SORTED)
    if texts := tuple(_require_name_list("text", text)):
        for name in texts:
            if not isinstance(name, str):
                raise TypeError(f"text requires attribute names, not {name!r}. A text index always ignores case")
            check_attribute_name(cls, name)
        found[TEXT_INDEX] = Index(TEXTS, texts)
    for name in _require_name_list("protects", protects):
        if name not in found or found[name].kind == REQUIRED:
            raise ValueError(
                f"protects={name!r} requires an index on that attribute, other than the key: add it to "
                "indexes or unique"
            )
        found[name] = found[name]._replace(protects=True)
    return found


def _parse_index(cls: type, declared: Any, kind: str) -> tuple[str, AnyIndex]:
    """Return the name and the definition of one index.

    The name includes `nocase`, because members record their indexed values by name, and an undo may restore values
    that were recorded under an earlier declaration.
    """
    parts = declared if isinstance(declared, tuple) and declared and kind != EACH else (declared,)
    names = tuple(part.name if isinstance(part, nocase) else part for part in parts)
    for name in names:
        if not isinstance(name, str):
            raise TypeError(
                f"an index must be declared with an attribute name, nocase(name) or a tuple of these, not {name!r}"
            )
        check_attribute_name(cls, name)
    if len(set(names)) < len(names):
        raise ValueError(f"the composite index {names!r} names an attribute twice")
    defaults = tuple(None if kind == EACH else default_of(cls, name) for name in names)
    ignores_case = tuple(isinstance(part, nocase) for part in parts)
    if ignores_case == (False,):
        return names[0], Index(kind, names, defaults[0])
    label = ", ".join(f"nocase({part.name})" if isinstance(part, nocase) else part for part in parts)
    return label if len(parts) == 1 else f"({label})", IndexV2(kind, names, defaults, ignores_case)


def _require_compatible(index: AnyIndex, other: AnyIndex) -> None:
    """Raise ValueError if a query's result would depend on which of two indexes it uses."""
    if index.attributes == other.attributes:
        raise ValueError(f"{', '.join(map(repr, index.attributes))} is declared twice")
    for name in index.attributes:
        if name not in other.attributes:
            continue
        if EACH in (index.kind, other.kind):
            raise ValueError(f"{name!r} has an each() index, so it cannot be part of a composite index")
        if is_nocase(index, name) != is_nocase(other, name):
            raise ValueError(
                f"{name!r} is declared both with and without nocase: write nocase({name!r}) in every index"
            )


def is_nocase(index: AnyIndex | None, name: str) -> bool:
    """Return whether an index ignores the case of its attribute `name`."""
    return isinstance(index, IndexV2) and index.ignores_case[index.attributes.index(name)]


def key_index_name(indexes: Mapping[str, AnyIndex]) -> str | None:
    return next((name for name, index in indexes.items() if index.kind == REQUIRED), None)


def dropped_constraints(old: Mapping[str, AnyIndex], new: Mapping[str, AnyIndex]) -> Iterator[str]:
    """Yield the constraints that only the old declaration has, written as arguments of `declare`."""
    for name, index in old.items():
        kept = new.get(name)
        parts = [f"nocase({part!r})" if is_nocase(index, part) else repr(part) for part in index.attributes]
        declared = parts[0] if len(parts) == 1 else f"({', '.join(parts)})"
        if index.kind == REQUIRED and not (kept and kept.kind == REQUIRED):
            yield f"key={declared}"
        elif index.is_unique and not (kept and kept.is_unique):
            yield f"unique=[{declared}]"
        if index.protects and not (kept and kept.protects):
            yield f"protects=[{declared}]"


def _require_name_list(argument: str, names: Iterable[Any]) -> Iterable[Any]:
    if isinstance(names, nocase | each):
        raise TypeError(f"{argument} requires a list: use {argument}=[{type(names).__name__}({names.name!r})]")
    if isinstance(names, str):
        raise TypeError(f"{argument} requires a list, not a string: use {argument}=[{names!r}]")
    return names


def check_attribute_name(cls: type, name: str) -> None:
    if "." in name:
        first, _, rest = name.partition(".")
        raise ValueError(
            f"cannot index {name!r}: .{rest} belongs to another object, whose changes the collection "
            "cannot track. Search that object's collection first, then search this collection by "
            f"{first!r}"
        )
    if is_computed(cls, name):
        raise ValueError(
            f"cannot index {cls.__name__}.{name}: it is computed, so it can change while the object "
            "does not. Index a stored attribute instead"
        )
    if is_dataclass(cls) and not hasattr(cls, name) and name not in {field.name for field in fields(cls)}:
        raise ValueError(f"{cls.__name__} has no field {name!r}")


def is_computed(cls: type, name: str) -> bool:
    """Return whether the attribute is a property or a method of the class."""
    found = getattr(cls, name, None)
    return isinstance(found, property | cached_property) or (callable(found) and not isinstance(found, type))


def find_defaults(cls: type, names: Iterable[str], state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the class defaults, including None, of the attributes `names` that a member's `state` lacks."""
    return {
        name: value
        for name in names
        if name not in state
        and ((value := default_of(cls, name)) is not None or getattr(cls, name, MISSING) is None)
    }


def with_current_defaults(index: AnyIndex, cls: type) -> AnyIndex:
    """Return an index that is not ready, and that gives the class's defaults to members without an attribute."""
    pairs = zip(index.attributes, index.defaults, strict=True)
    defaults = tuple(default_of(cls, name) if hasattr(cls, name) else old for name, old in pairs)
    changes: Any = {"defaults": defaults} if isinstance(index, IndexV2) else {"default": defaults[0]}
    return index._replace(is_ready=False, **({} if index.kind in (EACH, TEXTS) else changes))


def default_of(cls: type, name: str) -> Any:
    """Return the class's default for an attribute, or None if there is no default that can be indexed.

    Members that were stored before the class gained the attribute have only this default.
    """
    default = getattr(cls, name, None)
    if hasattr(default, "__get__"):  # a descriptor, such as a slot
        return None
    try:
        sort_key(default)
    except TypeError:
        return default if is_multivalued(default) and default and not isinstance(default, Persistent) else None
    return default
