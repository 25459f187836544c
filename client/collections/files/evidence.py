"""Compares the values from a file with the evidence of what their class stores.

The annotation of a constructor's argument selects the parser for a cell, but the constructor may convert the
argument. The evidence is the attribute's own declaration, or else what the constructor returned or the members
store. A value that contradicts the evidence is refused. Without evidence, it is loaded with one warning.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache
from itertools import islice
from typing import Any, get_args, get_origin

from raftstorage.client.collections.files.schema import (
    UNKNOWN,
    annotated_types,
    attribute_types,
    is_annotated,
    is_none_only_an_argument,
    split_optional,
)

#: The number of members that serve as evidence, and the number of items that are examined in each value.
MAX_SAMPLED_MEMBERS = MAX_SAMPLED_ITEMS = 1000
#: The types that a file preserves without a declaration.
_JSON_TYPES = {str, int, float, bool, list, dict}
_SCALAR_ITERABLES = str, bytes, bytearray, Enum
#: By a cell's type, the stored types that programs mix with it without a conversion, as in `price: float = 0`.
_MIXED_TYPES: dict[type, set[type]] = {float: {int}, Decimal: {int}, bool: {int}, date: {datetime}}
#: The position of a whole value. An item's position is its depth and its key in a mapping, or _ITEM in another
#: container. The keys themselves are at _KEY.
_WHOLE, _ITEM, _KEY = (0, None), object(), object()

Types = dict[tuple[int, Any], set[type]]

log = logging.getLogger(__name__)
_warn_once = lru_cache(1000)(log.warning)


class Evidence:
    """What is known about the attributes of one class during one load. Its checks raise ValueError.

    `typed` names the attributes whose types the caller has passed, and `references` the attributes that the caller
    has declared as references. `read_members` yields the attributes of the members that predate the load.
    """

    def __init__(
        self,
        cls: type,
        typed: Set[str] = frozenset(),
        references: Set[str] = frozenset(),
        read_members: Callable[[], Iterable[Mapping[str, Any]]] = tuple,
        *,
        is_csv: bool = False,
    ) -> None:
        self._is_csv = is_csv
        self._cls, self._typed, self._references, self._read_members = cls, typed, references, read_members
        self._stored_types = lru_cache(None)(lambda name: _collect_types(self.stored_values(name)))
        self._is_common = lru_cache(None)(lambda name: all(name in each for each in read_members()))

    @cached_property
    def _sample(self) -> list[Mapping[str, Any]]:
        return list(islice(self._read_members(), MAX_SAMPLED_MEMBERS))

    def stored_values(self, name: str) -> Iterator[Any]:
        return (each[name] for each in self._sample if name in each)

    def find_empty_text(self, name: str) -> Any:
        """Return the empty text that an empty CSV cell may stand for, or None if the cell can only mean None.

        The cell is ambiguous if the attribute is declared as text, and only an argument's default makes it
        optional. A load stores the text only if the class is seen to store it.
        """
        hint = annotated_types(self._cls).get(name)
        is_text = self._is_csv and name not in self._typed and (hint is str or hint is bytes)
        return hint() if hint and is_text and is_none_only_an_argument(self._cls, name) else None

    def find_absent(self, given: Set[str], arguments: list[str]) -> list[str]:
        """Return the attributes that a row needs, if it lacks these arguments and so skips the constructor."""
        cls, declared = self._cls, {name for name in arguments if is_annotated(self._cls, name)}
        names = [name for name in declared.union(*self._sample[:1]) if given.isdisjoint({name, name.lstrip("_")})]
        absent = [name for name in names if not hasattr(cls, name) and self._is_common(name)]
        if not absent and not self._sample:
            message = "rows without %r are loaded without calling %s(). Check that they have all of its attributes"
            _warn_once(message, arguments[0], cls.__name__)
        return sorted(absent)

    def check(self, name: str, value: Any, held: Any = None, *, is_constructed: bool = False) -> None:
        """Check a value that is about to replace `held`, which the constructor returned or the member stores."""
        cls = self._cls
        if name in self._typed or _is_declared_fully(cls, name, value is None):
            return
        if value is not None:
            is_doubtful = name not in self._references and self._compare_types(name, value, held, is_constructed)
        elif is_constructed and held is not None:
            text = self.find_empty_text(name)
            remedy = "" if text is None else f". To store {text!r}, pass types={{{name!r}: {type(text).__name__}}}"
            raise ValueError(
                f"cannot store None in {name!r}: the constructor {cls.__name__}() replaces None with another "
                "value. If None is a valid value, declare the attribute itself as optional, in the class or in "
                f"types=. Otherwise fill in the cell, or skip the column{remedy}"
            )
        else:
            is_doubtful = not is_constructed and not any(each is None for each in self.stored_values(name))
            if is_doubtful and is_none_only_an_argument(cls, name):
                message = (
                    "%s.%s is loaded as None, which its annotation omits. Fill in the cell, add `| None`, or pass "
                    "its type in types="
                )
                _warn_once(message, cls.__name__, name)
            is_doubtful &= annotated_types(cls).get(name, UNKNOWN) is UNKNOWN  # `day: date = None` allows None
        if is_doubtful:
            message = (
                "%s.%s is loaded without evidence of its type. Annotate the attribute and its items, or pass "
                "its type in types="
            )
            _warn_once(message, cls.__name__, name)

    def _compare_types(self, name: str, value: Any, held: Any, is_constructed: bool) -> bool:
        """Refuse a value if the evidence contradicts its type or an item's type. Returns whether doubt remains."""
        is_doubtful = False
        is_settled = is_annotated(self._cls, name) or value is held  # the whole value's type, but not its items'
        if is_settled and not _is_container(type(value)):
            return False
        hint = split_optional(attribute_types(self._cls).get(name))[0]
        if not (is_untyped := _has_untyped_items(hint)) and is_settled:
            return False
        own = _collect_types([] if value is held else [held])
        for position, types in _collect_types([value]).items():
            if position == _WHOLE and is_settled:
                continue
            expected = own.get(position, set())
            # The constructor was given the same value, so any other type is a conversion.
            if is_constructed and expected and (types - expected or expected - types - _JSON_TYPES):
                raise self._refusal(name, position, types - expected or types, expected - types or expected)
            for found in types - expected:
                stored = self._stored_types(name)
                known = expected or stored.get(position, set())
                is_plain = known <= _JSON_TYPES and position[1] is not _KEY
                if not known:
                    is_doubtful = True
                elif found not in known and not (is_plain and is_untyped and position != _WHOLE):
                    is_mixed = found in stored.get(position, ()) or known & _MIXED_TYPES.get(found, set())
                    if not is_mixed and not (is_plain and hint in (Any, object)):
                        raise self._refusal(name, position, {found}, known)
                    is_doubtful = True
        return is_doubtful

    def _refusal(self, name: str, position: object, found: set[type], known: set[type]) -> ValueError:
        given, stored = (min(each.__name__ for each in types) for types in (found, known))
        return ValueError(
            f"cannot store a {given} in {'' if position == _WHOLE else 'an item of '}{name!r}: "
            f"{self._cls.__name__} stores a {stored} there. Annotate the attribute and its items in the class, "
            "pass its type in types=, or skip the column"
        )


