"""Safely reads untrusted pickles, and extracts the class and references of a ZODB record.

Pickles are interpreted opcode by opcode. Nothing is imported, called, hashed or compared, and time and memory are
proportional to the size of the pickle. Python's unpickler is unsafe even when classes are forbidden: a malicious
pickle can crash the process with nested tuples as keys, or allocate gigabytes through a memo index.
"""

from __future__ import annotations

import io
import pickle
import pickletools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from raftstorage.proto.records import unwrap

#: Limits on the number and nesting of the values in a transaction extension. Through memo references, a few bytes
#: of pickle can double the size of a value repeatedly.
MAX_VALUES = 100_000
MAX_DEPTH = 50
_MAX_INT_BITS = 4096
#: The limit on the characters that a pickle's values or references expand to, per byte of the pickle.
MAX_EXPANSION = 100


@dataclass(frozen=True, slots=True)
class Global:
    """A class or function that a pickle refers to, represented by its dotted name."""

    path: str


class Pairs(list[tuple[Any, Any]]):
    """The items of a dict, in the pickle's order."""


@dataclass(slots=True, eq=False)
class Instance:
    """Describes an object that a real unpickler would create by calling `maker`, which is usually a Global.

    Nothing is actually called. `state` is the state that the object would be given, such as its attributes.
    `items` is what would be added to it, if it is a list, set or dict.
    """

    maker: Any
    arguments: Any = ()
    state: Any = None
    items: list[Any] | Pairs | None = None


#: The placeholder for any value that the reader cannot represent.
OPAQUE = object()
_MARK = object()
#: No real module and class name is longer. Without a limit, a small pickle could repeat a huge name many times.
_MAX_NAME_LENGTH = 1000


