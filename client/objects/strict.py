"""Checks for common application mistakes, most of them enabled by `open(..., strict=True)`.

`StrictChecker` detects untracked changes, such as appending to a plain list in a persistent object, which appear
to be saved until the object is reloaded. It compares states structurally, because equal sets can have different
pickles. It also detects objects that are used after their transaction has ended.

`guard_thread_transaction` is always active within `with db.transaction()`. It rejects calls such as
`transaction.savepoint()`, which would act on the thread's default transaction and so have no effect.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from inspect import getattr_static
from io import BytesIO
from threading import get_ident
from types import FunctionType
from typing import Any, NamedTuple

import transaction
from persistent import Persistent
from persistent.wref import WeakRef
from raftstorage.client.objects.error_context import (
    BTREE_NODE,
    MEMBERS_STEP,
    Route,
    Step,
    btree_children,
    find_route,
    format_object,
    format_route,
    is_container,
)
from raftstorage.client.objects.interfaces import ObjectWriter
from raftstorage.client.objects.records.classes import ClassResolver
from raftstorage.client.objects.records.field_defaults import embedded_fields, with_missing_fields
from raftstorage.client.objects.records.serialize import Unpickler
from raftstorage.client.storage.guards import is_btree_node, is_vetoed
from raftstorage.client.zodb import Broken, POSException
from raftstorage.client.zodb.records.pickles import Pickler, dumps
from raftstorage.proto.records import references as references_in
from transaction.interfaces import NoTransaction

#: A stand-in for the class pickle that precedes the state in a record.
DUMMY_CLASS_PICKLE = dumps(None)

#: Values of these types have no mutable contents.
IMMUTABLE_TYPES = (str, bytes, int, float, complex, bool, type(None), type)
#: Descriptors that cache their result in an instance attribute: `cached_property` (functools, Django, Werkzeug),
#: `reify` (Pyramid) and `Lazy` (zope.cachedescriptors).
CACHED_PROPERTY_CLASSES = {"cached_property", "reify", "Lazy"}

#: What to use instead of each function of the `transaction` module within `db.transaction()`.
_REPLACEMENTS = {
    "savepoint": "connection.savepoint()",
    "abort": "connection.abort()",
    "commit": "connection.transaction_manager.commit(), or leave the block, which commits",
    "doom": "connection.transaction_manager.doom(), or leave the block with an exception",
}

#: Advice for an untracked change, by the type of the changed value.
ADVICE_BY_TYPE = (
    (list, "make it a PersistentList"),
    (dict, "make it a PersistentMapping, or a BTree"),
    (set, "make it an OOTreeSet of BTrees"),
)


class Reference(NamedTuple):
    """A placeholder for another persistent object, whose state is compared separately."""

    to: Any


class Difference(NamedTuple):
    """The innermost list, dictionary or object that has `changed`, and the `steps` that lead to it."""

    steps: Route
    changed: Any


#: Signals that a value was replaced rather than mutated, so the change belongs to its container.
REPLACED = Difference((), None)


def try_pickle(value: Any) -> bytes:
    """Return the pickle of `value`, or b"" if it cannot be pickled. The commit reports that error."""
    file = BytesIO()
    try:
        Pickler(file, _persistent_id).dump(value)
    except Exception:
        return b""
    return file.getvalue()


def try_unpickle(data: bytes, classes: ClassResolver) -> Any:
    """Unpickle a state with a `Reference` for each persistent object. Returns None if unpickling fails."""
    try:
        return Unpickler(data, classes.find, Reference).load()
    except Exception:
        return None


def referenced_oids(data: bytes) -> set[bytes]:
    """Return the oids of the objects that a pickled state refers to."""
    return set(references_in(DUMMY_CLASS_PICKLE + data)) if data else set()


def _persistent_id(part: object) -> Any:
    if isinstance(part, WeakRef):
        return ["weak", part.oid]
    return (part._p_oid or id(part).to_bytes(8)) if isinstance(part, Persistent) else None


def cached_property_kind(cls: type, name: Any) -> str | None:
    """Return the descriptor's class name if attribute `name` of `cls` is a cached property, and otherwise None."""
    found = getattr_static(cls, name, None) if type(name) is str else None
    return next((each.__name__ for each in type(found).__mro__ if each.__name__ in CACHED_PROPERTY_CLASSES), None)


