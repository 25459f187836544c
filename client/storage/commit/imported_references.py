"""Sets the keep-garbage mark of the databases that imported records refer to.

A reference names its database as the application does. An import records those names, and only an application that
opens the databases together shows which storage each name means.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.errors import ClusterError

#: The recorded names, by storage. Each storage is asked once, however many databases join it.
_references: WeakKeyDictionary[Any, list[str]] = WeakKeyDictionary()
_marked: WeakSet[Any] = WeakSet()


def mark_imported_references(storages: Mapping[str, Any]) -> bool:
    """Mark the referenced ones among a multi-database's `ClientStorage`s, which are given by database name.

    Returns False if the call must be repeated, as when there is no leader.
    """
    if not all(each.is_connected() for each in storages.values()):
        return False
    try:
        for storage in storages.values():
            if storage not in _references:
                _references[storage] = gc_marker.read_references(storage.cluster)
        names = {name for storage in storages.values() for name in _references[storage]}
        for name, storage in storages.items():
            if name in names and storage not in _marked and not storage.isReadOnly():
                if not storage.cluster.leader_address():
                    return False
                gc_marker.store_mark(storage.cluster, space_timeout=0)  # every reader would wait
                _marked.add(storage)
    except ClusterError:
        return False
    return True
