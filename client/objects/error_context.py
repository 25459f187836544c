"""Adds context to errors: an object's class and oid, its path from the root, and advice.

The path is normally found by searching only the objects that are already loaded.
"""

from __future__ import annotations

import io
import pickle
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from typing import Any, NamedTuple

from persistent import Persistent
from persistent.wref import WeakRef
from raftstorage.client.objects.interfaces import ObjectReader
from raftstorage.client.objects.records.btrees import is_tree
from raftstorage.client.storage.guards import is_btree_node
from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.records.pickles import Pickler
from raftstorage.proto.tids import Z64

#: The number of values to visit when searching for an object's path. This takes a few milliseconds.
MAX_PATH_SEARCH_VALUES = 10_000

#: A lower limit for the path search after a conflict, because conflicts can be frequent.
MAX_CONFLICT_SEARCH_VALUES = 1000


def format_object(cls: type, oid: bytes | None) -> str:
    """Format an object's class and oid, such as "app.Car 0x1f"."""
    named = f"{cls.__module__}.{cls.__qualname__}"
    return f"new {named}" if oid is None else f"{named} 0x{int.from_bytes(oid):02x}"


def current_definition(cls: type) -> type:
    """Return the persistent class that currently has the name of `cls`. A notebook cell may have redefined it."""
    found = getattr(sys.modules.get(cls.__module__), cls.__qualname__, cls)
    return found if isinstance(found, type) and issubclass(found, Persistent) else cls


def format_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__


def foreign_object_error(obj: Any, connection: Any) -> Exception:
    """Return the error for storing a reference to an object that belongs to another connection."""
    other = obj._p_jar
    if getattr(other, "is_historical", False):
        how = (
            "a historical view. Use `connection.copy` to add a copy, or `connection.get(obj._p_oid)` to "
            "get its current version"
        )
    elif other.db() is connection.db():
        path = None if other.strict_checker is None else other.strict_checker.find_current_path(obj)
        found = f"connection.{path}" if path else "connection.get(obj._p_oid)"
        how = f"another connection or transaction. Get it from this connection, for example with `{found}`"
    else:
        how = (
            "another database. Use `connection.copy` to add a copy. To refer to it, open both "
            "databases with the same `databases`, and get it from `connection.get_connection(name)`"
        )
    return POSException.InvalidObjectReference(
        f"{format_object(type(obj), obj._p_oid)} cannot be stored here: it belongs to {how}"
    )


class CannotBeStored(pickle.PicklingError, TypeError):
    """Part of an object's state cannot be pickled. The message names the object and the attribute."""


def unpicklable_error(obj: Any, state: Any, error: Exception) -> CannotBeStored:
    """Return the error for an object that could not be pickled."""
    path = _find_unpicklable_path(state)
    where = f", in {path}" if path else ""
    reason = "it is nested too deeply" if isinstance(error, RecursionError) else format_error(error)
    if "not the same object" in reason:
        reason += ". The class has been redefined: create the object again, or close and reopen the database"
    return CannotBeStored(f"{format_object(type(obj), obj._p_oid)} cannot be stored{where}: {reason}")


def _find_unpicklable_path(state: Any, depth: int = 3) -> str:
    """Return the path to the value in `state` that cannot be pickled, such as `.engine['lock']`."""
    is_mapping = isinstance(state, Mapping)
    for key, part in state.items() if is_mapping else enumerate(state if isinstance(state, list | tuple) else ()):
        try:
            Pickler(io.BytesIO(), _persistent_id).dump(part)
        except Exception:
            name = f".{key}" if is_mapping and depth == 3 else f"[{key!r}]"
            return name + (_find_unpicklable_path(part, depth - 1) if depth else "")
    return ""


def _persistent_id(value: Any) -> Any:
    """Replace a persistent object with its class, the only part of it that is pickled into a referring record."""
    return current_definition(type(value)) if isinstance(value, Persistent | WeakRef) else None


class Step(NamedTuple):
    """One step of a route: a mapping key or list index if `is_key` is true, and otherwise an attribute name."""

    name: Any
    is_key: bool


Route = tuple[Step, ...]
#: The last step of a route that ends at an internal BTree node, which has no key or attribute name.
BTREE_NODE = Step(None, False)
#: The internal step from a collection to the BTree of its members. Applications never write it.
MEMBERS_STEP = Step("_members", False)


