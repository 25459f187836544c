"""Merges two concurrent changes of a BTree bucket. The outcome is that of BTrees' own merge, with two exceptions.

BTrees compares values with `<` and `==`, which causes both exceptions:

1. BTrees takes a change from `1` to `True` for no change, and drops it. Such a merge is refused, even if both
   transactions made the same change: each may have incremented a field that `==` ignores.
2. BTrees fails on values that cannot be ordered, such as dicts. Such a bucket is merged by an exact comparison,
   unless an item with a persistent reference was changed or deleted, or the sharing of a mutable object between
   keys has changed. An undo never uses this merge.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache, partial
from itertools import chain, pairwise, starmap
from typing import Any

from raftstorage.client.zodb.merging.value_comparison import Comparer, Parts, ReferenceFormat

#: Takes the original state, the state that the other transaction committed, and the new state.
Resolver = Callable[[Any, Any, Any], Any]
Item = tuple[Any, Any]
#: An original item, a transaction's item that the merge did not take, and the merged item unless it was deleted.
Discarded = tuple[Item, Item | None, Item | None]

#: The mappings whose values are objects or floats. BTrees compares integer values exactly.
_MAPPING_CLASS = re.compile(r"BTrees\.[IOLUQ][OF]BTree\.[IOLUQ][OF](Bucket|BTree)(?:Py)?")
#: A subclass that overrides one of these methods has its own rules or its own format.
_STATE_METHODS = ("_p_resolveConflict", "__getstate__", "__setstate__")

#: The keys that can always be compared with their copies.
_PLAIN_KEY_TYPES = frozenset({int, str, bytes})

#: The number under which all untouched items count as one, because the sharing between them is unchanged.
_UNTOUCHED = -1

_is_undoing = ContextVar("is_undoing", default=False)


class MergeRefused(Exception):
    """The changes of a bucket conflict."""


@contextmanager
def merging_for_undo(is_undo: bool = True) -> Iterator[None]:
    """Merge only the buckets that BTrees merges. `tryToResolveConflict` has no argument that could pass this on.

    An undo can move the boundary between two buckets past a key that was added later, so each further merge would
    be a further way to corrupt a tree.
    """
    token = _is_undoing.set(is_undo)
    try:
        yield
    finally:
        _is_undoing.reset(token)


def find_resolver(instance: object, references: ReferenceFormat) -> Resolver | None:
    """Return the function that merges the states of `instance`, or None if its class cannot merge."""
    resolve: Resolver | None = getattr(instance, "_p_resolveConflict", None)
    cls: type = type(instance)
    if resolve is None or (kind := mapping_kind(cls)) is None:
        return resolve
    return partial(_merge_trees if kind == "BTree" else _merge_buckets, resolve, references)


@lru_cache(1024)
def mapping_kind(cls: type) -> str | None:
    """Return "Bucket" or "BTree" if this module merges the states of `cls`, and otherwise None."""
    for base in cls.__mro__:
        if match := _MAPPING_CLASS.fullmatch(f"{base.__module__}.{base.__name__}"):
            return match[1] if all(getattr(cls, name) is getattr(base, name) for name in _STATE_METHODS) else None
    return None


def merges_with_itself(cls: type, state: Any) -> bool:
    """Return whether three identical records with this state are known to merge, without a comparison of items.

    A text index stores the buckets of common words again without changing them. Even identical records conflict if
    they are interior nodes or empty buckets, or if their keys cannot be compared. An undo is left to BTrees.
    """
    if (kind := mapping_kind(cls)) is None or _is_undoing.get():
        return False
    if kind == "BTree":
        state = state[0][0] if state and len(state) == 1 else None
    return bool(state and state[0]) and _PLAIN_KEY_TYPES.issuperset(map(type, state[0][::2]))


def _merge_trees(resolve: Resolver, references: ReferenceFormat, *states: Any) -> Any:
    """Merge the states of a tree. The state of a tree with one inline bucket is `((bucket_state,),)`."""
    if any(state is not None and len(state) != 1 for state in states):
        return resolve(*states)  # BTrees refuses to merge interior nodes

    def resolve_buckets(*buckets: Any) -> Any:
        return resolve(*(bucket and ((bucket,),) for bucket in buckets))[0][0]

    buckets = (state and state[0][0] for state in states)
    return ((_merge_buckets(resolve_buckets, references, *buckets),),)


def _merge_buckets(resolve: Resolver, references: ReferenceFormat, *states: Any) -> Any:
    """Merge the states of a bucket. A state is None, or `(key, value, key, ...)` and an optional next bucket."""
    comparer = Comparer(references)
    try:
        merged = resolve(*states)
    except Exception as error:  # its type does not show whether a comparison of values caused the error
        if _is_undoing.get():
            raise MergeRefused(f"BTrees cannot merge the undo: {error!r}") from error
    else:
        if _drops_change(comparer, *map(_read_items, (*states, merged))):
            raise MergeRefused(
                "cannot merge the bucket: a value was replaced with one that compares equal, such as 1 with True, "
                "and BTrees would lose that change"
            )
        return merged
    return _merge_exactly(resolve, comparer, states)


def _read_items(state: Any) -> list[Item]:
    return list(zip(state[0][::2], state[0][1::2], strict=True)) if state else []


def _match_keys(old: list[Item], new: list[Item], start: int = 0) -> list[int | None]:
    """Return `start` plus the position in `new` of each key of `old`, or None for a key that was deleted."""
    positions: list[int | None] = []
    at, end = 0, len(new)
    for key, _ in old:  # keys need not be hashable
        if at == end or new[at][0] != key:
            while at < end and _is_before(new[at][0], key):
                at += 1
            if at == end or _is_before(key, new[at][0]):
                positions.append(None)
                continue
        positions.append(start + at)
        at += 1
    return positions


def _is_before(key: Any, other: Any) -> bool:
    return other is not None and (key is None or key < other)  # BTrees sorts None first


def _drops_change(comparer: Comparer, old: list[Item], *others: list[Item]) -> bool:
    """Return whether BTrees' merge has lost a change. `others` are their items, our items and the merged items."""
    theirs: list[Discarded] = []
    ours: list[Discarded] = []
    changed_keys, merged_keys = [], []
    columns = ([None if at is None else items[at] for at in _match_keys(old, items)] for items in others)
    for was, their, our, merged in zip(old, *columns, strict=True):
        if not (their and our and merged):
            (theirs if their else ours).append((was, their or our, None))
            continue
        if was[1] is their[1] and type(was[0]) is type(their[0]) is type(our[0]) in (int, str):
            continue  # an unchanged reference or constant, which needs no pickle
        # BTrees creates new objects for float values.
        if merged[1] is our[1] or (type(merged[1]) is float and repr(merged[1]) == repr(our[1])):
            theirs.append((was, their, merged))
            key = our[0]
        else:
            ours.append((was, our, merged))
            key = their[0]
        # BTrees' Python code returns the original key for an equal new key.
        if key is not merged[0] and not type(key) is type(merged[0]) is int:
            changed_keys.append(key)
            merged_keys.append(merged[0])
    if (ours and not comparer.is_identical(*_transpose(ours))) or (
        merged_keys and not comparer.is_identical(changed_keys, merged_keys)
    ):
        return True
    if not theirs:
        return False
    # Comparing all items together is faster, and also compares the sharing between them.
    originals, discarded = _transpose(theirs)
    (found,), (parts,) = comparer.dump_each([discarded])
    if found != comparer.dump(originals) and not comparer.is_identical(originals, discarded):
        return True
    return _has_lost_sharing(comparer, others[0], theirs, parts)


