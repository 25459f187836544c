"""Automatic keys: integers from the database's oid allocator.

The allocator gives each client its own numbers, outside of any transaction. Writers therefore share no counter to
conflict over, and neither an abort nor an undo makes a number available again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from raftstorage.client.collections.index_set import IndexSet
from raftstorage.client.collections.sort_keys import sort_key
from raftstorage.client.objects.records.index_state import state_of


@contextmanager
def automatic_key(member: Any, name: str, find_key: Callable[[], int]) -> Iterator[None]:
    """Give a key to a member that has none, and reset the key if the block rejects the member."""
    if state_of(member).get(name) is not None:
        yield
        return
    setattr(member, name, find_key())
    try:
        yield
    except Exception:
        setattr(member, name, None)
        raise


def allocate_key(index_set: IndexSet, name: str) -> int:
    """Return the next number that no member has. Members may have keys that were set explicitly or imported."""
    is_ready = index_set.indexes[name].is_ready
    numbers = _unindexed_numbers(index_set, name)
    return next(number for number in numbers if is_ready or number not in index_set.collection)


def number_member(index_set: IndexSet, member: Any, name: str) -> None:
    """Give a key to a member that predates the automatic key. The index must contain all existing keys."""
    state_of(member)[name] = next(_unindexed_numbers(index_set, name))  # works without the member's class too
    member._p_changed = True


def _unindexed_numbers(index_set: IndexSet, name: str) -> Iterator[int]:
    numbers = map(int.from_bytes, iter(index_set.jar.snapshot.storage.new_oid, None))
    return (number for number in numbers if sort_key(number) not in index_set.trees[name])