def find_route(
    connection: ObjectReader,
    target: object,
    max_values: int = MAX_PATH_SEARCH_VALUES,
    *,
    start: object = None,
    loads: bool = False,
) -> Route | None:
    """Return a shortest route to `target` from `start` or the root, or None if no route is found.

    The search visits at most `max_values` values. It skips unloaded objects unless `loads` is true.
    """
    if start is None:
        start = connection.get(Z64) if loads else connection.cache.get(Z64)
    if start is target:
        return ()
    seen = {id(start)}
    queue: deque[tuple[Any, Route]] = deque([(start, ())])
    budget = max_values
    while queue and budget > 0:
        value, route = queue.popleft()
        if loads and isinstance(value, Persistent):
            value._p_activate()
        for step, part in _children(value):
            budget -= 1
            if part is target:
                return (*route, step)
            if budget <= 0:
                break
            if id(part) not in seen and isinstance(part, Persistent | Mapping | list | tuple):
                seen.add(id(part))
                queue.append((part, route if step is BTREE_NODE else (*route, step)))
    return None


def add_route_note(
    error: BaseException, connection: ObjectReader, obj: object, max_values: int = MAX_PATH_SEARCH_VALUES
) -> None:
    """Add the object's path from the root to `error` as a note, if a path is found."""
    route = find_route(connection, obj, max_values)
    if route:
        error.add_note(f"the object is {format_route(route)}")


def format_route(route: Route) -> str:
    """Format a route as a Python expression, such as `root["cars"]["one"].engine`.

    A member of a collection is shown as `root["books"][...]`, because the route does not have the member's key.
    """
    if route[-1:] == (BTREE_NODE,):
        return f"a node of {format_route(route[:-1])}"
    text, steps = "root", iter(route)
    for step in steps:
        if step is MEMBERS_STEP:
            text += "[...]" if next(steps, None) else ""  # the next step is the member's internal id
        else:
            text += f"[{step.name!r}]" if step.is_key else f".{step.name}"
    return text


def format_dotted_path(route: Route) -> str | None:
    """Format a route as a dotted path for `raftstorage.client.prefetch`, such as `cars.one.engine`.

    Returns None if a dotted path cannot express the route.
    """
    names = [name for name, _ in route]
    are_plain = all(isinstance(name, str) and name not in ("", "*") and "." not in name for name in names)
    return ".".join(names) if are_plain else None


def is_container(value: Persistent) -> bool:
    """Return whether `value` is like a PersistentMapping or PersistentList, which keep their items in `data`."""
    return isinstance(value, Mapping) or hasattr(value, "append")


def _children(value: Any) -> Iterator[tuple[Step, Any]]:
    if isinstance(value, Persistent):
        if value._p_changed is None:  # do not load ghosts
            return
        if is_btree_node(value):
            yield from btree_children(value, value.__getstate__())
            return
        attributes = getattr(value, "__dict__", {})
        inner = attributes.get("data")
        if is_container(value):
            yield from _children(inner)
        for name, part in list(attributes.items()):
            if name == MEMBERS_STEP.name and type(part).__module__.startswith("raftstorage."):
                yield MEMBERS_STEP, part
            elif part is not inner:
                yield Step(name, False), part
    elif isinstance(value, Mapping):
        yield from ((Step(key, True), part) for key, part in list(value.items()))
    elif isinstance(value, list | tuple):
        yield from ((Step(number, True), part) for number, part in enumerate(value))


def btree_children(value: Any, state: Any) -> Iterator[tuple[Step, Any]]:
    """Yield the items or child nodes of one BTree node, without loading other nodes."""
    if state and is_tree(value) and len(state) > 1:
        yield from ((BTREE_NODE, child) for child in state[0][::2])
    elif state and hasattr(value, "values"):  # tree sets have keys only
        items = state[0][0][0] if is_tree(value) else state[0]
        yield from ((Step(key, True), part) for key, part in zip(items[::2], items[1::2], strict=True))


class _RecentCommits(threading.local):
    """The tids of the most recent transactions that the current thread has committed."""

    def __init__(self) -> None:
        self.tids: deque[bytes] = deque(maxlen=20)


_recent_commits = _RecentCommits()


def record_own_commit(tid: bytes) -> None:
    _recent_commits.tids.append(tid)


def explain_conflicts(phase: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
    """Decorate a commit phase of `TransactionChanges` to add explanatory notes to any ConflictError."""

    @wraps(phase)
    def explaining(changes: Any, transaction: Any) -> None:
        try:
            phase(changes, transaction)
        except POSException.ConflictError as error:
            _add_conflict_notes(error, changes._connection)
            raise

    return explaining


def _add_conflict_notes(error: Any, connection: Any) -> None:
    obj = connection.cache.get(error.oid) if error.oid else None
    if obj is not None:
        add_route_note(error, connection, obj, MAX_CONFLICT_SEARCH_VALUES)
    if error.serials and error.serials[0] in _recent_commits.tids:
        error.add_note(
            "this thread changed the object in another transaction while this transaction was open: "
            "pass the connection along, and make both changes in one transaction"
        )
    else:
        error.add_note(
            "another transaction committed first: retry this transaction, or use `db.run(function)`, which "
            "retries automatically"
        )