def _transpose(rows: list[Discarded]) -> tuple[list[Item], list[Item | None]]:
    """Return the original items and the discarded items."""
    return [row[0] for row in rows], [row[1] for row in rows]


def _has_lost_sharing(comparer: Comparer, items: list[Item], rows: list[Discarded], parts: Parts) -> bool:
    """Return whether an item that the merge took shares a mutable object with an item that it took from elsewhere.

    `items` are one transaction's items, `rows` has those that were discarded, and `parts` has their parts.
    """
    discarded = {id(row[1]) for row in rows}
    _, (taken,) = comparer.dump_each([[item for item in items if id(item) not in discarded]])
    if not (shared := {key for key in taken if key in parts and comparer.is_mutable(taken[key][1])}):
        return False
    for _, item, merged in rows:
        (one, other), (had, has) = comparer.dump_each((item, merged))
        if shared.intersection(had).difference(has) and (one == other or comparer.is_identical(item, merged)):
            return True
    return False


def _merge_exactly(resolve: Resolver, comparer: Comparer, states: Sequence[Any]) -> Any:
    """Merge by BTrees' rules, with a number instead of each value. Only an unchanged item keeps its number."""
    if len({id(state[1]) if state and len(state) > 1 else None for state in states}) > 1:
        raise MergeRefused("the bucket has a different next bucket")
    old, theirs, ours = map(_read_items, states)
    items = [*old, *theirs, *ours]  # an item's initial number is its position in this list
    starts = 0, len(old), len(old) + len(theirs), len(items)
    numbers = list(range(len(items)))
    # For each original key, the positions of its items in the three states.
    columns = range(len(old)), _match_keys(old, theirs, starts[1]), _match_keys(old, ours, starts[2])
    rows: list[Any] = list(zip(*columns, strict=True))
    untouched, untouched_parts = _find_untouched(comparer, items, rows)
    for was, their, our in untouched:
        numbers[their] = numbers[our] = was

    rest = sorted(set(range(len(items))).difference(*untouched))
    dumps = comparer.dump_each(items[at] for at in rest)
    pickles, parts = dict(zip(rest, dumps[0], strict=True)), dict(zip(rest, dumps[1], strict=True))
    origins = {}  # the position of the original item that has the same key
    for was, *changed in (rows[at] for at in rest if at < len(old)):
        for at in changed:
            if at is not None:
                origins[at] = was
                if pickles[was] == pickles[at] or comparer.is_identical(items[was], items[at]):
                    numbers[at] = was
                    continue
            if comparer.has_reference(parts[was]):
                # The other transaction may have changed that object and stored the same item again.
                raise MergeRefused("an item with a persistent reference was changed or deleted")

    def number_values(state: Any, start: int, end: int) -> Any:
        numbered = list(state[0])
        numbered[1::2] = numbers[start:end]
        return tuple(numbered), *state[1:]

    spans = list(pairwise(starts))
    merged, *next_bucket = resolve(
        *(state and number_values(state, *span) for state, span in zip(states, spans, strict=True))
    )
    chosen = list(map(int, merged[1::2]))
    # The parts of each item of the three states and of the result. The result has the original untouched items.
    versions = [
        {origins.get(at, at): parts[at] for at in rest if at in positions} | {_UNTOUCHED: common}
        for common, positions in zip(
            (*untouched_parts, untouched_parts[0]), (*starmap(range, spans), set(chosen)), strict=True
        )
    ]
    first, *others = (_describe_sharing(comparer, each) for each in versions)
    if any(each != first for each in others):
        raise MergeRefused("the sharing of a mutable object between keys has changed")
    # Take the keys from the items too, because BTrees' Python code returns the original key for an equal new key.
    return tuple(chain.from_iterable(map(items.__getitem__, chosen))), *next_bucket


