"""Default values for dataclass fields that were added after an object was stored.

Reading such a field writes nothing. A default that is, or contains, a persistent object is stored together with
its owner once it is changed or gets an oid. Until then no record has the value, so it is remembered here for as
long as the application refers to it: an owner that is evicted and loaded again gets the same value. A rollback
restores the value in place, as it does for a stored object.
"""

from __future__ import annotations

import builtins
import dis
import pickle
from collections.abc import Callable
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, EnumType
from functools import lru_cache, partial
from inspect import getattr_static
from io import BytesIO
from types import CodeType, FunctionType, ModuleType, NoneType
from typing import Any, Generic, NamedTuple, NoReturn, get_origin
from uuid import UUID
from weakref import WeakValueDictionary

from persistent import Persistent
from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.pickles import Pickler

#: The immutable types, and the classes whose instances depend only on their arguments.
_VALUE_TYPES = (NoneType, bool, int, float, str, bytes, Decimal, date, datetime, time, timedelta, timezone, UUID)
_CONSTANT_CLASSES = (*_VALUE_TYPES, list, tuple, set, frozenset, dict, bytearray, range, object, Generic)
_CONSTRUCTION_METHODS = ("__new__", "__init__", "__post_init__", "__setattr__")
_CONTAINER_PACKAGES = ("BTrees", "collections", "persistent")
#: In pure Python, an object without an oid does not report its changes to its jar.
_IS_PURE_PYTHON = hasattr(Persistent, "_Persistent__jar")
#: The jars of unstored defaults, by the owner's identity and the field's name. A jar keeps its owner alive.
_jars: WeakValueDictionary[tuple[int, str], DefaultJar] = WeakValueDictionary()


def add_missing_defaults(obj: Persistent, state: Any) -> Any:
    """Return `state` with defaults for dataclass fields that were added after `obj` was stored.

    Only fields with a `default_factory` need this. A plain default is already a class attribute.
    """
    cls: type = type(obj)
    factories = _default_factories(cls)
    if not factories or type(state) is not dict or factories.keys() <= state.keys():
        return state
    missing = [name for name in factories if name not in state and _is_constant(cls, name)]
    return {name: _get_default(obj, name, factories[name]) for name in missing} | state


def store_varying_defaults(objects: list[Any]) -> None:
    """Give the changed objects the defaults that a load does not supply. Only a migration step may do this."""
    for obj in objects:
        for name, make in _default_factories(obj.__class__).items() if obj._p_changed else ():
            if isinstance(getattr_static(obj, name, None), _MissingField):
                setattr(obj, name, make())


def release_defaults(obj: Any) -> None:
    """Unlink an object that is being stored from its defaults. Those that it still has are stored with it."""
    cls: type = type(obj)
    for name in _default_factories(cls):
        if (jar := _jars.get((id(obj), name))) is not None:
            jar.release()


@lru_cache(1024)
def _default_factories(cls: type) -> dict[str, Callable[[], Any]]:
    found = fields(cls) if is_dataclass(cls) else ()
    return {field.name: field.default_factory for field in found if field.default_factory is not MISSING}


@lru_cache(1024)
def _is_constant(cls: type, name: str) -> bool:
    """Return whether a field's default is constant and its changes are seen. If not, reading it will raise."""
    make = _default_factories(cls)[name]
    if not _is_proven_constant(make):
        reason = "may give it another value at each load"
    elif _IS_PURE_PYTHON and _inspect(make())[1]:
        reason = "cannot be tracked without the C extension of `persistent`"
    else:
        return True
    if not hasattr(cls, name):
        setattr(cls, name, _MissingField(f"{cls.__name__}.{name}", reason))
    return False


def _is_proven_constant(value: Any, *callers: Any) -> bool:
    """Return whether a value is immutable, or is a factory whose code uses only such values and factories."""
    value = get_origin(value) or value
    if any(value is each for each in callers):
        return False
    if type(value) in _VALUE_TYPES or isinstance(value, Enum | EnumType) or value is type.__call__:
        return True
    if isinstance(value, type):
        if value in _CONSTANT_CLASSES or value.__module__.partition(".")[0] in _CONTAINER_PACKAGES:
            return True
        used = [*value.__bases__, *_default_factories(value).values(), value.__class__.__call__]
        for name, each in vars(value).items():  # a dataclass generates methods that only assign its fields
            is_generated = type(each) is FunctionType and each.__code__.co_qualname.startswith("__create_fn__")
            is_run = name in _CONSTRUCTION_METHODS and not is_generated
            used.append(each if is_run else getattr(each, "fset", None))
    elif isinstance(value, partial):
        used = [value.func, *value.args, *value.keywords.values()]
    elif isinstance(value, FunctionType):
        used = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
        used += _list_inputs(value.__code__, vars(builtins) | value.__globals__)
    else:
        return False
    return all(_is_proven_constant(each, value, *callers) for each in used)


def _list_inputs(code: CodeType, names: dict[str, Any]) -> list[Any]:
    """Return the classes and functions that a function names, and MISSING for anything else that it reads."""
    found, previous = list[Any](), ""
    for step in dis.get_instructions(code):
        if step.argval in ("super", "__class__", "__init__"):  # the caller examines the base classes
            continue
        if isinstance(step.argval, CodeType):
            found += _list_inputs(step.argval, names)
        elif step.opname == "LOAD_GLOBAL":  # a variable may be assigned again, so its value proves nothing
            named = names.get(step.argval)
            found.append(named if callable(named) or isinstance(named, ModuleType) else MISSING)
        elif step.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            owner = found.pop() if previous in ("LOAD_GLOBAL", "LOAD_ATTR") and not step.is_jump_target else None
            named = getattr(owner, step.argval, MISSING)
            is_constant = isinstance(owner, EnumType) or owner in _VALUE_TYPES  # such as `date.min`
            is_definition = isinstance(owner, ModuleType) and (callable(named) or isinstance(named, ModuleType))
            found.append(named if is_constant or is_definition else MISSING)
        elif step.opname in ("LOAD_DEREF", "IMPORT_NAME", "LOAD_NAME", "LOAD_SUPER_ATTR"):
            found.append(MISSING)
        previous = step.opname
    return found


