"""Resolves write conflicts by calling `_p_resolveConflict(old, committed, new)` on the object's class.

References are not followed: the three states contain `PersistentReference` placeholders instead of objects. For a
member of a collection, the index entries in its state are merged as well.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from io import BytesIO
from numbers import Number
from typing import Any

from ..zodb import Broken, POSException
from ..zodb.pickles import Pickler, replace_fallback_names
from .classes import ClassResolver
from .index_state import (
    INDEXED,
    PART_OF,
    TEXT_INDEX,
    WANTED_BY,
    IndexEntries,
    attributes_in,
    changed_indexes,
    decode_entries,
    encode_entries,
    indexes_on,
    merge_entries,
    owner_oid,
)
from .serialize import Unpickler

State = dict[str, Any]

#: The value of an attribute that a state does not have. Such an object uses its class's default, not None.
_MISSING = object()

log = logging.getLogger(__name__)


def is_member(state: Any) -> bool:
    """Return whether a pickled state belongs to a member of a collection."""
    return INDEXED in attributes_in(state)


def merge_member_states(
    read: Callable[[], tuple[State, State, State]], resolve: Callable[[State, State, State], State] | None
) -> State | None:
    """Merge two concurrent changes to a collection member. Returns None if they conflict.

    Args:
        read: Returns the original state, the state that the other transaction committed, and the new state.
        resolve: The class's `_p_resolveConflict`. It is needed only if both transactions changed attributes, and
            not just the contents of an indexed list or mapping.
    """
    old, theirs, ours = read()
    if not all(type(state) is dict and is_member(state) for state in (old, theirs, ours)):
        return None
    if not _changed_attributes(old, ours):
        state = theirs
    elif not _changed_attributes(old, theirs):
        state = ours
    elif resolve is None:
        return None
    else:
        state = _resolve_with_backlinks(resolve, old, theirs, ours)
        old, theirs, ours = read()  # read the states again, because `resolve` may have modified them
    return _merge_index_state(state, old, theirs, ours)


def _resolve_with_backlinks(resolve: Callable[..., Any], *states: Any) -> Any:
    """Call `_p_resolveConflict`, and keep the object's backlinks, which its class does not know about.

    Raises ConflictError if one transaction has added a backlink, because the other has not followed it.
    """
    old, theirs, ours = (
        {name: attributes[name] for name in (PART_OF, WANTED_BY) if name in attributes}
        for attributes in map(attributes_in, states)
    )
    if not old == theirs == ours:
        raise POSException.ConflictError("a collection has started to track the object")
    state = resolve(*states)
    attributes_in(state).update(old)
    return state


def _merge_index_state(state: State, old: State, theirs: State, ours: State) -> State | None:
    """Return `state` with the index entries of both transactions merged into it.

    Returns None if the merged entries might not match the merged attributes.
    """
    before, entries_theirs, entries_ours = (decode_entries(each[INDEXED]) for each in (old, theirs, ours))
    if not before.keys() == entries_theirs.keys() == entries_ours.keys():
        return None
    changed_theirs, changed_ours = _changed_attributes(old, theirs), _changed_attributes(old, ours)
    changed = changed_theirs | changed_ours | _changed_attributes(old, state)  # `resolve` may derive attributes
    merged_entries: dict[int, IndexEntries] = {}
    for collection, old_entries in before.items():
        reindexed_theirs, reindexed_ours = (
            changed_indexes(old_entries, entries_theirs[collection]),
            changed_indexes(old_entries, entries_ours[collection]),
        )
        if reindexed_theirs & reindexed_ours:
            return None
        for name in changed:
            values = [each.get(name, _MISSING) for each in (state, theirs, ours)]
            indexes = indexes_on(name, old_entries)
            if not indexes and (TEXT_INDEX not in old_entries or all(isinstance(each, Number) for each in values)):
                continue
            reindexed, other = (
                (reindexed_theirs, entries_ours) if name in changed_ours else (reindexed_ours, entries_theirs)
            )
            kept = values[2 if name in changed_ours else 1]
            if (
                (name in changed_theirs and name in changed_ours)
                or not _is_same(values[0], kept)
                or reindexed & {*indexes, TEXT_INDEX}
                or _may_be_indexed_container(kept, other[collection].get(name), TEXT_INDEX in old_entries)
            ):
                return None
        merged_entries[collection] = merge_entries(
            old_entries, entries_theirs[collection], entries_ours[collection]
        )
    return {**state, INDEXED: encode_entries(owner_oid(ours[INDEXED]), merged_entries)}


def _may_be_indexed_container(value: Any, entry: Any, has_text_index: bool) -> bool:
    """Return whether `value` may be a persistent list or mapping whose items are indexed in `entry`.

    A change to such a container stores the member again without changing its attributes, so comparing attributes
    does not detect the change.
    """
    if has_text_index and isinstance(value, list | tuple):  # text can be nested at any depth
        return any(_may_be_indexed_container(item, entry, has_text_index) for item in value)
    return hasattr(value, "oid") and not (entry and type(entry[0]) is int)


def _changed_attributes(old: State, new: State) -> set[str]:
    """Return the names of the attributes that differ between two states, ignoring the index entries."""
    names = (old.keys() | new.keys()) - {INDEXED}
    return {name for name in names if not _is_same(old.get(name, _MISSING), new.get(name, _MISSING))}


def _is_same(one: Any, other: Any) -> bool:
    """Return whether two values are interchangeable.

    Equality is not enough: `Decimal("1.0")` equals `Decimal("1.00")`, and a class's `__eq__` may ignore
    attributes. References to different objects raise ValueError, and count as different.
    """
    if one is other:
        return True
    try:
        return type(one) is type(other) and bool(one == other) and _dump_value(one) == _dump_value(other)
    except ValueError:
        return False


def _dump_value(value: Any) -> bytes:
    """Pickle a value for comparison. The result does not depend on shared parts or on the order of a set."""

    def persistent_id(part: Any) -> Any:
        if type(part) in (set, frozenset):
            return type(part).__name__, sorted(map(_dump_value, part))
        return _persistent_id(part)

    file = BytesIO()
    pickler = Pickler(file, persistent_id)
    pickler.fast = True  # disables the memo; a cyclic value raises ValueError
    pickler.dump(value)
    return file.getvalue()


class PersistentReference:
    """A placeholder for a persistent object in a state that is passed to `_p_resolveConflict`.

    `klass` is the object's class if the reference includes it, and None otherwise.
    """

    def __init__(self, reference: Any) -> None:
        self.reference = reference
        self.weak = False
        self.database_name = self.klass = None
        if type(reference) is tuple:
            self.oid, self.klass = reference
        elif type(reference) is not list:
            self.oid = reference
        elif reference[0] == "m":
            self.database_name, self.oid, self.klass = reference[1]
        elif reference[0] == "n":
            self.database_name, self.oid = reference[1]
        else:
            self.weak = True
            self.oid, self.database_name = (*(reference[1] if len(reference) > 1 else reference), None)[:2]

    def __eq__(self, other: object) -> bool:
        if self is other:
            return True
        if isinstance(other, PersistentReference) and not (self.weak or other.weak):  # noqa: SIM102
            if (self.oid, self.database_name) == (other.oid, other.database_name):
                return True
        raise ValueError("can't reliably compare against different PersistentReferences")

    __hash__ = None  # type: ignore[assignment]

    def __lt__(self, other: object) -> bool:
        return not self == other

    __gt__ = __lt__

    def __le__(self, other: object) -> bool:
        return self == other

    __ge__ = __le__

    def __repr__(self) -> str:
        return f"<reference to {self.reference!r}>"


class _StateReader:
    """Unpickles several states of one object, using the same placeholder for equal references in all states."""

    def __init__(self, classes: ClassResolver) -> None:
        self._classes = classes
        self._references: dict[Any, PersistentReference] = {}

    def read(self, data: bytes) -> tuple[Any, Any]:
        """Return the class metadata and the state of a record."""
        unpickler = Unpickler(data, self._classes.find, self._persistent_load)
        return unpickler.load(), unpickler.load()

    def _persistent_load(self, reference: Any) -> PersistentReference:
        key = tuple(reference) if type(reference) is list else reference
        return self._references.setdefault(key, PersistentReference(reference))


class ConflictResolver:
    """A replacement for a storage's `tryToResolveConflict` that takes the storage as its first argument."""

    def __init__(self, classes: ClassResolver) -> None:
        self._classes = classes

    def __call__(
        self, storage: Any, oid: bytes, committed: bytes, base: bytes, data: bytes, committed_data: bytes = b""
    ) -> bytes:
        """Return the merged record. Raises ConflictError if the conflict cannot be resolved."""
        states = _StateReader(self._classes)
        try:
            meta, new = states.read(data)
            resolve: Any = getattr(self._classes.instantiate(meta), "_p_resolveConflict", None)
            if resolve is not None or is_member(new):
                old, theirs = storage.loadSerial(oid, base), committed_data or storage.loadSerial(oid, committed)

                def read() -> Any:
                    return tuple(states.read(record)[1] for record in (old, theirs, data))

                found = read()
                state = (
                    merge_member_states(read, resolve)
                    if any(map(is_member, found))
                    else _resolve_with_backlinks(resolve, *found)
                )
                if state is not None:
                    return _dump_record(meta, state)
        # Report every failure as a ConflictError, the only error that the application can retry.
        except Exception as error:
            # Without ZODB, BTrees raises its own conflict error class.
            if isinstance(error, POSException.ConflictError) or type(error).__name__ == "BTreesConflictError":
                log.debug("object %s: conflict could not be resolved: %s", oid.hex(), error)
            else:
                log.exception("object %s: conflict resolution raised an exception", oid.hex())
        raise POSException.ConflictError(oid=oid, serials=(committed, base), data=data)


def _dump_record(meta: Any, state: Any) -> bytes:
    file = BytesIO()
    pickler = Pickler(file, _persistent_id)
    pickler.dump(meta)
    pickler.dump(state)
    return replace_fallback_names(file.getvalue())


def _persistent_id(value: Any) -> Any:
    if type(value) is not PersistentReference:
        return None
    reference, klass = value.reference, value.klass
    if not (isinstance(klass, type) and issubclass(klass, Broken)):
        return reference
    named = klass.__module__, klass.__name__  # refer to a missing class by name
    return (value.oid, named) if type(reference) is tuple else ["m", (value.database_name, value.oid, named)]