class PickleReader:
    """Reads consecutive pickles that share one memo, as in a ZODB record.

    `refer` is called with each persistent reference, which is untrusted and may have any type; its result stands
    in for the referenced object. All other values are scalars, tuples, lists, Pairs, Global, Instance or OPAQUE.
    They may be cyclic.
    """

    def __init__(self, data: bytes, refer: Callable[[Any], object]) -> None:
        self._data, self._at = data, 0
        self._file = io.BytesIO(data)
        self._refer = refer
        # Cached by `id(text)`, because a pickle can refer to the same string many times.
        self._encoded: dict[int, tuple[str, bytes]] = {}
        self._memo: dict[int, Any] = {}
        self._stack: list[Any] = []

    def load(self) -> Any:
        """Return the value of the next pickle. Raises ValueError if it is invalid or truncated."""
        self._stack = []
        try:
            while self._step():
                pass
            value = self._stack.pop()
        except (IndexError, KeyError):
            raise ValueError("the pickle is truncated, or uses a missing stack or memo entry") from None
        if value is _MARK:
            raise ValueError("the pickle ends with a MARK on the stack")
        return value

    def _step(self) -> bool:
        """Execute a run of common opcodes on a fast path, then one other opcode. Returns False after STOP."""
        data, at, stack, memo = self._data, self._at, self._stack, self._memo
        while True:
            code = data[at]
            if (width := _PUTS.get(code)) is not None:
                memo[int.from_bytes(data[at + 1 : at + 1 + width], "little")] = stack[-1]
            elif (width := _GETS.get(code)) is not None:
                stack.append(memo[int.from_bytes(data[at + 1 : at + 1 + width], "little")])
            elif (width := _NUMBERS.get(code)) is not None:
                stack.append(int.from_bytes(data[at + 1 : at + 1 + width], "little", signed=width == 4))
            elif (width := _TEXTS.get(code)) is not None:
                begin = at + 1 + width
                width += int.from_bytes(data[at + 1 : begin], "little")
                if at + 1 + width > len(data):
                    raise IndexError
                stack.append(str(data[begin : at + 1 + width], "utf-8", "surrogatepass"))
            else:
                break
            at += 1 + width
        self._file.seek(at)
        opcode, argument, _ = next(pickletools.genops(self._file))
        self._at = self._file.tell()
        act = _HANDLERS.get(opcode.name)
        if act is not None:
            act(self, argument)
        elif opcode.name in _PLAIN:
            stack.append(argument)
        elif opcode.name not in ("PROTO", "FRAME", "STOP"):
            raise ValueError(f"unsupported opcode {opcode.name}")
        return opcode.name != "STOP"

    def _pop_to_mark(self) -> list[Any]:
        stack = self._stack
        at = len(stack) - 1
        while stack[at] is not _MARK:
            at -= 1
            if at < 0:
                raise IndexError
        items = stack[at + 1 :]
        del stack[at:]
        return items

    def _pop(self, count: int) -> list[Any]:
        if count > len(self._stack):
            raise IndexError
        items = self._stack[-count:]
        del self._stack[-count:]
        return items

    def _append_items(self, items: list[Any]) -> None:
        to = self._stack[-1]
        if isinstance(to, Instance):
            to.items = to.items or []
            to = to.items
        if isinstance(to, list) and not isinstance(to, Pairs):
            to.extend(items)

    def _set_items(self, items: list[Any]) -> None:
        to = self._stack[-1]
        if isinstance(to, Instance):
            to.items = to.items or Pairs()
            to = to.items
        if isinstance(to, Pairs):
            to.extend(zip(items[::2], items[1::2], strict=True))

    def _build(self, _: None) -> None:
        (state,) = self._pop(1)
        if isinstance(self._stack[-1], Instance):
            self._stack[-1].state = state

    def _dict(self, _: None) -> None:
        items = self._pop_to_mark()
        self._push(Pairs())
        self._set_items(items)

    def _frozenset(self, _: None) -> None:
        self._push(Instance(FROZENSET, items=self._pop_to_mark()))

    def _obj(self, _: None) -> None:
        maker, *arguments = self._pop_to_mark()
        self._push(Instance(maker, tuple(arguments)))

    def _inst(self, path: str) -> None:
        self._push(Instance(_make_global(*path.split(" ", 1)), tuple(self._pop_to_mark())))

    def _new(self, count: int) -> None:
        """Handle NEWOBJ and NEWOBJ_EX, which call a class's `__new__` (NEWOBJ_EX with keyword arguments)."""
        cls, arguments, *named = self._pop(count)
        self._push(Instance(cls, (*arguments, *named) if named and isinstance(arguments, tuple) else arguments))

    def _reduce(self, _: None) -> None:
        function, arguments = self._pop(2)
        self._stack.append(self._reduce_value(function, arguments))

    def _reduce_value(self, function: Any, arguments: Any) -> Any:
        """Return the value for a REDUCE opcode.

        Protocols below 3 pickle bytes as a function call. Such a call is decoded to the bytes.
        """
        if function == _ENCODE and isinstance(arguments, tuple) and arguments:
            text = arguments[0]
            if isinstance(text, str) and arguments[1:] in _LATIN:
                return self._encoded.setdefault(id(text), (text, text.encode("latin-1")))[1]
        if function in _BYTES and arguments == ():
            return b""
        if function == _BINARY and isinstance(arguments, tuple) and len(arguments) == 1:
            return arguments[0] if isinstance(arguments[0], bytes) else OPAQUE
        return Instance(function, arguments)

    def _stack_global(self, _: None) -> None:
        self._stack.append(_make_global(*self._pop(2)))

    def _persistent(self, reference: Any) -> None:
        self._stack.append(self._refer(reference))

    def _put(self, number: int) -> None:
        self._memo[number] = self._stack[-1]

    def _push(self, value: Any) -> None:
        self._stack.append(value)


def _make_global(module: Any, name: Any) -> Global:
    if not isinstance(module, str) or not isinstance(name, str):
        raise ValueError("a class name is not a string")
    if len(module) + len(name) > _MAX_NAME_LENGTH:
        raise ValueError("a class name is too long")
    return Global(f"{module}.{name}")


SET, FROZENSET = Global("builtins.set"), Global("builtins.frozenset")
_ENCODE, _BINARY = Global("_codecs.encode"), Global("zodbpickle.binary")
_BYTES = (Global("__builtin__.bytes"), Global("builtins.bytes"))
_LATIN = (("latin1",), ("latin-1",))