def _find_untouched(comparer: Comparer, items: list[Item], rows: list[Any]) -> tuple[list[Any], list[Parts]]:
    """Return rows whose items neither transaction has changed, and the parts of these items in each state.

    One pickle of many items costs far less than a pickle of each. `==` only selects the items for that pickle.
    """
    candidates = []
    for row in rows:
        if None not in row:
            value = items[row[0]][1]
            cls: Any = type(value)
            try:
                if items[row[1]][1] == value == items[row[2]][1] or cls.__eq__ is object.__eq__:
                    candidates.append(row)
            except Exception:  # noqa: S112 - references and the application's classes may refuse a comparison
                continue
    columns = ([part for row in candidates for part in items[row[state]]] for state in range(3))
    pickles, parts = comparer.dump_each(columns)
    return (candidates, parts) if pickles[0] == pickles[1] == pickles[2] else ([], [{}, {}, {}])


def _describe_sharing(comparer: Comparer, items: dict[int, Parts]) -> list[list[tuple[int, int]]]:
    """Return where each mutable object that several items share occurs: in which item, and as which part of it."""
    seen: set[int] = set()
    shared: set[int] = set()
    for number, parts in items.items():
        shared.update(key for key in parts.keys() & seen if comparer.is_mutable(parts[key][1]))
        if number != _UNTOUCHED:  # the last and largest item
            seen.update(parts)
    if not shared:
        return []
    places: dict[int, list[tuple[int, int]]] = {key: [] for key in shared}
    for number, parts in items.items():
        mutable = (id(part) for _, part in sorted(parts.values()) if comparer.is_mutable(part))
        for position, key in enumerate(mutable):
            if key in shared:
                places[key].append((number, position))
    return sorted(map(sorted, places.values()))
