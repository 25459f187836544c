"""Converts attribute values to JSON values, and JSON values or CSV cells back to attribute values."""

from __future__ import annotations

import base64
import dataclasses
import json
import math
from collections import abc
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, EnumType, Flag
from functools import partial
from numbers import Integral
from types import GenericAlias
from typing import Any, Literal, get_args, get_origin
from uuid import UUID

from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client.collections.collection import Collection
from raftstorage.client.collections.files.instances import create_instance
from raftstorage.client.collections.files.notation import (
    JSON_NOTATION,
    MAX_VALUE_CHARACTERS,
    Notation,
    format_duration,
    is_ambiguous_number,
    parse_datetime,
    parse_duration,
    parse_number,
    parse_time,
)
from raftstorage.client.collections.files.schema import UNKNOWN, attribute_types, slot_names, split_optional
from raftstorage.client.objects.records.field_defaults import (
    default_factories,
    embedded_fields,
    has_attribute,
    make_withheld_defaults,
    with_missing_fields,
)
from raftstorage.client.objects.records.index_state import INDEX_STATE_ATTRIBUTES, entries_of, state_of
from raftstorage.client.zodb import POSException
from raftstorage.proto.util.text import format_count

#: Converts a JSON value or the text of a cell. Raises ValueError with a reason that starts with "it".
Parser = Callable[[Any], Any]

#: Values are refused if containers and embedded objects are nested deeper than this, as they are in a cycle.
MAX_DEPTH = 30

