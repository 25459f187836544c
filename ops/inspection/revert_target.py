"""Resolves the target of `raftstorage revert`, and reinserts a deleted target into its container."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from persistent import Persistent
from raftstorage.client import Connection
from raftstorage.client.collections import Collection
from raftstorage.client.objects.history.revert_plan import (
    ZOPE_REFUSAL,
    ZOPE_ROOT_KEY,
    RevertPlan,
    is_zope_database,
)
from raftstorage.client.objects.records.graph import find_ancestors, load_record, read_edges
from raftstorage.client.storage.read.prefetch import PathStep, resolve_path
from raftstorage.client.zodb import Broken
from raftstorage.ops.output.errors import CommandError

_USE_UNDO = "or reverse the transaction with `raftstorage undo`"


class RevertTarget:
    """An object named by a dotted path or by `0x` and its oid. Raises CommandError if it cannot be reverted.

    Attributes:
        oid: The object that the name led to in the past.
        has_path: The target was named by its path, and not by its id.
        ancestors: The objects between the root and the target: now, and with a path also in the past.
        is_detached: The path no longer leads to the object.
        replaces: The path now leads to something else, which `attach` replaces.
    """

    def __init__(self, connection: Connection, past: Connection, name: str) -> None:
        self._connection = connection
        self._past = past
        self._name = name
        self.is_detached = self.replaces = False
        self._former_ancestors: set[bytes] = set()
        if not name:  # An unset shell variable must not revert the whole database.
            raise ValueError("the path is empty: name the object to revert, or give 0x0 for the whole database")
        self.has_path = not name.startswith("0x")
        if self.has_path:
            self._find_by_path()
        else:
            self._find_by_oid()

    def _find_by_oid(self) -> None:
        try:
            self.oid = int(self._name, 16).to_bytes(8)
        except (ValueError, OverflowError):
            raise ValueError(f"invalid object id {self._name}: expected up to 16 hexadecimal digits") from None
        then, now = (find_ancestors(each, self.oid) for each in (self._past, self._connection))
        if then and not now:
            raise CommandError(
                f"cannot revert {self._name}: it has been deleted, and an object id does not say where to put it "
                f"back. Name it by its path, revert its container, {_USE_UNDO}"
            )
        self.ancestors = now - then  # `plan_revert` looks for proof of the past ancestors

    def _find_by_path(self) -> None:
        name, root = self._name, self._past.root()
        then, rest = resolve_path(root, name)
        is_below_application = name.startswith(f"{ZOPE_ROOT_KEY}.") or (bool(rest) and not then)
        if is_below_application and is_zope_database(self._past):
            raise CommandError(ZOPE_REFUSAL)
        found = then[-1].value if then else root
        if rest and isinstance(found, Broken):
            raise CommandError(
                f"cannot look up {rest} in {name}: the class {type(found).__module__}.{type(found).__name__} "
                "cannot be imported. Run the command where the application is installed, or give an object id"
            )
        if rest and isinstance(found, Collection):
            raise CommandError(
                f"cannot look up {rest} in {name}: a path cannot name a member of a collection. Give the member's "
                "object id instead"
            )
        if rest:
            raise CommandError(f"{name} did not exist at that time")
        if not isinstance(found, Persistent):
            raise CommandError(f"{name} is not a persistent object: revert the object that contains it")
        self.oid = found._p_oid
        self._then, self._now = then, resolve_path(self._connection.root(), name)[0]
        holders = self._now[: len(then) - 1]
        self.ancestors = _oids(then[:-1]) | _oids(holders)
        self._former_ancestors = _oids(then[:-1]) - _oids(holders)
        self.is_detached = bool(then) and self.oid not in _oids(self._now[len(then) - 1 :])
        self.replaces = self.is_detached and len(self._now) >= len(then)

    def check_attachable(self, plan: RevertPlan) -> None:
        """Raise CommandError unless the object will be consistent with its container after `plan` is applied."""
        name = self._name
        if self._former_ancestors & plan.boundary:
            raise CommandError(
                f"cannot revert {name}: it refers to a container that is no longer on its path. Revert that "
                f"container, {_USE_UNDO}"
            )
        if not self.is_detached:
            return
        then, holders = self._then, self._now[: len(self._then) - 1]
        parent = ".".join(str(step.key) for step in then[:-1]) or "the root"
        if [step.key for step in holders] != [step.key for step in then[:-1]]:
            raise CommandError(f"{parent} no longer exists: revert it instead")
        holder = holders[-1].value if holders else self._connection.root()
        # A private attribute usually holds the internals of a container that also maintains a count or an order.
        is_private = any(not step.is_item and str(step.key).startswith("_") for step in holders[-1:])
        if is_private or not then[-1].is_item or isinstance(holder, Sequence):
            raise CommandError(
                f"cannot put {name} back: only an item of a mapping can be inserted again, through the mapping's "
                f"public interface. Revert {parent}, {_USE_UNDO}"
            )
        if self._has_moved():
            raise CommandError(
                f"cannot revert {name}: it has been moved to another container. Move it back first, {_USE_UNDO}"
            )

    def _has_moved(self) -> bool:
        current = load_record(self._connection, self.oid)
        parents = read_edges(current).parents if current else []
        if not parents or parents == read_edges(self._past.load(self.oid)[0]).parents:
            return False
        return bool(find_ancestors(self._connection, self.oid))

    def attach(self, reverted: Any) -> None:
        """Insert the reverted object at its path."""
        holders = [self._connection.root(), *(step.value for step in self._now[: len(self._then) - 1])]
        try:
            holders[-1][self._then[-1].key] = reverted
        except (TypeError, KeyError, ValueError) as error:
            raise CommandError(
                f"cannot put {self._name} back: its container raised {error!r}. Revert the container, {_USE_UNDO}"
            ) from None
        if not isinstance(holders[-1], Persistent):  # a plain dictionary does not report its changes
            next(each for each in reversed(holders) if isinstance(each, Persistent))._p_changed = True


def _oids(steps: list[PathStep]) -> set[bytes]:
    return {step.value._p_oid for step in steps if isinstance(step.value, Persistent)}
