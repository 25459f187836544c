"""The migration state that is stored in the database.

The state consists of plain persistent mappings, so that any ZODB program can read it. While a step runs, its state
includes a bitmap of the objects that have already been migrated.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from persistent.mapping import PersistentMapping
from raftstorage.client.migrations.steps import Step
from raftstorage.client.objects import Connection

#: The key in the root object under which the mapping from step number to step state is stored.
ROOT_KEY = "raftstorage.migrations"

#: The number of oids per bitmap page (4 KB). Each transaction that sets bits in a page rewrites that page.
OIDS_PER_PAGE = 1 << 15


class StepState(NamedTuple):
    """The progress of one migration step.

    Attributes:
        number: The step's number.
        name: The name of the step's function, or "renamed" for a rename step.
        done: The time at which the step finished, or None if it has not finished.
        objects: The number of objects migrated so far.
        read: The number of records scanned so far.
        total: The approximate number of records to scan. The underlying field is `of`.
        is_waiting: Whether this process is waiting for another process that is running the step. The underlying
            field is `waits`.
    """

    number: int
    name: str
    done: datetime | None = None
    objects: int = 0
    read: int = 0
    of: int = 0
    waits: bool = False

    @property
    def total(self) -> int:
        return self.of

    @property
    def is_waiting(self) -> bool:
        return self.waits


def get_state(connection: Connection, number: int) -> Any:
    """Return the step's stored state mapping, or None if the step has not been started."""
    return connection.root().get(ROOT_KEY, {}).get(number)


def get_or_create_state(connection: Connection, step: Step, **initial: Any) -> Any:
    """Return the step's stored state mapping, creating it with the `initial` values if it does not exist."""
    states = connection.root().get(ROOT_KEY)
    if states is None:
        states = connection.root[ROOT_KEY] = PersistentMapping()
    found = states.get(step.number)
    if found is None:
        found = states[step.number] = PersistentMapping(name=step.name, done=None, objects=0, **initial)
    return found


def bookkeeping_oids(connection: Connection) -> set[bytes]:
    """Return the oids of the mappings that hold the migration state. Steps must not be applied to them."""
    states = connection.root().get(ROOT_KEY, {})
    visited = [state["visited"] for state in states.values() if "visited" in state]
    pages = (page for each in visited for page in each.values())
    return {each._p_oid for each in (states, *states.values(), *visited, *pages)}


def to_step_state(number: int, state: Any, *, waits: bool = False) -> StepState:
    read, of = state.get("read", 0), state.get("of", 0)
    return StepState(number, state["name"], state["done"], state["objects"], read, max(read, of), waits)


def list_states(connection: Connection, steps: Iterable[Step]) -> list[StepState]:
    """Return the states of `steps` and of any other steps recorded in the database, in order of number.

    Raises ValueError if the database has recorded a different step under the same number.
    """
    known = {number: to_step_state(number, state) for number, state in connection.root().get(ROOT_KEY, {}).items()}
    for step in steps:
        state = known.setdefault(step.number, StepState(step.number, step.name))
        if state.name != step.name:
            raise ValueError(
                f"{step}: the database has already recorded step {step.number} as {state.name}. Give "
                "the new step an unused number"
            )
    return [known[number] for number in sorted(known)]


class VisitedBitmap:
    """A persistent bitmap of the objects that a step has migrated.

    `pages` is a persistent mapping from page number to a mapping that holds the bits of OIDS_PER_PAGE oids.
    """

    def __init__(self, pages: Any) -> None:
        self._pages = pages

    def filter_unvisited(self, oids: Iterable[bytes]) -> list[bytes]:
        """Return the oids that are not marked as visited, without duplicates."""
        return [oid for oid in dict.fromkeys(oids) if not self._is_visited(oid)]

    def _is_visited(self, oid: bytes) -> bool:
        page, offset = divmod(int.from_bytes(oid), OIDS_PER_PAGE)
        found = self._pages.get(page)
        return found is not None and bool(found["bits"][offset >> 3] >> (offset & 7) & 1)

    def add(self, oids: Sequence[bytes]) -> None:
        marked = defaultdict(list)
        for oid in oids:
            page, offset = divmod(int.from_bytes(oid), OIDS_PER_PAGE)
            marked[page].append(offset)
        for page, offsets in marked.items():
            found = self._pages.get(page)
            if found is None:
                found = self._pages[page] = PersistentMapping()
            bits = bytearray(found.get("bits") or OIDS_PER_PAGE >> 3)
            for offset in offsets:
                bits[offset >> 3] |= 1 << (offset & 7)
            found["bits"] = bytes(bits)
