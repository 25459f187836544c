"""Explicit prefetching: loads the objects along a path, or near an object, in few round trips."""

from __future__ import annotations

import copyreg
import inspect
from collections import UserDict, UserList
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from enum import Enum
from itertools import takewhile
from typing import Any, NamedTuple

from persistent import Persistent
from raftstorage.client.zodb import POSException
from raftstorage.proto.records import references

#: Maximum number of objects that one call loads.
MAX_OBJECTS = 100_000
WILDCARD = "*"
LEAF_TYPES = (str, bytes, int, float, type(None), type, Enum)

Steps = tuple[Any, ...]


class Name(str):
    """A component of a dotted path. It can match a mapping key, a list index or an attribute."""

    __slots__ = ()


class PathStep(NamedTuple):
    """A resolved step of a dotted path: `value` is the item or attribute `key` of `holder`."""

    holder: Any
    key: str | int
    is_item: bool
    value: Any


def prefetch(start: Any, *steps: Any, path: str = "", depth: int = 0) -> int:
    """Prefetch the objects along a path from `start`, or all objects within `depth` references of it.

    Each step takes one round trip, regardless of the number of objects. Objects that do not have the key or
    attribute of a step are skipped. For example, use `prefetch(root, "orders", 5, "customer")` or `prefetch(root,
    "orders.*.customer")`.

    Args:
        start: A persistent object that is in a database.
        *steps: Mapping keys, list indexes or attribute names. `...` selects all children of an object. A single
            string is treated as `path`.
        path: A dotted path, in which `*` selects all children.
        depth: The number of references to follow, instead of a path.

    Returns:
        The number of objects requested, at most 100,000.

    Raises:
        ValueError: `start` is not in a database, `depth` is negative, or more than one of `steps`, `path` and
            `depth` is given.
    """
    steps = to_steps(steps, path)
    if depth < 0 or (depth and steps):
        raise ValueError(f"invalid depth={depth}: pass either a path or a depth above 0")
    jar = start._p_jar
    if jar is None:
        raise ValueError("the object is not in a database yet: add it, and commit")
    return len(prefetch_by_depth(jar, start._p_oid, depth)) if depth else follow_steps(jar, start, steps)[1]


def to_steps(steps: Steps, path: str = "") -> Steps:
    """Return `steps`, or the parsed dotted path if the caller passed `path` or a single string."""
    if len(steps) == 1 and isinstance(steps[0], str):
        (path,), steps = steps, ()
    if path and steps:
        raise ValueError("pass either a path or steps, not both")
    return steps or tuple(... if name == WILDCARD else Name(name) for name in (path.split(".") if path else ()))


def follow_steps(jar: Any, start: Any, steps: Steps, limit: int = MAX_OBJECTS) -> tuple[list[Any], int]:
    """Prefetch along `steps`, up to `limit` objects.

    Returns the values at the end of the path, which may be ghosts, and the number of objects requested.
    """
    branches, count = [(start, steps)], 0
    while any(left for _, left in branches):
        there = [way for way in branches if not way[1]]
        branches = [found for value, left in branches if left for found in _apply_step(value, left)]
        ghosts = {each._p_oid: each for each, _ in branches if isinstance(each, Persistent) and each._p_jar is jar}
        branches = there + branches[: limit - count]
        count += min(len(ghosts), limit - count)
        jar.prefetch([each for each in ghosts.values() if each._p_changed is None][:MAX_OBJECTS])
    return [value for value, _ in branches], count


def prefetch_by_depth(jar: Any, start: bytes, depth: int) -> list[bytes]:
    """Prefetch the objects within `depth` references of oid `start`, and return their oids."""
    load = jar.load if hasattr(jar, "load") else jar._storage.load
    seen, level = {start: None}, [start]
    for _ in range(depth):
        found: list[bytes] = []
        for oid in level:
            for each in references(load(oid)[0]):
                if each not in seen and len(seen) <= MAX_OBJECTS:
                    seen[each] = None
                    found.append(each)
        jar.prefetch(found)
        level = found
    return list(seen)[1:]


