"""Default values for dataclass fields that were added after an object was stored.

Reading such a field writes nothing. A default that is, or contains, a persistent object is stored together with
its owner once it is changed or gets an oid. Until then no record has the value, so it is remembered here for as
long as the application refers to it: an owner that is evicted and loaded again gets the same value. A rollback
restores the value in place, as it does for a stored object.

An *embedded* dataclass is not persistent, and is stored in its owner's record. Searching each loaded state for
such instances would be slow, so a descriptor in their class supplies a missing field when it is first read.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Callable, Iterable, Iterator, Set
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import MISSING, fields, is_dataclass
from enum import EnumType
from functools import lru_cache
from inspect import getattr_static
from io import BytesIO
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Any, NamedTuple, NoReturn, cast, get_origin
from weakref import WeakValueDictionary

from persistent import Persistent
from raftstorage.client.objects.records.kinds import is_collection
from raftstorage.client.zodb import POSException, blob
from raftstorage.client.zodb.records.pickles import Pickler

log = logging.getLogger(__name__)

#: A factory varies if this number of calls have different results, or if it names a clock, which changes slowly.
FACTORY_SAMPLES, CLOCK_NAMES = 20, frozenset({"now", "utcnow", "today", "localtime", "gmtime", "strftime"})
#: The packages whose classes are known to be constant factories.
_STANDARD_PACKAGES = ("BTrees", "builtins", "collections", "decimal", "persistent")
#: In pure Python, an object without an oid does not report its changes to its jar.
_IS_PURE_PYTHON = hasattr(Persistent, "_Persistent__jar")
#: The jars of unstored defaults, by the owner's identity and the field's name. A jar keeps its owner alive.
_jars: WeakValueDictionary[tuple[int, str], DefaultJar] = WeakValueDictionary()
#: The classes and names of the missing fields that are supplied only outside a step: those whose factories might
#: vary, although nothing shows that they do, and those of embedded dataclasses.
_doubted: set[tuple[type, str]] = set()
#: The classes and names of the missing fields that need a warning when they are next supplied outside a step.
_unreported: set[tuple[type, str]] = set()
#: The connection of a running migration step, and the doubted fields that the step is given.
_step: ContextVar[tuple[Any, Set[tuple[Any, Any]]] | None] = ContextVar("step", default=None)


class MissingAttributeError(AttributeError):
    """An object of the class `obj` lacks the field `name`, and only a migration step can supply it."""


def add_missing_defaults(obj: Persistent, state: Any) -> Any:
    """Return `state` with defaults for dataclass fields that were added after `obj` was stored.

    Only fields with a `default_factory` need this. A plain default is already a class attribute.
    """
    cls: type = type(obj)
    factories = default_factories(cls)
    if not factories or type(state) is not dict or factories.keys() <= state.keys():
        return state
    missing = [name for name in factories if name not in state and _find_refusal(cls, name, obj) is None]
    return {name: _get_default(obj, name, factories[name]) for name in missing} | state


def with_missing_fields(cls: type, names: Iterable[str], state: Any) -> Any:
    """Return `state` with the factory's value for each field in `names` that it lacks.

    Whatever reads an object's state instead of its attributes must call this, so that it does not take a missing
    field for None. Raises MissingAttributeError if only a migration step can supply a field.
    """
    factories = default_factories(cls)
    for name in names if factories else ():
        if name in factories and name not in state and not hasattr(cls, name):
            if (refusal := _find_refusal(cls, name)) is not None:
                refusal.__get__(None)
            state = {**state, name: factories[name]()}
        elif name in factories and name not in state and type(getattr(cls, name)) is MemberDescriptorType:
            _warn_of_empty_slot(cls, name)
    return state


@lru_cache(1024)
def _warn_of_empty_slot(cls: type, name: str) -> None:
    message = "an object was stored without the slot %s.%s, so queries and dumps have no value. To supply it, %s"
    log.warning(message, cls.__name__, name, _describe_step(cls))


def add_embedded_descriptors(cls: type) -> None:
    """Let the instances of an embedded dataclass get their missing fields. Any other class stays unchanged."""
    for name in embedded_fields(cls):
        setattr(cls, name, _EmbeddedDefault(name))
    for name, each in list(vars(cls).items()):  # A pickle names a nested class as an attribute of its outer class.
        if isinstance(each, type) and each.__qualname__ == f"{cls.__qualname__}.{name}":
            add_embedded_descriptors(each)


@lru_cache(1024)
def embedded_fields(cls: Any) -> frozenset[str]:
    """Return the fields that a descriptor may supply.

    Slots are omitted, because pickling would read and so store their defaults. So are classes with their own
    attribute hooks, which may test whether a field is missing.
    """
    if not (factories := default_factories(cls)) or issubclass(cls, Persistent):
        return frozenset()
    has_setter = cls.__setattr__ is not object.__setattr__ and not cls.__dataclass_params__.frozen
    has_hooks = has_setter or hasattr(cls, "__getattr__") or hasattr(cls, "__setstate__")
    return frozenset(name for name in factories if not has_hooks and not hasattr(cls, name))


def has_attribute(obj: Any, name: str) -> bool:
    """Call `hasattr`, but do not supply a field of an embedded dataclass, because its owner might store it."""
    cls: type = type(obj)
    return name in vars(obj) if name in embedded_fields(cls) else hasattr(obj, name)


def list_refused_fields(obj: Any) -> list[str]:
    """Return the fields that an object lacks, and that only a migration step can supply."""
    if names := default_factories(obj.__class__):
        obj._p_activate()
    return [name for name in names if isinstance(getattr_static(obj, name, None), _Refusal)]


def make_withheld_defaults(obj: Any) -> dict[str, Any]:
    """Return the values that an object would have outside the running migration step, but lacks inside it."""
    if not is_in_step() or not isinstance(obj, Persistent):
        return {}
    cls: type = type(obj)
    return {name: default_factories(cls)[name]() for name in list_refused_fields(obj) if (cls, name) in _doubted}


def is_supplied_to_step(obj: Any, name: str) -> bool:
    """Return whether the running migration step is given a field that other steps find missing."""
    return (step := _step.get()) is not None and (type(obj), name) in step[1]


def is_withheld(error: BaseException) -> bool:
    """Return whether an error reports a field that is missing only inside a migration step."""
    return isinstance(error, MissingAttributeError) and (error.obj, error.name) in _doubted


def is_in_step() -> bool:
    return _step.get() is not None


def store_refused_fields(obj: Any, only: MissingAttributeError | None = None) -> int:
    """Assign the defaults of refused fields, or only of the field of an error. Returns their number."""
    names = list_refused_fields(obj)
    if only is not None:
        names = [name for name in names if name == only.name and isinstance(obj, cast(type, only.obj))]
    for name in names:
        setattr(obj, name, default_factories(obj.__class__)[name]())
    return len(names)


@contextmanager
def withhold_defaults(connection: Any, supplied: Set[tuple[Any, Any]]) -> Iterator[None]:
    """Refuse the doubted fields, except `supplied`, so that a migration step can see which objects lack them.

    The connection's cache is cleared before and afterwards, because other transactions get those fields.
    """
    if _doubted:
        connection.cache.minimize()
    token = _step.set((connection, supplied))
    try:
        yield
        if _doubted and connection.has_changes:
            connection.changes().flush()
    finally:
        _step.reset(token)
        if _doubted:
            connection.cache.minimize()


def release_defaults(obj: Any) -> None:
    """Unlink an object that is being stored from its defaults. Those that it still has are stored with it."""
    cls: type = type(obj)
    for name in default_factories(cls):
        if (jar := _jars.get((id(obj), name))) is not None:
            jar.release()


@lru_cache(1024)
def default_factories(cls: type) -> dict[str, Callable[[], Any]]:
    """Return the `default_factory` of each dataclass field that has one."""
    found = fields(cls) if is_dataclass(cls) else ()
    return {field.name: field.default_factory for field in found if field.default_factory is not MISSING}


def _find_refusal(cls: type, name: str, obj: Any = None) -> _Refusal | None:
    """Decide whether objects that lack a field get its factory's value. If not, reading the field will raise."""
    refusal = _examine_factory(cls, name)
    if not is_in_step() and (cls, name) in _unreported:
        _unreported.discard((cls, name))
        message = "objects stored without %s.%s call its default_factory at each load. If its result can vary, %s"
        log.warning(message, cls.__name__, name, _describe_step(cls))
    withholds = issubclass(cls, Persistent) and _withholds(cls, name, obj)  # see `_EmbeddedDefault` for the others
    return refusal if withholds or (cls, name) not in _doubted else None


