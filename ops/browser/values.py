"""Decoding, formatting and comparison of the values in a record.

Standard types such as dates, decimals and sets are constructed here from validated data. Classes that a record
names are never imported.

Records are untrusted. Values may be nested to any depth, and a few bytes of pickle can expand exponentially
through shared references. Every traversal in this module is therefore bounded.
"""

from __future__ import annotations

import hashlib
import operator
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Any, NamedTuple, overload
from uuid import UUID
from zoneinfo import ZoneInfo

from raftstorage.ops.inspection.pickle_reader import FROZENSET, SET, Global, Instance, Pairs, Reference

#: The maximum number of values that one comparison or search visits.
MAX_STEPS = 100_000
#: The default width in characters, and the maximum nesting depth, of a value that is formatted on one line.
DEFAULT_WIDTH = 60
_MAX_DEPTH = 4
#: A truncated key shows this many of its last characters.
_KEY_END_CHARS = 15
#: Larger integers are described by their bit length, because Python refuses to convert them to strings.
_MAX_INT_BITS = 8000
#: A key's fingerprint covers this many of its nested values.
_MAX_FINGERPRINTED_VALUES = 1000
#: The spaces and joiners that ordinary French, Japanese or Persian text has, and that Python would escape.
_TYPOGRAPHIC = "\xa0\u2009\u202f\u3000\u200c\u200d"
_UNESCAPED = {repr(each)[1:-1]: each for each in _TYPOGRAPHIC}
_WITHOUT_SPACES = dict.fromkeys(map(ord, f" {_TYPOGRAPHIC}"))
_ESCAPE = re.compile(r"\\(?:x..|u....|.)")


class Nothing:
    """The type of `NOTHING`, which marks an absent value."""


NOTHING = Nothing()


def _decode_timezone(found: Any) -> tzinfo:
    match found:
        case Instance(maker=Global("datetime.timezone"), arguments=tuple((Instance() as offset, *name))):
            if _class_path(offset) == "datetime.timedelta":  # any other value could contain the time zone again
                return timezone(to_python(offset), *name)
        case Instance(maker=Global("pytz._UTC")):
            return UTC
        case Instance(maker=Global("pytz.FixedOffset"), arguments=(int(minutes),)):
            return timezone(timedelta(minutes=minutes))
        case Instance(maker=Global("pytz._p"), arguments=(str(zone), int(seconds), _, _)):
            return timezone(timedelta(seconds=seconds), zone)
        case Instance(maker=Global("pytz._p"), arguments=(str(zone),)):
            return ZoneInfo(zone)
        case Instance(
            maker=Instance(arguments=(Global("zoneinfo.ZoneInfo"), "_unpickle")), arguments=(str(zone), _)
        ):
            return ZoneInfo(zone)
    raise ValueError("unsupported time zone type")


def _decode_zope_datetime(instance: Instance) -> datetime:
    """Convert a Zope `DateTime` to UTC. Its state starts with microseconds since 1970, or seconds if a float."""
    match instance.state:
        case (int(microseconds), _, _):
            return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=microseconds)
        case (float(seconds), _, _):
            return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)
    raise ValueError("unsupported DateTime state")


def parse_decimal(text: Any) -> Decimal:
    """Parse a decimal number. Raises ValueError or ArithmeticError if the input is invalid."""
    if not isinstance(text, str) or len(text) > 1000:
        raise ValueError("not a decimal number")
    found = Decimal(text)
    if found.is_snan():  # a signalling NaN raises even when it is compared
        raise ValueError("not a decimal number")
    return found


def _datetime_decoder(kind: Any, size: int) -> Callable[..., Any]:
    def make(data: bytes | str, zone: Any = None) -> Any:
        raw = data.encode("latin-1") if isinstance(data, str) else data  # Python 2 pickled these bytes as str
        if len(raw) != size:
            raise ValueError("invalid pickled date or time")
        return kind(raw) if zone is None else kind(raw, _decode_timezone(zone))

    return make