class _MissingField(NamedTuple):
    """A descriptor that explains why an object lacks a field. Any stored value takes precedence."""

    name: str
    reason: str

    def __get__(self, obj: object, cls: object = None) -> NoReturn:
        raise AttributeError(
            f"the object was stored without {self.name}, whose default_factory {self.reason}. "
            f"Add a migration step: @steps.each(N, {self.name.partition('.')[0]}) on a function that sets "
            "`obj._p_changed = True`, or that assigns the attribute"
        )


def _get_default(owner: Persistent, name: str, make: Callable[[], Any]) -> Any:
    jar = _jars.get((id(owner), name))
    if jar is not None and jar.is_reusable():
        return jar.value
    value = make()
    if type(value) in (list, dict, set) and not value:
        return value
    fingerprint, objects = _inspect(value)
    if parts := [each for each in objects.values() if each._p_oid is None]:
        jar = _jars[id(owner), name] = DefaultJar(owner, name, value, fingerprint, objects)
        for part in parts:
            part._p_jar = jar
    return value


def _inspect(value: Any) -> tuple[bytes, dict[int, Any]]:
    """Return the pickles of a value and of its unstored parts, and the persistent objects in them by number."""
    parts: list[Any] = []
    seen: dict[int, tuple[int, Any]] = {}  # each object's number, by identity

    def refer(part: Any) -> int | None:
        if not isinstance(part, Persistent):
            return None
        if part._p_oid is None and id(part) not in seen:
            parts.append(part)
        return seen.setdefault(id(part), (len(seen), part))[0]

    file = BytesIO()
    pickler = Pickler(file, refer)
    with suppress(Exception):  # a value that cannot be pickled is reported if it is ever stored
        pickler.dump(value)
        for part in parts:  # the list grows
            pickler.dump(part.__getstate__())
    return file.getvalue(), dict(seen.values())


class _PartUnpickler(pickle.Unpickler):
    """Reads the pickles of `_inspect`. It is also the jar of the parts, which may be ghosts, in the meantime."""

    def __init__(self, pickles: bytes, objects: dict[int, Any]) -> None:
        super().__init__(BytesIO(pickles))
        self._objects = objects

    def persistent_load(self, number: int) -> Any:
        return self._objects[number]

    def setstate(self, part: Persistent) -> None:
        """Do nothing, because the caller sets the state."""

    register = setstate


class DefaultJar:
    """The `_p_jar` of the persistent objects in a default value that has not been stored yet."""

    def __init__(
        self, owner: Persistent, name: str, value: Any, fingerprint: bytes, objects: dict[int, Any]
    ) -> None:
        self.value = value
        self._owner: Persistent | None = owner
        self._name = name
        self._fingerprint = fingerprint
        self._objects = objects
        self._parts = [each for each in objects.values() if each._p_oid is None]
        self._is_used = self._is_loading_owner = False

    def is_reusable(self) -> bool:
        """Return whether a reloaded owner may get this value again. An aborted change must not come back."""
        # A list reports a change after making it, and only then is an evicted owner loaded.
        return not self._is_used and (self._is_loading_owner or _inspect(self.value)[0] == self._fingerprint)

    def register(self, part: Persistent) -> None:
        """Mark the owner as changed. Raises ConflictError if the change could not be stored with the owner."""
        owner = self._owner
        if owner is not None and not self._mark_changed(owner) and not owner._p_changed:
            raise POSException.ConflictError(
                f"this value of .{self._name} was kept from an earlier transaction, and has been replaced since: "
                "read the attribute again",
                owner,
            )

    def detach(self, part: Persistent, connection: object) -> None:
        """Hand a part over to a connection. The owner is stored too, or it would get another default later."""
        if self._owner is not None and self._owner._p_jar is connection:
            self._mark_changed(self._owner)
        self._is_used = True
        del part._p_jar

    def restore(self, owner: Persistent) -> None:
        """Return to the unused state, after the owner's changes were discarded and new objects were detached."""
        if owner._p_jar is None or any(part._p_oid is not None for part in self._parts):
            return
        unpickler = _PartUnpickler(self._fingerprint, self._objects)
        with suppress(Exception):  # a value that cannot be pickled is replaced with a new default instead
            value, *states = (unpickler.load() for _ in range(1 + len(self._parts)))
            for part, state in zip(self._parts, states, strict=True):
                part._p_jar = unpickler
                part._p_activate()
                part.__setstate__(state)
                part._p_changed, part._p_jar = False, self
            self.value, self._fingerprint = value, _inspect(value)[0]
            self._owner, self._is_used = owner, False
            _jars[id(owner), self._name] = self

    def _record_use(self, owner: Any) -> None:
        if owner._p_jar is not None:
            owner._p_jar.changes().used_defaults.setdefault(self, owner)

    def release(self) -> None:
        self._record_use(self._owner)
        _jars.pop((id(self._owner), self._name), None)
        self._owner = None

    def _mark_changed(self, owner: Persistent) -> bool:
        """Mark the owner as changed if it still has this value, and return whether it has."""
        try:
            self._is_loading_owner = True
            has_value = getattr(owner, self._name, None) is self.value
        finally:
            self._is_used, self._is_loading_owner = True, False
        if has_value:
            owner._p_changed = True
            self._record_use(owner)
        return has_value