def find_difference(then: Any, now: Any) -> Difference | None:
    """Return the first difference between two states, or None if they are equal."""
    return _Comparison().compare(then, now)


class _Comparison:
    def __init__(self) -> None:
        # Keeps the compared values alive, so that their ids are not reused.
        self._seen: dict[tuple[int, int], Any] = {}

    def compare(self, then: Any, now: Any) -> Difference | None:
        pair = id(then), id(now)
        if then is now or pair in self._seen:
            return None
        self._seen[pair] = then, now
        if type(then) is not type(now):
            return REPLACED
        if isinstance(now, (Reference, *IMMUTABLE_TYPES)):
            is_nan = then != then and now != now
            return None if then == now or is_nan else REPLACED
        if isinstance(now, set | frozenset):
            return None if then == now or _count_pickles(then) == _count_pickles(now) else Difference((), now)
        if type(now) is dict:
            return self._compare_mappings(then, now, now)
        if type(now) in (list, tuple):
            return self._compare_sequences(then, now, now)
        return self._compare_objects(then, now)

    def _compare_objects(self, then: Any, now: Any) -> Difference | None:
        """Compare two objects by their `__reduce_ex__` results: callable, arguments, state and items."""
        try:
            old, new = [(*each.__reduce_ex__(3), None, None, None)[:5] for each in (then, now)]
            make, arguments, state, items, pairs = old
            make_now, arguments_now, state_now, items_now, pairs_now = new
        except Exception:
            return None if then == now else Difference((), now)
        if make != make_now or (self.compare(arguments, arguments_now) and not _is_same_value(then, now)):
            return Difference((), now)
        cls: type = type(now)
        if type(state_now) is dict and (supplied := embedded_fields(cls) & state_now.keys()):
            with suppress(AttributeError):  # Reading a missing field adds its default, which is no change.
                state = with_missing_fields(cls, supplied, state or {})
        if type(state) is dict is type(state_now):
            attributes, attributes_now = (
                {name: part for name, part in each.items() if not cached_property_kind(type(now), name)}
                for each in (state, state_now)
            )
            found = self._compare_mappings(attributes, attributes_now, now, is_key=False)
        else:
            found = self._first_difference([((), state, state_now)], now)
        return (
            found
            or self._compare_sequences(list(items or ()), list(items_now or ()), now)
            or self._compare_mappings(dict(pairs or ()), dict(pairs_now or ()), now)
        )

    def _compare_mappings(
        self, then: Mapping[Any, Any], now: Mapping[Any, Any], container: Any, is_key: bool = True
    ) -> Difference | None:
        """Compare the items of `container`, ignoring default values that a defaultdict adds when it is read."""
        make: Callable[[], Any] | None = getattr(container, "default_factory", None)
        new = now.keys() - then.keys()
        if then.keys() - now.keys() or any(make is None or self.compare(make(), now[key]) for key in new):
            return Difference((), container)
        return self._first_difference((((Step(key, is_key),), then[key], now[key]) for key in then), container)

    def _compare_sequences(self, then: Sequence[Any], now: Sequence[Any], container: Any) -> Difference | None:
        if len(then) != len(now):
            return Difference((), container)
        both = enumerate(zip(then, now, strict=True))
        return self._first_difference((((Step(number, True),), *each) for number, each in both), container)

    def _first_difference(self, parts: Iterable[tuple[Route, Any, Any]], container: Any) -> Difference | None:
        for steps, then, now in parts:
            found = self.compare(then, now)
            if found is REPLACED:
                return Difference((), container)
            if found is not None:
                return Difference((*steps, *found.steps), found.changed)
        return None


def _is_same_value(one: Any, other: Any) -> bool:
    """Return whether two hashable values are equal. Some, such as Path, reduce to other arguments after use."""
    own: Any = type(one).__hash__
    return own is not None and own is not object.__hash__ and bool(one == other)