def _withholds(cls: type, name: str, obj: Any = None) -> bool:
    step = _step.get()
    return step is not None and (cls, name) not in step[1] and (obj is None or obj._p_jar is step[0])


@lru_cache(1024)
def _examine_factory(cls: type, name: str) -> _Refusal | None:
    """Return the descriptor for a field whose factory varies or might vary, and add the descriptor to the class.

    Nothing can prove that a function is constant, so only evidence leads to a refusal, and doubt to a warning.
    """
    make = default_factories(cls)[name]
    if (reason := _find_objection(make)) is None:
        origin = get_origin(make) or make
        is_standard = isinstance(origin, type) and origin.__module__.partition(".")[0] in _STANDARD_PACKAGES
        if is_standard or name.startswith("_v_"):
            return None
        if not _names_nothing(make):
            _unreported.add((cls, name))
        if hasattr(cls, name) or hasattr(cls, "__getattr__"):  # either would answer for a withheld field
            return None
        _doubted.add((cls, name))
    refusal = _Refusal(cls, name, reason or "has not been called for it")
    if issubclass(cls, Persistent) and not hasattr(cls, name):
        setattr(cls, name, refusal)
    return refusal


def _find_objection(make: Any) -> str | None:
    """Return the evidence that a factory cannot supply a value at each load, or None if there is none."""
    try:
        first, parts = _inspect(make())
        if _names_clock(make) or any(_inspect(make())[0] != first for _ in range(FACTORY_SAMPLES)):
            return "would give it another value at each load"
    except Exception as error:  # it may need a context, such as a request
        return f"raised {error!r}"
    if any(is_collection(part) or isinstance(part, blob.Blob) for part in parts.values() if not part._p_oid):
        return "creates a collection or a blob, which must be stored before it is used"
    return "cannot be tracked without the C extension of `persistent`" if parts and _IS_PURE_PYTHON else None