#: Maps a class name to a function that builds the value from its pickled constructor arguments.
_DECODERS: dict[str, Any] = {
    "datetime.datetime": _datetime_decoder(datetime, 10),
    "datetime.date": _datetime_decoder(date, 4),
    "datetime.time": _datetime_decoder(time, 6),
    "datetime.timedelta": lambda *numbers: timedelta(*numbers),
    "decimal.Decimal": parse_decimal,
    **dict.fromkeys(("builtins.complex", "__builtin__.complex"), complex),
}


def _class_path(instance: Instance) -> str:
    return instance.maker.path if isinstance(instance.maker, Global) else ""


def to_python(value: Any) -> Any:
    """Convert a pickled date, number or set to the value it represents. Other values are returned unchanged."""
    if not isinstance(value, Instance):
        return value
    path = _class_path(value)
    try:
        if path == "uuid.UUID":
            return UUID(int=operator.index(get_attribute(value.state, "int")))
        if path == "DateTime.DateTime.DateTime":
            return _decode_zope_datetime(value)
        if path in _DECODERS:
            return _DECODERS[path](*value.arguments)
    except (ValueError, TypeError, KeyError, ArithmeticError, OSError):
        return value
    # Pickle protocols below 4 store a set as a call with a list argument.
    if path in ("builtins.set", "builtins.frozenset", "__builtin__.set", "__builtin__.frozenset"):
        kind = SET if path.endswith(".set") else FROZENSET
        if value.maker == kind and value.items is not None:
            return value
        match value.arguments:
            case ([*items],):
                return Instance(kind, items=items)
            case ():
                return Instance(kind, items=[])
    if path == "copy_reg._reconstructor" or path == "copyreg._reconstructor":
        match value.arguments:
            case (Global() as cls, Global(), _):
                return to_python(Instance(cls, (), value.state, value.items))
    return value


def is_enum_member(value: Any) -> bool:
    """Return True if the value is pickled like an Enum member: by value, or, in some Python versions, by name."""
    match value:
        case Instance(maker=Global(), arguments=(str() | int(),), state=None, items=None):
            return True
        case Instance(arguments=(Global(), str()), state=None, items=None):
            return _class_path(value) == "builtins.getattr"
    return False


def is_set(value: Any) -> bool:
    return isinstance(value, Instance) and value.maker in (SET, FROZENSET) and value.items is not None


# ---- elements ----------------------------------------------------------------------------------------------


def get_attributes(state: Any) -> Pairs | None:
    """Return the attributes in an object's state, including `__slots__`, or None if it has another form."""
    match state:
        case Pairs():
            return state
        case (None | Pairs(), Pairs()):
            return Pairs([*(state[0] or ()), *state[1]])
    return None


def get_attribute(state: Any, name: str) -> Any:
    """Return the attribute `name` from an object's state, or None if it is absent.

    The search is linear, because hashing a key that is a deeply nested tuple could crash the process.
    """
    return next(
        (value for key, value in get_attributes(state) or () if isinstance(key, str) and key == name), None
    )


class Element(NamedTuple):
    """An attribute or item of a value.

    `accessor` is "." for an attribute and "[" for a key or index. It is empty if Python has no syntax to reach the
    element, as for the members of a set.
    """

    accessor: str
    key: Any
    value: Any

    @property
    def is_member(self) -> bool:
        """Whether this is a member of a set."""
        return not self.accessor and self.key is None

    @property
    def step(self) -> str:
        """The Python syntax that accesses this element, such as `.name` or `[3]`."""
        is_name = self.accessor == "." and isinstance(self.key, str) and self.key.isidentifier()
        return f".{self.key}" if is_name else f"[{format_key(self.key)}]" if self.accessor else ""