def _count_pickles(values: Iterable[Any]) -> Counter[bytes]:
    """Count the pickles of a set's elements, for comparing elements that are not equal to their own copies."""
    return Counter(map(try_pickle, values))


@contextmanager
def guard_thread_transaction() -> Iterator[None]:
    """Make `transaction.commit()`, `abort()`, `savepoint()` and `doom()` raise NoTransaction in this thread.

    The same methods of `transaction.get()` are guarded too. The calls are allowed if the thread's default
    transaction is really in use: a connection of any database has joined it, or the application has begun it.
    """
    manager: Any = transaction.manager.manager
    if not is_guarded(manager):
        manager._guarded_blocks = 0
        _install_guards(manager, manager, lambda: manager._txn is None)
        manager.get = partial(_guarded_get, manager, manager.get)
    # Count the open blocks, because those of asyncio tasks share a thread and can end in any order.
    manager._guarded_blocks += 1
    try:
        yield
    finally:
        manager._guarded_blocks -= 1
        if not manager._guarded_blocks:
            for name in (*_REPLACEMENTS, "get", "_guarded_blocks"):
                vars(manager).pop(name, None)  # an interrupt may have left only some of the guards


def is_guarded(manager: Any) -> bool:
    """Return whether the manager's thread is inside `guard_thread_transaction`."""
    return "savepoint" in vars(manager)


def _guarded_get(manager: Any, get: Callable[[], Any]) -> Any:
    is_new = manager._txn is None
    found = get()
    if is_new:  # guard only implicit transactions, not those that the application began explicitly
        _install_guards(manager, found, lambda: "get" in vars(manager) and not found._resources)
    return found


def _install_guards(manager: Any, owner: Any, is_idle: Callable[[], bool]) -> None:
    """Wrap the transaction methods of `owner`. `is_idle` returns whether the transaction is still unused."""
    for name in _REPLACEMENTS:
        setattr(owner, name, partial(_guarded_call, manager, name, getattr(owner, name), is_idle))


def _guarded_call(
    manager: Any, name: str, function: Callable[..., Any], is_idle: Callable[[], bool], *arguments: Any
) -> Any:
    if is_idle() and not (manager.explicit or manager.registeredSynchs()):
        raise NoTransaction(
            f"transaction.{name}() only affects connections from `db.connect()`, and none is open. "
            f"Within `with db.transaction() as connection:`, use {_REPLACEMENTS[name]}. With asyncio, do "
            "that inside `await connection.call(...)`"
        )
    return function(*arguments)


def _unwrap_manager(manager: Any) -> Any:
    """Return the calling thread's own manager for `transaction.manager`, and any other manager unchanged."""
    return manager.manager if isinstance(manager, transaction.ThreadTransactionManager) else manager


class UntrackedChange(POSException.POSError):
    """An object was changed in a way that persistence does not detect, so the change could be lost.

    Raised in strict mode. The message explains how to fix the code.
    """