def _names_clock(make: Any) -> bool:
    """Return whether a factory is or mentions one of CLOCK_NAMES, other than as a member of an enum."""
    make = getattr(make, "func", make)  # a partial
    names = {getattr(make, "__name__", ""), *_list_names(make)}
    enums = [each for each in map(getattr(make, "__globals__", {}).get, names) if isinstance(each, EnumType)]
    return not CLOCK_NAMES.isdisjoint(names.difference(*(each.__members__ for each in enums)))


def _names_nothing(make: Any) -> bool:
    """Return whether a factory is a function that can reach nothing but its literals, as `lambda: []` is."""
    return isinstance(make, FunctionType) and not (
        _list_names(make) or make.__closure__ or make.__defaults__ or make.__kwdefaults__
    )


def _list_names(make: Any) -> list[str]:
    """Return the global variables, attributes and modules that a factory's own code mentions."""
    codes = [make.__code__] if hasattr(make, "__code__") else []
    for code in codes:  # The list grows, because a comprehension has code of its own on Python 3.11.
        codes += [each for each in code.co_consts if isinstance(each, CodeType)]
    return [name for code in codes for name in code.co_names]


def _describe_step(cls: Any) -> str:
    if not issubclass(cls, Persistent):
        is_frozen = cls.__dataclass_params__.frozen
        change = "assigns a copy from `dataclasses.replace`" if is_frozen else "assigns the attribute"
        return (
            f"add a migration step on the class that owns the {cls.__name__}: it {change}, and sets "
            "`_p_changed = True` on the innermost persistent object that contains it, which may be a list"
        )
    return (
        f"add a migration step: @steps.each(N, {cls.__name__}) on a function that assigns the attribute, or that "
        "sets `obj._p_changed = True` to store the default. Then apply all pending steps"
    )


class _Refusal(NamedTuple):
    """A descriptor that explains why an object lacks a field. Any stored value takes precedence."""

    cls: type
    name: str
    reason: str

    def __get__(self, obj: object, cls: object = None) -> NoReturn:
        raise MissingAttributeError(
            f"the object was stored without {self.cls.__name__}.{self.name}, whose default_factory {self.reason}. "
            f"To supply it, {_describe_step(self.cls)}",
            name=self.name,
            obj=self.cls,
        )


class _EmbeddedDefault(NamedTuple):
    """A descriptor that supplies a missing field of an embedded dataclass. Any stored value takes precedence.

    The instance keeps the value, so a change to the value is stored once the owner is marked as changed. A
    migration step never gets the value, because its tests with `hasattr` would then skip the instances.
    """

    name: str

    def __get__(self, obj: object, cls: Any) -> Any:
        name = self.name
        if obj is None or name not in embedded_fields(cls):  # a subclass may have redefined the field
            raise AttributeError(f"{cls.__name__!r} object has no attribute {name!r}", name=name, obj=obj)
        value = with_missing_fields(cls, [name], {})[name]
        if _inspect(value)[1]:  # the owner is unknown, so nothing could mark it as changed
            _Refusal(cls, name, "creates a persistent object, whose changes would be lost").__get__(obj)
        _doubted.add((cls, name))
        if is_in_step():
            raise MissingAttributeError(
                f"the object was stored without {cls.__name__}.{name}, and a migration step gets no default for a "
                "field of an embedded dataclass. Assign the field before reading it, or pass all missing fields "
                "to one call of `dataclasses.replace`",
                name=name,
                obj=cls,
            )
        return vars(obj).setdefault(name, value)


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
