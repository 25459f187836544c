"""Detects object loads that would block an asyncio event loop, and warns or raises NotLoaded."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable
from typing import Any

from raftstorage.client.objects.error_context import (
    BTREE_NODE,
    Route,
    find_route,
    format_dotted_path,
    format_object,
    format_route,
)
from raftstorage.client.objects.interfaces import ObjectReader
from raftstorage.client.objects.records.btrees import is_interior_node
from raftstorage.client.zodb import POSException

log = logging.getLogger(__name__)

#: Warnings are limited because each warning searches for the object's path from the root.
MAX_WARNINGS_PER_TRANSACTION = 10


class NotLoaded(POSException.POSError):
    """An unloaded object was used in the event loop's thread. The message explains how to load it first."""


class LoadGuard:
    """Intercepts a connection's loads in the event loop's thread until `uninstall` is called.

    Args:
        strict: Raise NotLoaded instead of logging a warning. It is never raised in the middle of a change, which
            would be left half done.
        has_paths: Whether the paths of `AsyncConnection.load` start at this connection's root.
    """

    def __init__(self, connection: Any, *, strict: bool, has_paths: bool) -> None:
        self._connection = connection
        self._strict = strict
        self._has_paths = has_paths
        self._warnings_left = MAX_WARNINGS_PER_TRANSACTION
        self._snapshot: Any = connection.snapshot
        self._load: Callable[[bytes], tuple[bytes, bytes]] = self._snapshot.load
        if connection.load == self._load:  # otherwise it loads from a savepoint store, which calls the snapshot
            connection.load = self.load
        self._snapshot.load = self.load
        connection.is_shared = True

    def load(self, oid: bytes) -> tuple[bytes, bytes]:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return self._load(oid)
        cache = self._connection.cache  # BTrees cannot handle a failure to load an interior node.
        if self._strict and not self._connection.is_changing() and not is_interior_node(cache.get(oid), cache):
            what, advice = _describe_unloaded(self._connection, oid, self._has_paths)
            raise NotLoaded(f"{what} is not loaded, and loading it would block the event loop: {advice}")
        found = self._load(oid)
        if self._warnings_left:
            self._warnings_left -= 1
            missing = _describe_unloaded(self._connection, oid, self._has_paths)
            log.warning("%s was not loaded, and loading it blocked the event loop: %s", *missing)
        return found

    def uninstall(self) -> None:
        self._connection.is_shared = False
        del self._snapshot.load
        if self._connection.load == self.load:
            self._connection.load = self._load


def _describe_unloaded(connection: ObjectReader, oid: bytes, has_paths: bool) -> tuple[str, str]:
    """Return a description of an unloaded object with its path, and advice on how to load it."""
    obj = connection.cache.get(oid)
    if obj is None:
        return f"object 0x{oid.hex()}", "use `await connection.call(lambda connection: connection.get(oid))` first"
    route = find_route(connection, obj) if has_paths else None
    if route is None:
        return format_object(type(obj), oid), "pass it to `await connection.load(...)` first"
    what = f"{format_object(type(obj), oid)}, {format_route(route)},"
    if route[-1:] != (BTREE_NODE,):
        return what, f"use `await connection.{_format_load_call(route)}` first"
    tree = f"connection.{format_route(route[:-1])}"
    lookup = f"{tree}.get(key)" if hasattr(obj, "values") else f"key in {tree}"
    return what, (
        f"use `await connection.{_format_load_call(route[:-1], 'key')}` first, or access the BTree with `await "
        f"connection.call(lambda connection: {lookup})`"
    )


def _format_load_call(route: Route, *more: str) -> str:
    path = None if more else format_dotted_path(route)
    names = [name for name, _ in route] if path is None else [path]
    steps = [json.dumps(name, ensure_ascii=False) if isinstance(name, str) else repr(name) for name in names]
    return f"load({', '.join([*steps, *more])})"