def _apply_step(value: Any, steps: Steps) -> Iterator[tuple[Any, Steps]]:
    """Apply the first step to `value`, and yield each result together with the remaining steps."""
    step, left = steps[0], steps[1:]
    if step is ...:
        yield from ((each, left) for each in list_children(value))
    elif not isinstance(step, Name):
        found = (
            _get_item(value, step) if _is_mapping(value) or isinstance(step, int) else _get_attribute(value, step)
        )
        if found is not None:
            yield found, left
    elif resolved := _resolve_names(value, list(takewhile(_is_name, steps))):
        yield resolved[0].value, steps[resolved[1] :]


def _is_name(step: Any) -> bool:
    return step is not ...


def resolve_path(start: Any, path: str) -> tuple[list[PathStep], str]:
    """Follow a dotted path without wildcards. Return the steps that exist, and the unresolved rest of the path."""
    steps: list[PathStep] = []
    names = path.split(".") if path else []
    while resolved := _resolve_names(steps[-1].value if steps else start, names):
        steps.append(resolved[0])
        del names[: resolved[1]]
    return steps, ".".join(names)


def _resolve_names(holder: Any, names: list[str]) -> tuple[PathStep, int] | None:
    """Resolve one step, preferring an item to an attribute. Also return how many of `names` the step used."""
    for count in range(1, len(names) + 1):  # a key may contain dots
        name = ".".join(names[:count])
        if _is_mapping(holder) and (value := _get_item(holder, name)) is not None:
            return PathStep(holder, name, True, value), count
        if name.removeprefix("-").isdecimal() and (value := _get_item(holder, int(name))) is not None:
            return PathStep(holder, int(name), True, value), count
        if (value := _get_attribute(holder, name)) is not None:
            return PathStep(holder, name, False, value), count
    return None


def _get_item(value: Any, key: Any) -> Any:
    """Return `value[key]`, or None if there is no such item."""
    try:
        if _is_mapping(value):
            if key not in value:  # avoid `get`, which the application may override
                return None
            return value[key]
        if isinstance(value, Sequence) and not isinstance(value, LEAF_TYPES):
            return value[key]
    except POSException.POSError:  # do not hide a failure to load an object
        raise
    except (LookupError, TypeError, ValueError, OverflowError):  # a BTree rejects keys of the wrong type
        pass
    return None


def _get_attribute(value: Any, name: Any) -> Any:
    """Return a data attribute of `value`, or None if there is no such attribute."""
    if not isinstance(name, str) or name.startswith("_p_"):
        return None
    if name == "data" and isinstance(value, UserDict | UserList):  # PersistentMapping's internal item storage
        return None
    found = getattr(value, name, None)
    if isinstance(found, Persistent):  # `isroutine` is true for Zope's Acquisition wrappers
        return found
    return None if inspect.isroutine(found) or inspect.isclass(found) else found


def list_children(value: Any) -> Iterable[Any]:
    """Return the values of a mapping, the items of a collection, or the attribute values of any other object."""
    if isinstance(value, LEAF_TYPES):
        return ()
    if _is_mapping(value):
        return list(type(value).values(value))  # an instance attribute may shadow `values`
    if isinstance(value, Sequence | Set) or hasattr(type(value), "__iter__"):
        return list(value)
    if isinstance(value, Persistent):
        value._p_activate()
    slots = [name for name in copyreg._slotnames(type(value)) if hasattr(value, name)]  # type: ignore[attr-defined]
    attributes = {name: getattr(value, name) for name in slots} | getattr(value, "__dict__", {})
    return [each for name, each in attributes.items() if not name.startswith(("_p_", "_v_"))]


def _is_mapping(value: Any) -> bool:
    """Return whether `value` is a Mapping, or an application container whose class has the mapping methods."""
    return isinstance(value, Mapping) or all(
        inspect.isroutine(getattr(type(value), name, None))
        for name in ("keys", "values", "__contains__", "__getitem__")
    )
