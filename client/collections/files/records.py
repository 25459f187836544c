"""Converts records to members, independently of the file format."""

from __future__ import annotations

import json
import re
import reprlib
import unicodedata
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from decimal import Decimal
from difflib import get_close_matches
from functools import partial
from typing import Any, NamedTuple

from ...zodb import Broken, POSException
from ..collection import Collection
from ..errors import InvalidFile
from .instances import create_instance, update_attribute
from .notation import JSON_NOTATION, Notation
from .schema import UNKNOWN, attribute_types, required_attributes, split_optional
from .values import Parser, empty_value, make_parser, reference_type, stored_attributes, to_json

References = Mapping[str, Collection[Any]]
#: The location of a row or line for messages, and its unparsed values by attribute.
LocatedRecord = tuple[str, Mapping[str, Any]]

SHORT = reprlib.Repr()
SHORT.maxstring = SHORT.maxother = 60


class _NotLoadedYet(Exception):
    """A value refers to a member of the collection that is being loaded, which a later record may add."""


class _Assignment(NamedTuple):
    """Unparsed values that have yet to be set on a member."""

    where: str
    member: Any
    values: Mapping[str, Any]


class Loader:
    """Adds the records of one file to a collection. With `update`, a record changes the member that has its key.

    Attributes:
        types: The type of each known attribute.
    """

    def __init__(
        self,
        collection: Collection[Any],
        types: Mapping[str, Any] | None,
        references: References | None,
        columns: Mapping[str, str | None] | None,
        *,
        update: bool,
        has_text_cells: bool = False,
        is_escaped: bool = False,
    ) -> None:
        if update and not collection.key_attributes:
            raise TypeError(f"cannot update the members of {collection!r}: it has no key. Declare one first")
        self._updates = update
        self._has_text_cells = has_text_cells
        self._is_escaped = is_escaped
        self._collection = collection
        self._cls = _member_class(collection)
        self._references = references or {}
        self.types = {
            **dict.fromkeys([*self._references, *filter(None, (columns or {}).values())], UNKNOWN),
            **attribute_types(self._cls),
            **(types or {}),
        }
        for name, target in self._references.items():
            if not isinstance(target, Collection) or not target.key_attributes:
                raise TypeError(f"references[{name!r}] must be a collection with a key, not {target!r}")
            if split_optional(self.types[name])[0] in (UNKNOWN, Any, object):
                self.types[name] = _member_class(target) | None
        self._exact = {name: name for name in self.types} | dict(columns or {})
        self._by_spelling: dict[str, set[str | None]] = {}
        for heading, attribute in self._exact.items():
            if spelling := _simplify(heading):  # Headings such as "#" and "%" must not match each other.
                self._by_spelling.setdefault(spelling, set()).add(attribute)
        self._is_first_pass = True

    def is_known(self, heading: str) -> bool:
        return heading in self._exact or len(self._by_spelling.get(_simplify(heading), ())) == 1

    def skips(self, heading: str) -> bool:
        """Return whether the caller has mapped exactly this heading to None."""
        return heading in self._exact and self._exact[heading] is None

    def attribute_of(self, heading: str, where: str) -> str | None:
        """Return the attribute for a column, in any case and spacing, or None if the caller skips the column."""
        if not self.is_known(heading):
            near = get_close_matches(heading.lower()[:100], self.types, 1)
            shown = SHORT.repr(heading)
            raise InvalidFile(
                f"{where}: {self._cls.__name__} declares no attribute {shown}. Pass "
                f"columns={{{shown}: {near[0] if near else 'attribute'!r}}} to rename the column, "
                f"columns={{{shown}: None}} to skip it, or its type in types="
            )
        return (
            self._exact[heading] if heading in self._exact else next(iter(self._by_spelling[_simplify(heading)]))
        )

    def value_type(self, name: str) -> Any:
        """Return the type of the values in a column, without `| None`. For a reference, this is the key's type."""
        target = self._references.get(name)
        return split_optional(self.types[name] if target is None else self._key_type(target))[0]

    def parser(self, name: str, notation: Notation, where: str) -> Parser:
        try:
            hint, resolve = self.types[name], {}
            if (target := self._references.get(name)) is not None:
                parse_key = self._key_parser(target, notation)
                resolve[_member_class(target)] = lambda value: self._look_up(target, parse_key(value))
                hint = reference_type(hint, _member_class(target))
            is_automatic = name == self._collection.automatic_key_attribute and hint is not UNKNOWN
            return make_parser(hint | None if is_automatic else hint, notation, resolve)
        except TypeError as error:
            raise InvalidFile(f"{where}: cannot load {name!r}: {error}") from None

    def load(self, records: Iterable[LocatedRecord], parsers: Mapping[str, Parser]) -> int:
        """Add or update a member for each record, and return their number. A failure changes nothing."""
        connection = self._collection._p_jar
        savepoint = connection.transaction_manager.savepoint(optimistic=True)
        try:
            new, loaded = self._update_existing(records, parsers) if self._updates else (records, [])
            # Records without a key come last, so that an automatic key cannot take the key of a later record.
            if automatic := self._collection.automatic_key_attribute:
                new = sorted(new, key=lambda each: each[1].get(automatic) in (None, ""))
            loaded += [self._add(where, record, parsers) for where, record in new]
            self._is_first_pass = False
            self._assign([each for each in loaded if each.values], parsers)
            with _located("the rows conflict with each other or with other members"):
                connection.flush()
        except BaseException:
            savepoint.rollback()
            raise
        return len(loaded)

    def _update_existing(
        self, records: Iterable[LocatedRecord], parsers: Mapping[str, Parser]
    ) -> tuple[list[LocatedRecord], list[_Assignment]]:
        """Update the members whose keys occur. Returns the other records, and the result of `_assign`."""
        new = []
        existing: dict[bytes, _Assignment] = {}
        for where, record in records:
            member = self._find_member(where, record, parsers)
            if member is None:
                new.append((where, record))
            elif member._p_oid in existing:
                raise InvalidFile(f"{where}: it has the same key as {existing[member._p_oid].where}. Remove one")
            else:
                existing[member._p_oid] = _Assignment(where, member, record)
        return new, self._assign(list(existing.values()), parsers)

    def _find_member(self, where: str, record: Mapping[str, Any], parsers: Mapping[str, Parser]) -> Any:
        names = self._collection.key_attributes
        if missing := [name for name in names if name not in record]:
            raise InvalidFile(f"{where}: it does not have the key {missing[0]!r}, which update=True requires")
        values, postponed = self._parse_record(where, {name: record[name] for name in names}, parsers)
        key = tuple(values.values())
        if postponed or any(part is None for part in key):
            return None
        with _located(where):
            return self._collection.get(key if len(key) > 1 else key[0])

    def _assign(self, assignments: list[_Assignment], parsers: Mapping[str, Parser]) -> list[_Assignment]:
        """Set the values on their members. Returns each assignment with only its postponed values."""
        # All lookups come first, because a lookup may check a unique value that two rows are about to swap.
        parsed = [self._parse_record(where, values, parsers) for where, _, values in assignments]
        remaining = []
        for (where, member, _), (values, postponed) in zip(assignments, parsed, strict=True):
            with _located(where):
                for name, value in values.items():
                    self._update_attribute(member, name, value)
            remaining.append(_Assignment(where, member, postponed))
        return remaining

    def _update_attribute(self, member: Any, name: str, value: Any) -> None:
        hint, is_optional = split_optional(self.types[name])
        is_ambiguous = self._has_text_cells and not (is_optional and self._is_escaped)
        if is_ambiguous and _is_blank(value) and _is_blank(getattr(member, name, UNKNOWN)):
            return  # the cell is empty both for None and for an empty string

        def format_value(each: Any) -> str | None:
            if hint in (str, int, float) and not isinstance(each, hint):  # the annotation asks for a conversion
                return None
            try:
                return json.dumps(to_json(each, self._references.get(name)), ensure_ascii=False)
            except TypeError:
                return None

        if self._has_text_cells and hint in (Any, object) and value is not None:
            held = getattr(member, name, None)
            if held is not None and not isinstance(held, str) and format_value(held) == value:
                return  # the cell has the JSON text of a number or a container
        update_attribute(member, name, value, format_value)

    def _add(self, where: str, record: Mapping[str, Any], parsers: Mapping[str, Parser]) -> _Assignment:
        """Add one member, and return it with the values that had to be postponed."""
        values, postponed = self._parse_record(where, record, parsers)
        values |= {name: empty_value(self.types[name]) for name in postponed}
        automatic = self._collection.automatic_key_attribute
        if automatic is not None and automatic in required_attributes(self._cls):
            values.setdefault(automatic, None)
        with _located(where):
            return _Assignment(where, self._collection.add(create_instance(self._cls, values)), postponed)

    def _parse_record(
        self, where: str, record: Mapping[str, Any], parsers: Mapping[str, Parser]
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the parsed values, and the unparsed values that refer to members that are still missing."""
        values, postponed = {}, {}
        for name, value in record.items():
            try:
                values[name] = self._parse(where, name, value, parsers)
            except _NotLoadedYet:
                postponed[name] = value
        return values, postponed

    def _parse(self, where: str, name: str, value: Any, parsers: Mapping[str, Parser]) -> Any:
        try:
            return parsers[name](value)
        except (ValueError, TypeError, ArithmeticError, RecursionError) as error:
            shown = "" if value is None else f" {SHORT.repr(str(value) if isinstance(value, Decimal) else value)}"
            raise InvalidFile(f"{where}: cannot read {name}{shown}: {error}") from error

    def _key_type(self, target: Collection[Any]) -> Any:
        """Return the type of a collection's key, from the annotations or else from a member."""
        declared = self.types if target is self._collection else attribute_types(_member_class(target))
        hints = []
        for name in target.key_attributes:
            hint = split_optional(declared.get(name, UNKNOWN))[0]
            if hint is UNKNOWN and (member := target.find().first()) is not None:
                hint = type(stored_attributes(member)[name])
            hints.append(Any if hint is UNKNOWN else hint)
        return hints[0] if len(hints) == 1 else tuple.__class_getitem__(tuple(hints))

    def _key_parser(self, target: Collection[Any], notation: Notation) -> Parser:
        # A key may itself contain references, to the other collections that the caller has named.
        resolve: dict[type, Parser] = {
            _member_class(other): partial(self._look_up_nested, other)
            for other in self._references.values()
            if other is not target
        }
        return make_parser(self._key_type(target), notation, resolve)

    def _look_up_nested(self, target: Collection[Any], value: Any) -> Any:
        return self._look_up(target, self._key_parser(target, JSON_NOTATION)(value))

    def _look_up(self, target: Collection[Any], key: Any) -> Any:
        if (member := target.get(key)) is not None:
            return member
        if target is self._collection and self._is_first_pass:
            raise _NotLoadedYet
        raise ValueError(f"{target!r} has no member with the key {SHORT.repr(key)}")


@contextmanager
def _located(where: str) -> Iterator[None]:
    """Report a rejection by the members' class or by the collection as an error at `where`."""
    try:
        yield
    except (ValueError, TypeError) as error:
        raise InvalidFile(f"{where}: {error}") from error


def _member_class(collection: Collection[Any]) -> Any:
    index_set = collection.index_set()
    if not hasattr(index_set.jar, "indexing"):
        raise POSException.ConnectionStateError(
            f"cannot load with {collection!r}: it is not in a database that was opened with "
            'raftstorage.client.open. Attach it first, as in connection.root["books"] = books'
        )
    cls = index_set.jar.db().classes.find(*index_set.member_class.rsplit(".", 1))
    if issubclass(cls, Broken):
        raise TypeError(f"cannot load with {collection!r}: its members' class cannot be imported")
    return cls


def _is_blank(value: Any) -> bool:
    return value is None or (isinstance(value, str | bytes) and not value)


def _simplify(heading: str) -> str:
    """Remove the case, spaces and punctuation from a heading, so that "Due Date" matches `due_date`."""
    return re.sub(r"[\W_]+", "", unicodedata.normalize("NFKC", heading).casefold())