class LazyElements(Sequence[Element]):
    """The elements of a list or dictionary. The container may be large, so each `Element` is created on demand."""

    def __init__(self, accessor: str, values: Sequence[Any]) -> None:
        self._accessor, self._values = accessor, values

    def __len__(self) -> int:
        return len(self._values)

    @overload
    def __getitem__(self, index: int) -> Element: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Element]: ...

    def __getitem__(self, index: int | slice) -> Element | Sequence[Element]:
        if isinstance(index, slice):
            return [self[number] for number in range(*index.indices(len(self)))]
        value = self._values[index]
        if isinstance(self._values, Pairs):
            return Element(self._accessor, *value)
        return Element(self._accessor, index, value)


def get_elements(value: Any, *, is_state: bool = False, depth: int = 0) -> Sequence[Element] | None:
    """Return the elements of a value, or None if the value is a scalar.

    If `is_state` is true, the value is an object's state, and its entries are returned as attributes. `depth`
    counts the enclosing states, because a state can be an instance with a state of its own.
    """
    value = to_python(value)
    if is_state and (named := get_attributes(value)) is not None:
        return LazyElements(".", named)
    match value:
        case list() | tuple():
            return LazyElements("[", value)
        case Instance() if is_set(value):
            return [Element("", None, each) for each in value.items or ()]
        case Instance():
            return _instance_elements(value, depth)
    return None


def _instance_elements(value: Instance, depth: int = 0) -> list[Element]:
    found: list[Element] = []
    if isinstance(value.arguments, tuple):
        found += [Element("", f"argument {number}", each) for number, each in enumerate(value.arguments, 1)]
    if value.state is not None:
        of_state = get_elements(value.state, is_state=True, depth=depth + 1) if depth < _MAX_DEPTH else None
        found += [Element("", "state", value.state)] if of_state is None else of_state
    return [*found, *(get_elements(value.items) or () if value.items is not None else ())]


#: The elements that lead from an object or a value to a value inside it.
Path = tuple[Element, ...]


def format_path(path: Path) -> str:
    """Return a path in Python syntax, such as `.tags[1]`."""
    return "".join(each.step for each in path)


def is_reference_to(value: Any, oid: bytes) -> bool:
    return isinstance(value, Reference) and not value.database and value.oid == oid.hex()


def list_paths(elements: Sequence[Element], predicate: Callable[[Any], bool]) -> Iterator[Path]:
    """Yield the paths to the nested values that satisfy `predicate`, shortest first.

    Raises ComparisonTooLarge after MAX_STEPS values.
    """
    queue: deque[tuple[Iterator[Element], Path]] = deque([(iter(elements), ())])
    seen: set[int] = set()  # a value may contain itself
    left = MAX_STEPS
    while queue:
        below, above = queue.popleft()
        for part in below:
            left -= 1
            if predicate(part.value):
                yield (*above, part)
            if left < 0:
                raise ComparisonTooLarge
            if id(part.value) not in seen and (inner := get_elements(part.value)):
                seen.add(id(part.value))
                queue.append((iter(inner), (*above, part)))


def find_path(elements: Sequence[Element], predicate: Callable[[Any], bool]) -> Path | None:
    """Return the first of `list_paths`, or None if it finds none."""
    with suppress(ComparisonTooLarge):
        return next(list_paths(elements, predicate), None)
    return None


# ---- one-line formatting -----------------------------------------------------------------------------------


def class_name(path: str) -> str:
    """Return a class name without its module."""
    return path.rpartition(".")[2] or path


def format_value(value: Any, width: int = DEFAULT_WIDTH) -> str:
    """Format a value in Python syntax, truncated to `width` characters. "…" marks whatever is left out."""
    found: list[str] = []
    left = width
    for piece in _Formatter(width).format(value, 0):
        found.append(piece)
        left -= len(piece)
        if left < 0:
            break
    whole = "".join(found)
    return whole if len(whole) <= width else f"{whole[: width - 1]}…"