class StrictChecker:
    """Detects untracked changes by comparing a connection's objects with their state when they were loaded."""

    def __init__(self, connection: ObjectWriter) -> None:
        self._connection = connection
        self._baselines: dict[bytes, bytes] = {}  # each object's pickled state when it was last loaded or stored
        self._unlinked: set[Any] = set()  # oids that stored objects no longer refer to
        self._has_commit_hook = False  # whether `check` is registered to run before the commit
        self._implicit_transaction: Any = None  # a transaction that was begun only to register that hook
        self._thread: int | None = None  # the thread whose default transaction manager the connection uses

    def open(self) -> None:
        """Record which thread owns the connection. Called once the connection has a transaction manager."""
        is_threads = self._connection.transaction_manager is transaction.manager.manager
        self._thread = get_ident() if is_threads else None

    def close(self) -> None:
        """Discard the transaction that was begun only for the commit hook, if no connection uses it any more."""
        manager, begun = _unwrap_manager(self._connection.transaction_manager), self._implicit_transaction
        if begun is not None and manager._txn is begun and not (begun._resources or manager.registeredSynchs()):
            manager.free(begun)

    def require_usable(self, obj: Persistent) -> None:
        """Raise ConnectionStateError if `obj` belongs to a finished transaction or to another thread.

        Called when an object is loaded or changed.
        """
        if self._connection.transaction_manager is None:
            reason = "was kept from a transaction that has ended"
        elif self._thread in (None, get_ident()) or not _has_connection():
            return
        else:
            reason = "belongs to another thread's connection, so changes would wait for that thread's next commit"
        named, advice = format_object(type(obj), obj._p_oid), "get it from the current connection"
        if path := self.find_current_path(obj):
            named, advice = f"{path}, {named},", f"{advice} with connection.{path}"
        raise POSException.ConnectionStateError(f"{named} {reason}: {advice}, or copy the values that you need")

    def find_current_path(self, obj: Persistent) -> str | None:
        """Return an expression for the object in the latest database state, even if its connection is closed.

        Returns None if the object is not found, or is inside a collection.
        """
        database = self._connection.db()
        with suppress(Exception), database.at(database.storage.lastTransaction()) as now:
            route = find_route(now, now.get(obj._p_oid), loads=True)
            return format_route(route) if route and all(step is not MEMBERS_STEP for step in route) else None
        return None

    def record_load(self, obj: Persistent) -> None:
        self._baselines[obj._p_oid] = try_pickle(_comparable_state(obj))
        if not self._has_commit_hook:
            with suppress(NoTransaction):  # the connection is being read outside a transaction
                manager = self._connection.transaction_manager
                is_new = getattr(_unwrap_manager(manager), "_txn", True) is None  # other managers may lack `_txn`
                begun = manager.get()
                self._implicit_transaction = begun if is_new else None
                # Register the check from within a hook so that it runs last: other hooks may mark objects as
                # changed.
                begun.addBeforeCommitHook(begun.addBeforeCommitHook, (self.check,))
                self._has_commit_hook = True

    def record_store(self, obj: Persistent) -> None:
        """Update the baseline of an object that was serialized for a savepoint or commit.

        Raises UntrackedChange if the record contains the value of a cached property.
        """
        state = _comparable_state(obj)
        self._reject_cached_properties(obj, state)
        now = try_pickle(state)
        self._unlinked |= referenced_oids(self._baselines.get(obj._p_oid, b"")) - referenced_oids(now)
        self._baselines[obj._p_oid] = now

    def clear(self) -> None:
        self._baselines.clear()
        self._unlinked.clear()
        self._has_commit_hook, self._implicit_transaction = False, None

    def check(self) -> None:
        """Raise UntrackedChange if a loaded object has an untracked change. Runs before commits and savepoints."""
        manager = self._connection.transaction_manager
        # The failure that prevents the commit may itself be the reason for an untracked change.
        if manager is None or is_vetoed(manager.get()):
            return
        for oid, before in list(self._baselines.items()):
            obj = self._connection.cache.get(oid)
            if obj is None or obj._p_changed is None:
                continue
            state = _comparable_state(obj)
            self._reject_cached_properties(obj, state)
            if obj._p_changed or not before or (now := try_pickle(state)) == before:
                continue
            found = self._find_difference(obj, before, now)
            if found is not None and not self._is_removed(obj):
                raise UntrackedChange(self._format_untracked_change(obj, found))

    def _reject_cached_properties(self, obj: Persistent, state: Any) -> None:
        for name in state if type(state) is dict else ():
            kind = cached_property_kind(type(obj), name)
            if kind is not None and _is_attribute_stored(obj, name):
                raise UntrackedChange(
                    f"{self._describe(obj, (Step(name, False),))} is a {kind}, so its value would be "
                    f"stored and never recomputed: rename it to _v_{name.lstrip('_')}, which is not "
                    "stored"
                )

    def _find_difference(self, obj: Persistent, before: bytes, now: bytes) -> Difference | None:
        """Return the first difference between the stored parts of two pickled states of `obj`, or None."""
        if not now:
            return Difference((), None)
        classes = self._connection.db().classes
        then, new = (_split_state(obj, try_unpickle(each, classes)) for each in (before, now))
        for steps in dict.fromkeys((*then, *new)):
            both = steps in then and steps in new
            found = find_difference(then[steps], new[steps]) if both else Difference((), None)
            if found is not None and not (
                steps and not steps[0].is_key and not _is_attribute_stored(obj, steps[0].name)
            ):
                return Difference((*steps, *found.steps), found.changed)
        return None

    def _format_untracked_change(self, obj: Persistent, found: Difference) -> str:
        steps, changed = found
        cure = next((f"{cure}, or " for kind, cure in ADVICE_BY_TYPE if isinstance(changed, kind)), "")
        if not cure and hasattr(changed, "__dict__"):
            cure = f"derive {type(changed).__name__} from Persistent, or "
        again = f"reassign {self._format_path(obj, steps[:1])}" if steps else "set `_p_changed = True` on it"
        return (
            f"{self._describe(obj, steps)} was changed in place. The change is not tracked and would be "
            f"lost: {cure}{again} after each change"
        )

    def _describe(self, obj: Persistent, steps: Route) -> str:
        where, name = self._format_path(obj, steps), format_object(type(obj), obj._p_oid)
        return f"{where}, in {name}," if where else name

    def _format_path(self, obj: Persistent, steps: Route) -> str:
        """Format the path to a value in an object's state, starting at the root if loaded objects lead there."""
        route = find_route(self._connection, obj)
        if route is None:
            return format_route(steps).removeprefix("root")
        return format_route((*(step for step in route if step is not BTREE_NODE), *steps))

    def _is_removed(self, obj: Persistent) -> bool:
        """Return whether the transaction has removed the object from its container, like a job from a queue."""
        if find_route(self._connection, obj) is not None:
            return False
        get, unlinked = self._connection.cache.get, self._unlinked.copy()
        for oid, before in self._baselines.items():
            holder = get(oid)
            if holder is not None and holder._p_changed:
                unlinked |= referenced_oids(before) - referenced_oids(try_pickle(_comparable_state(holder)))
        return any(
            each is not None and find_route(self._connection, obj, start=each) is not None
            for each in map(get, unlinked)
        )