_Handler = Callable[[PickleReader, Any], object]
_GET: _Handler = lambda self, number: self._push(self._memo[int(number)])  # noqa: E731
_PUT: _Handler = lambda self, number: self._put(int(number))  # noqa: E731
_EXTENSION: _Handler = lambda self, _: self._push(OPAQUE)  # noqa: E731
_HANDLERS: dict[str, _Handler] = {
    "MARK": lambda self, _: self._push(_MARK),
    "NONE": lambda self, _: self._push(None),
    "NEWTRUE": lambda self, _: self._push(True),
    "NEWFALSE": lambda self, _: self._push(False),
    "EMPTY_TUPLE": lambda self, _: self._push(()),
    "EMPTY_LIST": lambda self, _: self._push([]),
    "EMPTY_DICT": lambda self, _: self._push(Pairs()),
    "EMPTY_SET": lambda self, _: self._push(Instance(SET, items=[])),
    "TUPLE": lambda self, _: self._push(tuple(self._pop_to_mark())),
    "TUPLE1": lambda self, _: self._push(tuple(self._pop(1))),
    "TUPLE2": lambda self, _: self._push(tuple(self._pop(2))),
    "TUPLE3": lambda self, _: self._push(tuple(self._pop(3))),
    "LIST": lambda self, _: self._push(self._pop_to_mark()),
    "DICT": PickleReader._dict,
    "FROZENSET": PickleReader._frozenset,
    "OBJ": PickleReader._obj,
    "INST": PickleReader._inst,
    "APPEND": lambda self, _: self._append_items(self._pop(1)),
    "APPENDS": lambda self, _: self._append_items(self._pop_to_mark()),
    "SETITEM": lambda self, _: self._set_items(self._pop(2)),
    "SETITEMS": lambda self, _: self._set_items(self._pop_to_mark()),
    "ADDITEMS": lambda self, _: self._append_items(self._pop_to_mark()),
    "POP": lambda self, _: self._pop(1),
    "POP_MARK": lambda self, _: self._pop_to_mark(),
    "DUP": lambda self, _: self._push(self._stack[-1]),
    "BUILD": PickleReader._build,
    "REDUCE": PickleReader._reduce,
    "NEWOBJ": lambda self, _: self._new(2),
    "NEWOBJ_EX": lambda self, _: self._new(3),
    "GLOBAL": lambda self, path: self._push(_make_global(*path.split(" ", 1))),
    "STACK_GLOBAL": PickleReader._stack_global,
    "PERSID": PickleReader._persistent,
    "BINPERSID": lambda self, _: self._persistent(*self._pop(1)),
    "MEMOIZE": lambda self, _: self._put(len(self._memo)),
    **dict.fromkeys(("GET", "BINGET", "LONG_BINGET"), _GET),
    **dict.fromkeys(("PUT", "BINPUT", "LONG_BINPUT"), _PUT),
    **dict.fromkeys(("EXT1", "EXT2", "EXT4"), _EXTENSION),
}
#: For the most common opcodes, the width in bytes of the argument or, for strings, of the length prefix.
_PUTS, _GETS, _NUMBERS, _TEXTS = (
    {code[0]: width for code, width in pairs.items()}
    for pairs in (
        {pickle.BINPUT: 1, pickle.LONG_BINPUT: 4},
        {pickle.BINGET: 1, pickle.LONG_BINGET: 4},
        {pickle.BININT1: 1, pickle.BININT2: 2, pickle.BININT: 4},
        {pickle.SHORT_BINUNICODE: 1, pickle.BINUNICODE: 4},
    )
)
#: Opcodes that push their argument.
_PLAIN = {
    opcode.name
    for opcode in pickletools.opcodes
    if opcode.arg is not None and not opcode.stack_before and len(opcode.stack_after) == 1
} - set(_HANDLERS)


def load_plain(pickled: bytes) -> Any:
    """Load a pickle of plain values, such as a transaction extension. Raises ValueError for any other pickle."""
    try:
        return _PlainConverter(MAX_EXPANSION * len(pickled)).convert(
            PickleReader(pickled, _reject_reference).load()
        )
    except ValueError as error:
        raise ValueError(f"not a pickle of plain values: {error}") from None


def _reject_reference(reference: object) -> None:
    raise ValueError("it refers to an object")