def format_key(key: Any) -> str:
    """Format a key on one line. A truncated key ends with its fingerprint, so that no two keys look alike."""
    text = format_value(key)
    if "…" not in text:
        return text
    end = repr(key[-_KEY_END_CHARS:])[1:] if isinstance(key, str) and len(key) > DEFAULT_WIDTH else ""
    return f"{format_value(key, DEFAULT_WIDTH - _KEY_END_CHARS)}{end} #{fingerprint(key)[:3].hex()}"


def escape_text(text: str, *, is_exact: bool = False) -> str:
    """Escape backslashes and the characters that a page cannot show, as Python does. Line breaks stay.

    So do the spaces and joiners of ordinary text, unless `is_exact` is set.
    """
    if "\\" not in text and text.replace("\n", "").isprintable():
        return text
    kept = "\n'" if is_exact else f"\n'{_TYPOGRAPHIC}"
    return "".join(each if each in kept else repr(each)[1:-1] for each in text)


def format_for_reading(value: Any, width: int = DEFAULT_WIDTH) -> str:
    """Like `format_value`, but a string keeps the spaces and joiners of ordinary text."""
    text = format_value(value, width)
    if not isinstance(value, str):
        return text
    return _ESCAPE.sub(lambda found: _UNESCAPED.get(found[0], found[0]), text)


def look_alike(one: str, other: str) -> bool:
    """Return whether two texts differ at most in their kinds of spaces and joiners."""
    return one.translate(_WITHOUT_SPACES) == other.translate(_WITHOUT_SPACES)


def format_time(value: datetime | time) -> str:
    """Format a time with its offset, and with the name of its time zone if that has one."""
    zone = str(value.tzinfo or "UTC")
    name = "" if zone.startswith("UTC") else f" {zone}"
    return f"{value}{name}{' (fold)' if value.fold else ''}"


class _Formatter:
    """Yields the pieces of a value's text. A string is cut only beyond `width`, where its caller marks the cut."""

    def __init__(self, width: int) -> None:
        self._width = width

    def format(self, value: Any, depth: int) -> Iterator[str]:
        value = to_python(value)
        if depth > _MAX_DEPTH:
            yield "…"
            return
        match value:
            case Pairs():
                yield from self._enclose("{", (self._format_pair(*pair, depth + 1) for pair in value), "}")
            case tuple():
                yield from self._format_items("(", value, ",)" if len(value) == 1 else ")", depth)
            case list():
                yield from self._format_items("[", value, "]", depth)
            case Instance() if is_set(value):
                yield from self._format_set(value, depth)
            case Instance(arguments=(Global() as cls, str(name))) if is_enum_member(value):
                yield f"{class_name(cls.path)}.{name[: self._width]}"
            case Instance():
                yield class_name(_class_path(value)) or "?"
                yield from self._enclose("(", self._format_arguments(value, depth + 1), ")")
            case _:
                yield self._format_scalar(value)

    def _format_scalar(self, value: Any) -> str:
        match value:
            case int() if value.bit_length() > _MAX_INT_BITS:
                return f"an integer of {value.bit_length():,} bits…"
            case str() | bytes():
                return repr(value[: self._width])
            case bytearray():
                return f"bytearray({bytes(value[: self._width])!r})"
            case datetime() | time():
                return format_time(value)
            case date():
                return str(value)
            case timedelta() | Decimal() | UUID():
                return f"{type(value).__name__}({str(value)!r})"
            case Reference():
                database = f" in database {value.database}" if value.database else ""
                return f"{class_name(value.class_name) or 'object'} 0x{value.oid.lstrip('0') or '0'}{database}"
            case Global():
                return value.path
            case None | int() | float() | complex():
                return repr(value)
        return "<unreadable>"

    def _format_set(self, value: Instance, depth: int) -> Iterator[str]:
        name = class_name(_class_path(value))
        if not value.items:
            yield f"{name}()"
        elif value.maker == SET:
            yield from self._format_items("{", value.items, "}", depth)
        else:
            yield from self._format_items(f"{name}({{", value.items, "})", depth)

    def _format_arguments(self, value: Instance, depth: int) -> Iterator[Iterator[str]]:
        if isinstance(value.arguments, tuple):
            yield from (self.format(each, depth) for each in value.arguments)
        if value.items is not None:
            yield self.format(value.items, depth)
        if (attributes := get_attributes(value.state)) is not None:
            yield from (self._format_attribute(*pair, depth) for pair in attributes)
        elif value.state is not None:
            yield self.format(value.state, depth)

    def _format_attribute(self, name: Any, value: Any, depth: int) -> Iterator[str]:
        yield from [name] if isinstance(name, str) and name.isidentifier() else self.format(name, depth)
        yield "="
        yield from self.format(value, depth)

    def _format_pair(self, key: Any, value: Any, depth: int) -> Iterator[str]:
        yield from self.format(key, depth)
        yield ": "
        yield from self.format(value, depth)

    def _format_items(self, begin: str, items: Sequence[Any], end: str, depth: int) -> Iterator[str]:
        return self._enclose(begin, (self.format(each, depth + 1) for each in items), end)

    @staticmethod
    def _enclose(begin: str, items: Iterator[Iterator[str]], end: str) -> Iterator[str]:
        yield begin
        for number, item in enumerate(items):
            if number:
                yield ", "
            yield from item
        yield end