_TRUTH_VALUES = {
    **dict.fromkeys(("true", "t", "yes", "y", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0"), False),
}
_SEQUENCES: dict[Any, Any] = {
    list: list, tuple: tuple, set: set, frozenset: frozenset, PersistentList: PersistentList, abc.Sequence: list,
    abc.MutableSequence: list, abc.Set: set,
}  # fmt: skip
_MAPPINGS: dict[Any, Any] = {
    dict: dict, PersistentMapping: PersistentMapping, abc.Mapping: dict, abc.MutableMapping: dict,
}  # fmt: skip


class Formatted(str):
    """A number, a date or a time in its JSON form. A spreadsheet may convert this string, unlike text."""


def stored_attributes(obj: Any) -> dict[str, Any]:
    """Return an object's attributes, including the defaults of dataclass fields that it was stored without."""
    state = state_of(obj) if isinstance(obj, Persistent) else getattr(obj, "__dict__", {})
    fields = dataclasses.fields(obj) if dataclasses.is_dataclass(obj) else ()
    cls: type = type(obj)
    embedded = embedded_fields(cls)  # reading one of these would add its default to the state
    found = {field.name: None if field.name in embedded else getattr(obj, field.name, None) for field in fields}
    found |= make_withheld_defaults(obj) | state
    found |= {name: getattr(obj, name) for name in slot_names(cls) if hasattr(obj, name)}
    return {
        name: value
        for name, value in found.items()
        if not name.startswith(("_v_", "_p_")) and name not in INDEX_STATE_ATTRIBUTES
    }


def dumped_attributes(obj: Any, names: Iterable[str] | None = None) -> dict[str, Any]:
    """Return `stored_attributes` for a dump of `names`. Raises AttributeError if a field needs a migration."""
    cls: type = type(obj)
    found = stored_attributes(obj)
    lacking = [name for name in names or found if name in default_factories(cls) and not has_attribute(obj, name)]
    return {**found, **with_missing_fields(cls, lacking, make_withheld_defaults(obj) if lacking else {})}


def to_json(value: Any, target: Collection[Any] | None, depth: int = MAX_DEPTH) -> Any:
    """Return the JSON form of a value, or raise TypeError. A member of a collection becomes its key.

    `target` is the collection whose keys to use, if the caller has named one.
    """
    if not depth:
        raise TypeError("it contains itself, or is nested too deeply")
    convert = partial(to_json, target=target, depth=depth - 1)
    if isinstance(value, Enum):
        return convert(value.value)
    if value is None or type(value) in (str, int, bool):
        return value
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else str(value)
    if isinstance(value, Decimal):
        return Formatted(value) if value.is_finite() else str(value).replace("NaN", "nan")
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, date | time):
        return Formatted(value.isoformat())
    if isinstance(value, timedelta):
        return format_duration(value)
    if isinstance(value, Integral):
        return int(value)
    if isinstance(value, bytes | bytearray):
        return base64.b64encode(value).decode()
    if isinstance(value, Persistent) and (names := _key_attributes(value, target)):
        key = [to_json(state_of(value).get(name), None, depth - 1) for name in names]
        if any(state_of(value).get(name) is None for name in names):
            raise TypeError(f"the {type(value).__name__} has no key yet. Call rebuild() on its collection")
        return key if len(key) > 1 else key[0]
    if isinstance(value, list | tuple | PersistentList):
        return list(map(convert, value))
    if isinstance(value, set | frozenset):
        return sorted(map(convert, value), key=json.dumps)
    if isinstance(value, dict | PersistentMapping):
        keys = (key if isinstance(key, str) else json.dumps(key) for key in map(convert, value))
        pairs = dict(zip(keys, map(convert, value.values()), strict=True))
        if len(pairs) < len(value):
            raise TypeError("two keys of a mapping would be written the same, as 1 and '1' are")
        return pairs
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {name: convert(each) for name, each in dumped_attributes(value).items()}
    raise TypeError(
        f"a {type(value).__name__} is neither a plain value, a dataclass, nor in a collection with a key"
    )


def _key_attributes(obj: Any, target: Collection[Any] | None) -> tuple[str, ...]:
    if target is not None and target._has_member(obj):
        return target.key_attributes
    keys = set()
    for number in entries_of(obj) if obj._p_jar is not None else ():
        try:
            keys.add(obj._p_jar.get(number.to_bytes(8)).key_attributes)
        except POSException.POSKeyError:  # The collection was deleted and packed.
            continue
    keys.discard(())
    if len(keys) > 1:
        raise TypeError(f"the {type(obj).__name__} has different keys in several collections. Pass references=")
    return next(iter(keys), ())


def parse_json(text: str) -> Any:
    """Parse JSON without rounding its numbers. Raises ValueError."""
    try:
        return json.loads(text, parse_float=Decimal, parse_constant=Decimal, object_pairs_hook=_without_duplicates)
    except json.JSONDecodeError as error:
        raise ValueError(f"it is not valid JSON: {error.msg} at character {error.pos + 1}") from None
    except (RecursionError, ArithmeticError):
        raise ValueError("it is nested too deeply, or has a number that is out of range") from None


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        raise ValueError("a JSON object in it repeats a key")
    return found


def empty_value(hint: Any) -> Any:
    """Return an empty list, set or mapping of this type, or None for any other type."""
    cls = split_optional(hint)[0]
    factory: Any = (_SEQUENCES | _MAPPINGS).get(get_origin(cls) or cls)
    return None if factory in (None, tuple) else factory()  # Tuples may have to be unique.


def reference_type(hint: Any, target: Any) -> Any:
    """Return the type of an attribute that refers to instances of `target`, as all items of an untyped list do.

    Raises TypeError for another untyped container, which would get keys instead of the objects.
    """
    container, is_optional = split_optional(hint)
    cls, leaves = get_origin(container) or container, _leaf_types(container)
    if cls in _SEQUENCES and get_args(container) in ((), (Any,), (Any, ...)):
        typed = GenericAlias(cls, (target, ...) if cls is tuple else target)
        return typed | None if is_optional else typed
    if Any in leaves and not any(
        isinstance(each, type)
        and (each in target.__mro__ or target in each.__mro__ or dataclasses.is_dataclass(each))
        for each in leaves
    ):
        raise TypeError(
            "its type does not show which of its values are references. Pass a type such as "
            f"dict[str, {target.__name__}] in types="
        )
    return hint


def _leaf_types(hint: Any) -> list[Any]:
    """Return the types of the keys and items in nested containers. An undeclared type is `Any`."""
    hint = split_optional(hint)[0]
    if (get_origin(hint) or hint) not in _SEQUENCES | _MAPPINGS:
        return [Any if hint is object else hint]
    return [leaf for each in get_args(hint) or (Any,) for leaf in _leaf_types(each)]


def make_parser(hint: Any, notation: Notation, resolve: Mapping[type, Parser], depth: int = MAX_DEPTH) -> Parser:
    """Return the parser for a type. `resolve` has, by class, the parsers that look up references by key.

    Raises TypeError if the type is not supported.
    """
    cls, is_optional = split_optional(hint)
    parse = _make_parser(cls, notation, resolve, depth)
    choices = get_args(cls) if get_origin(cls) is Literal else cls if isinstance(cls, EnumType) else ()
    accepts_empty = cls in (str, bytes, Any, object) or any(to_json(each, None) == "" for each in choices)

    def parse_or_none(value: Any) -> Any:
        if (cls is Decimal or (cls is float and is_optional)) and str(value).strip() in ("NaN", "NAN"):
            raise ValueError("it can mean a missing value. Leave it empty, or write nan for not-a-number")
        if value is not None and (value != "" or accepts_empty):
            return parse(value)
        if value == "" and parse in resolve.values():  # A member may have the empty string as its key.
            with suppress(ValueError, TypeError):
                return parse(value)
        if not is_optional:
            raise ValueError("it is empty, but the attribute's type does not allow None")
        return None

    return parse_or_none


def _make_parser(hint: Any, notation: Notation, resolve: Mapping[type, Parser], depth: int) -> Parser:
    cls, arguments = get_origin(hint) or hint, get_args(hint)
    nested = partial(make_parser, notation=JSON_NOTATION, resolve=resolve, depth=depth - 1)
    if cls in (Any, object):
        return _plain_json
    if cls is Literal:
        return partial(_parse_choice, [(each, [to_json(each, None)]) for each in arguments])
    if cls is tuple and arguments and arguments[-1] is not ...:
        return partial(_parse_tuple, list(map(nested, arguments)))
    if cls in _SEQUENCES:
        item = nested(arguments[0] if arguments else Any)
        return lambda value: _SEQUENCES[cls](map(item, _container(value, list)))
    if cls in _MAPPINGS:
        key, item = map(nested, arguments or (Any, Any))
        return lambda value: _MAPPINGS[cls](
            _without_duplicates([(key(name), item(each)) for name, each in _container(value, dict).items()])
        )
    if hint is UNKNOWN:
        raise TypeError("its type is unknown. Annotate the attribute, or pass its type in types=")
    if not isinstance(cls, type):
        raise TypeError(f"its type {hint} is not supported. Pass another type in types=")
    for target, look_up in resolve.items():
        if issubclass(target, cls) or issubclass(cls, target):
            return look_up
    if issubclass(cls, Flag):
        return lambda value: cls(_parse_number(int, notation, value))
    if issubclass(cls, Enum):
        return partial(_parse_choice, [(each, [to_json(each, None), each.name]) for each in cls])
    if cls in (int, float, Decimal):
        return partial(_parse_number, cls, notation)
    if cls in _TEXT_PARSERS:
        return partial(_parse_text, cls, notation)
    if hasattr(cls, "__dataclass_fields__"):
        return partial(_parse_embedded, cls, nested if depth > 0 else None)
    if issubclass(cls, Persistent):
        raise TypeError(f"it refers to a {cls.__name__}. Pass the collection of those objects in references=")
    raise TypeError(f"its type {cls.__name__} is not supported. Pass another type in types=")


def list_readings(cell: Any, likely: type) -> list[Any]:
    """Return the values that `cell` can mean, in any plain type and in the type `likely`."""
    found = []
    for cls in {likely, int, float, Decimal, *_TEXT_PARSERS}:
        with suppress(ValueError, TypeError, ArithmeticError):
            found.append(_make_parser(cls, Notation(), {}, MAX_DEPTH)(cell))
    return found


def _plain_json(value: Any) -> Any:
    """Return a JSON value as `json.loads` does by default."""
    if isinstance(value, list):
        return list(map(_plain_json, value))
    if isinstance(value, dict):
        return {name: _plain_json(each) for name, each in value.items()}
    return float(value) if isinstance(value, Decimal) else value


def _container(value: Any, cls: type) -> Any:
    example = '["a", "b"]' if cls is list else '{"a": 1}'
    if isinstance(value, str) and value.startswith(example[0]):
        value = parse_json(value)
    if not isinstance(value, cls):
        raise ValueError(f"it is not JSON of the form {example}")
    return value


def _parse_tuple(parsers: list[Parser], value: Any) -> tuple[Any, ...]:
    items = _container(value, list)
    if len(items) != len(parsers):
        raise ValueError(f"it has {format_count(len(items), 'item')} instead of {len(parsers)}")
    return tuple(parse(item) for parse, item in zip(parsers, items, strict=True))


def _parse_embedded(cls: type, nested: Callable[[Any], Parser] | None, value: Any) -> Any:
    if nested is None:
        raise ValueError("it is nested too deeply")
    if issubclass(cls, Persistent) and not isinstance(value, dict) and not str(value).startswith("{"):
        raise ValueError(f"it is the key of a {cls.__name__}. Pass the collection of those objects in references=")
    types, values = attribute_types(cls), _container(value, dict)
    if unknown := values.keys() - types.keys():
        raise ValueError(f"{cls.__name__} has no attribute {min(unknown)!r}")
    return create_instance(cls, {name: nested(types[name])(each) for name, each in values.items()})


def _parse_choice(choices: list[tuple[Any, list[Any]]], value: Any) -> Any:
    """Return the choice with this value, or else the only choice whose value or name matches in any case."""
    text = str(value).strip().casefold()
    found = [choice for choice, spellings in choices if str(spellings[0]) == str(value)] or [
        choice for choice, spellings in choices if any(_is_spelling(text, each) for each in spellings)
    ]
    if len(found) != 1:
        raise ValueError(f"it is not one of {', '.join(repr(spellings[0]) for _, spellings in choices)}")
    return found[0]


def _is_spelling(text: str, value: Any) -> bool:
    """Return whether case-folded text stands for a JSON value. A spreadsheet may have rewritten 0.20 as 0,2."""
    if isinstance(value, float | Formatted):
        with suppress(ArithmeticError):
            return Decimal(text.replace(",", ".")) == Decimal(str(value))
    return text in (str(value).casefold(), json.dumps(value, ensure_ascii=False).casefold())


def _parse_number(cls: type, notation: Notation, value: Any) -> Any:
    if type(value) is int:
        return cls(value)
    if isinstance(value, Decimal) and cls is not int:
        return cls(value)
    if not isinstance(value, str | Decimal):
        raise ValueError("it is not a number")
    if notation is JSON_NOTATION and "," in str(value):
        raise ValueError("a number in JSON cannot contain a comma")
    if notation is JSON_NOTATION and cls is int and isinstance(value, str) and is_ambiguous_number(value.strip()):
        raise ValueError("its point may separate thousands. Write the integer without a point")
    return cls(parse_number(str(value).strip(), notation, is_integer=cls is int))


def _parse_text(cls: type, notation: Notation, value: Any) -> Any:
    if cls is bool and isinstance(value, int):
        value = str(value)
    if not isinstance(value, str):
        raise ValueError("it is not a string")
    if cls is str:
        return value
    if cls is not bytes and len(value) > MAX_VALUE_CHARACTERS:
        raise ValueError(f"it is too long for a {cls.__name__}")
    return _TEXT_PARSERS[cls](value.strip(), notation)


def _parse_bool(text: str, notation: Notation) -> bool:
    if text.lower() not in _TRUTH_VALUES:
        raise ValueError("it is not true, false, yes, no, 1 or 0")
    return _TRUTH_VALUES[text.lower()]


def _parse_date(text: str, notation: Notation) -> date:
    found = parse_datetime(text, notation)
    if found.time() != time():
        raise ValueError("it has a time of day, but the attribute is a date")
    return found.date()


_TEXT_PARSERS: dict[type, Callable[[str, Notation], Any]] = {
    str: lambda text, _: text,
    bool: _parse_bool,
    date: _parse_date,
    datetime: parse_datetime,
    time: lambda text, _: parse_time(text),
    timedelta: lambda text, _: parse_duration(text),
    UUID: lambda text, _: UUID(text),
    bytes: lambda text, _: base64.b64decode(text, validate=True),
}