class _PlainConverter:
    def __init__(self, max_chars: int) -> None:
        self._remaining, self._remaining_chars = MAX_VALUES, max_chars

    def convert(self, value: Any, depth: int = 0) -> Any:
        self._remaining -= 1
        digits = value.bit_length() // 3 if isinstance(value, int) else 0
        self._remaining_chars -= 1 + (len(value) if isinstance(value, str | bytes) else digits)
        if depth > MAX_DEPTH or min(self._remaining, self._remaining_chars) < 0:
            raise ValueError("too many values, or too deeply nested")
        match value:
            case Global():
                raise ValueError(f"it refers to the class or function {value.path}")
            case Pairs():
                return {self._key(key, depth + 1): self.convert(each, depth + 1) for key, each in value}
            case list():
                return [self.convert(each, depth + 1) for each in value]
            case tuple():
                return tuple(self.convert(each, depth + 1) for each in value)
            case int() if value.bit_length() > _MAX_INT_BITS:
                raise ValueError("an integer has too many digits")
            case None | bool() | int() | float() | str() | bytes():
                return value
        raise ValueError("it contains a class instance")

    def _key(self, key: Any, depth: int) -> Any:
        found = self.convert(key, max(depth, MAX_DEPTH - 4))
        try:
            hash(found)
        except TypeError:
            raise ValueError("a dict key is not hashable") from None
        return found


@dataclass(frozen=True, slots=True)
class Reference:
    """A persistent reference.

    `class_name` is empty if the record omits the class. `database` is empty for a reference within one database.
    """

    oid: str
    class_name: str = ""
    database: str = ""
    weak: bool = False


@dataclass(slots=True)
class RecordSummary:
    """The content of a record.

    `state` is the object state as `PickleReader` returns it, with a Reference for each persistent reference. If
    `problem` is set, it explains why the other fields are incomplete.
    """

    class_name: str = "?"
    state: Any = None
    references: list[Reference] = field(default_factory=list)
    problem: str = ""


def summarize(data: bytes) -> RecordSummary:
    """Parse a record. Invalid data is reported in the result's `problem` field instead of raising."""
    found = RecordSummary()
    try:
        data = unwrap(data)
        remaining_chars = MAX_EXPANSION * len(data)

        def refer(value: Any) -> Reference:
            nonlocal remaining_chars
            reference = _parse_reference(value)
            remaining_chars -= len(reference.class_name) + len(reference.database)
            if remaining_chars < 0 or len(reference.database) > _MAX_NAME_LENGTH:
                raise ValueError("its references have too many long names")
            found.references.append(reference)
            return reference

        reader = PickleReader(data, refer)
        found.class_name = _class_name(reader.load())
        found.state = reader.load()
    except ValueError as error:
        found.problem = f"not a ZODB record, or truncated: {type(error).__name__}: {error}"
    return found


def _parse_reference(found: Any) -> Reference:
    """Parse a persistent reference in any format of `ZODB.serialize`. Raises ValueError for other formats."""
    match found:
        case bytes() | str():
            return Reference(_hex(found))
        case (oid, kind) if isinstance(found, tuple):
            return Reference(_hex(oid), _class_name(kind))
        case ["w", (oid,)] | [oid]:  # old ZODB versions wrote a weak reference as [oid]
            return Reference(_hex(oid), weak=True)
        case ["w", (oid, str() as database)]:
            return Reference(_hex(oid), "", database, weak=True)
        case ["n", (str() as database, oid)]:
            return Reference(_hex(oid), "", database)
        case ["m", (str() as database, oid, kind)]:
            return Reference(_hex(oid), _class_name(kind), database)
    raise ValueError("a persistent reference has an unknown format")


def _hex(oid: Any) -> str:
    raw = oid.encode("latin-1") if isinstance(oid, str) else oid
    if not isinstance(raw, bytes) or len(raw) != 8:
        raise ValueError("a persistent reference has an invalid oid")
    return raw.hex()


def _class_name(kind: Any) -> str:
    """Return the class name from a record's class metadata: a class, (class, args), or ((module, name), args)."""
    match kind:
        case Global():
            return kind.path
        case (Global() as named, _):
            return named.path
        case (str() as module, str() as name) | ((str() as module, str() as name), _):
            return _make_global(module, name).path
    return "?"