def _has_connection() -> bool:
    """Return whether the calling thread has its own connection or transaction."""
    manager = transaction.manager.manager
    return manager.registeredSynchs() or is_guarded(manager)


def _has_custom_getstate(obj: Persistent) -> bool:
    """Return whether the class defines `__getstate__`. Its result may vary over time, so it is not compared."""
    return isinstance(type(obj).__getstate__, FunctionType)


def _comparable_state(obj: Persistent) -> Any:
    if isinstance(obj, Broken):
        return None  # a broken object cannot be changed
    state = Persistent.__getstate__(obj) if _has_custom_getstate(obj) else obj.__getstate__()
    if type(state) is tuple and len(state) == 2 and type(state[1]) is dict:  # a class with slots
        state = {**(state[0] or {}), **state[1]}
    if _has_custom_getstate(obj):
        state = {name: part for name, part in (state or {}).items() if try_pickle(part)}
    return state


def _is_attribute_stored(obj: Persistent, name: Any) -> bool:
    if not _has_custom_getstate(obj):
        return True
    state = obj.__getstate__()
    return type(state) is not dict or name in state


def _split_state(obj: Persistent, state: Any) -> dict[Route, Any]:
    """Split a state into its top-level values, keyed by the step that leads from the object to each value."""
    if is_btree_node(obj):
        return {(step,): value for step, value in btree_children(obj, state) if step is not BTREE_NODE}
    if type(state) is not dict:
        return {(): state}
    inner = state.get("data") if is_container(obj) else None
    items = inner.items() if isinstance(inner, dict) else enumerate(inner or ())
    own = {(Step(name, False),): value for name, value in state.items() if value is not inner}
    return own | {(Step(key, True),): value for key, value in items}
