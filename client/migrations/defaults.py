"""Stores the defaults that a load does not supply, such as `uuid4`, in the objects that steps have changed.

A later step may assign such a field wherever it is missing. The objects therefore wait in a tree in the step's
state until the last pending step has run, or until a step fails because it reads the field.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any

from BTrees.OOBTree import OOBTree
from raftstorage.client.migrations.state import ROOT_KEY, get_state
from raftstorage.client.objects import Connection
from raftstorage.client.objects.records.field_defaults import (
    MissingAttributeError,
    list_refused_fields,
    store_refused_fields,
)
from raftstorage.client.objects.transaction import ChangePosition

#: The number of objects that get their deferred defaults in one transaction.
BATCH_SIZE = 100
#: The number of a step's flushed objects that are loaded again before the cache may evict them.
OBJECTS_PER_FLUSH = 10_000


def iter_changed_objects(connection: Connection, since: ChangePosition) -> Iterator[Any]:
    """Yield the objects that a step has changed. Those that it has flushed need not fit in memory together."""
    pending, flushed = connection.changes().list_changes_since(since)
    yield from pending
    for count, oid in enumerate(flushed, 1):
        yield connection.get(oid)
        if count % OBJECTS_PER_FLUSH == 0:
            connection.flush()
            connection.cache.incrgc()


def store_or_defer_defaults(state: Any, changed: Iterable[Any], *, is_last: bool) -> None:
    """Give the changed objects their defaults if the step is the last, or else record them in its state."""
    for obj in changed:
        if is_last:
            store_refused_fields(obj)
        elif list_refused_fields(obj):
            state.setdefault("deferred", OOBTree())[obj._p_oid] = obj


def store_deferred_defaults(run: Callable[..., Any], only: MissingAttributeError | None = None) -> bool:
    """Store the defaults that steps have deferred, or only the field of an error.

    `run` runs one transaction. Returns whether any object has changed.
    """

    def list_steps(connection: Connection) -> list[int]:
        states = connection.root().get(ROOT_KEY, {}).items()  # A step's own rebuild may need its defaults.
        return [number for number, each in states if "deferred" in each and (each["done"] or "rebuild" in each)]

    def store_batch(step: int, after: bytes, connection: Connection) -> tuple[bytes | None, bool]:
        state = get_state(connection, step)
        batch = dict(islice(state.get("deferred", OOBTree()).items(after, excludemin=True), BATCH_SIZE))
        if not batch and only is None:
            state.pop("deferred", None)
        connection.prefetch(batch.values())
        return max(batch, default=None), sum(store_refused_fields(obj, only) for obj in batch.values()) > 0

    has_changed, note = False, "migrate: store default values"
    for step in run(list_steps, note):
        after = b""
        while after is not None:
            after, is_stored = run(partial(store_batch, step, after), note)
            has_changed |= is_stored
    return has_changed