# ---- comparison --------------------------------------------------------------------------------------------


class ComparisonTooLarge(Exception):
    """The values are too large or too deeply nested to compare."""


class Comparator:
    """Compares record values for equality.

    All comparisons of one instance share a budget of MAX_STEPS steps, after which they raise ComparisonTooLarge.
    """

    def __init__(self) -> None:
        self._steps_left = MAX_STEPS

    def is_equal(self, one: Any, other: Any, depth: int = 0) -> bool:
        self._steps_left -= 1
        if self._steps_left < 0 or depth > 100:
            raise ComparisonTooLarge
        if one is other:
            return True
        one, other = to_python(one), to_python(other)
        if type(one) is not type(other):
            return False
        match one:
            case Instance():
                if is_set(one) and is_set(other) and one.maker == other.maker:
                    return self._has_same_members(one, other)
                mine, its = ((each.maker, each.arguments, each.state, each.items) for each in (one, other))
                return self.is_equal(mine, its, depth + 1)
            case list() | tuple():
                return len(one) == len(other) and all(
                    self.is_equal(mine, its, depth + 1) for mine, its in zip(one, other, strict=True)
                )
            case float() | complex() | Decimal() | datetime() | time():
                return repr(one) == repr(other)  # equal values can differ in their sign, digits or time zone
        return bool(one == other)

    def _has_same_members(self, one: Instance, other: Instance) -> bool:
        """Compare two sets, ignoring the order of their members."""
        mine, its = ({hashable_key(each) for each in value.items or ()} for value in (one, other))
        self._steps_left -= len(mine)
        return mine == its


def hashable_key(key: Any) -> tuple[str, Any]:
    """Return a hashable stand-in for a key, for matching the keys of two states.

    Only scalar keys are hashed directly, because hashing a deeply nested tuple can crash the process.
    """
    key = to_python(key)
    if isinstance(key, str | bytes | int | None | Reference):
        return type(key).__name__, key
    return "digest", fingerprint(key)


def fingerprint(key: Any) -> bytes:
    """Return a digest of a key, which does not depend on how the key was pickled."""
    digest = hashlib.sha256()
    pending = [key]
    for _ in range(_MAX_FINGERPRINTED_VALUES):
        if not pending:
            break
        value = to_python(pending.pop())
        if isinstance(value, Instance):
            value = [value.maker, value.arguments, value.state, value.items]
        if isinstance(value, list | tuple):
            pending += value[:_MAX_FINGERPRINTED_VALUES]
            text = str(len(value))
        else:
            text = hex(value) if isinstance(value, int) else repr(value)
        digest.update(f"{type(value).__name__} {len(text)} {text}".encode(errors="backslashreplace"))
    return digest.digest()