@lru_cache(1000)
def _is_declared_fully(cls: type, name: str, is_none: bool) -> bool:
    """Return whether the class itself settles the type of None, or of any other value, in an attribute."""
    hint, is_optional = split_optional(annotated_types(cls).get(name))
    is_declared = is_annotated(cls, name) and (is_optional if is_none else not _has_untyped_items(hint))
    return is_declared or isinstance(getattr(cls, name, None), property)


def _collect_types(values: Iterable[Any]) -> Types:
    """Return the types other than None that occur in some values and in their items, by position."""
    found: Types = {}
    for value in values:
        parts: list[tuple[int, Any, Any]] = [(*_WHOLE, value)]
        for depth, key, part in parts:  # the list grows
            if part is not None:
                found.setdefault((depth, key), set()).add(type(part))
            if _is_container(type(part)):
                items = list(islice(part, max(MAX_SAMPLED_ITEMS - len(parts), 0)))
                parts += [(depth + 1, _KEY if isinstance(part, Mapping) else _ITEM, each) for each in items]
                parts += [(depth + 1, str(each), part[each]) for each in items if isinstance(part, Mapping)]
    return found


def _is_container(cls: Any) -> bool:
    return isinstance(cls, type) and issubclass(cls, Collection) and not issubclass(cls, _SCALAR_ITERABLES)


def _has_untyped_items(hint: Any) -> bool:
    """Return whether a type is a container such as `list` or `dict[str, Any]`, at any depth."""
    if items := [split_optional(each)[0] for each in get_args(hint)]:
        return any(each in (Any, object) or _has_untyped_items(each) for each in items)
    return _is_container(get_origin(hint) or hint)
