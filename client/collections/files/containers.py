"""Creates a container like an existing container, which may be shared and must therefore not change."""

from __future__ import annotations

import pickle
from collections.abc import Mapping, MutableSequence, MutableSet
from io import BytesIO
from types import FunctionType
from typing import Any

from BTrees.Length import Length
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client.storage.guards import is_btree_node


def copy_with_contents(container: Any, contents: Any) -> Any:
    """Return a copy of a container with other contents. After ValueError, the caller must roll back."""
    cls: Any = type(container)
    if cls in (list, dict, set, tuple, frozenset):
        return cls(contents)
    before = _list_contents(container)
    if is_btree_node(container):  # A copy of the root would share its leaves.
        made = cls()
    elif cls in (PersistentList, PersistentMapping) and vars(container).keys() == {"data"}:
        return cls(contents)
    else:
        made = _copy(container, before)
        made.clear()
    if isinstance(made, MutableSet):
        for item in contents:
            made.add(item)
    else:
        (made.extend if isinstance(made, MutableSequence) else made.update)(contents)
    if _list_contents(container) != before:
        raise _shared_state_error(container)
    return made


def _list_contents(container: Any) -> list[Any]:
    return [*container, *container.values()] if isinstance(container, Mapping) else list(container)


def _copy(container: Any, items: list[Any]) -> Any:
    """Copy a container's own state at any depth. Its items, its parent and other persistent objects are shared."""
    objects = {id(each): each for each in [*items, getattr(container, "__parent__", None)]}

    def refer(part: Any) -> int | None:
        if part is container:
            return None
        if id(part) not in objects and isinstance(part, Persistent | type | FunctionType):
            objects[id(part)] = _copy_part(part, container)
        return id(part) if id(part) in objects else None

    class Pickler(pickle.Pickler):
        persistent_id = staticmethod(refer)

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, identity: int) -> Any:
            return objects[identity]

    Pickler(file := BytesIO()).dump(container)
    return Unpickler(BytesIO(file.getvalue())).load()


def _copy_part(part: Any, container: Any) -> Any:
    """Copy a persistent object that holds or counts the container's items. Return any other object itself."""
    if type(part) is Length:
        made, is_own = Length(part()), part() == len(container)
    elif type(part) in (PersistentList, PersistentMapping) or is_btree_node(part):
        made = type(part)(part)
        is_own = len(part) == len(container) and (
            list(part) == list(container) or all(each in container for each in part)
        )
    else:
        return part
    if part._p_oid is not None and not is_own:
        raise _shared_state_error(container)
    return made


def _shared_state_error(container: Any) -> ValueError:
    return ValueError(
        f"cannot replace the contents of a {type(container).__name__}: it keeps state in a persistent object that "
        "may be shared. Skip the column with columns=, and assign the attribute in your own code"
    )
