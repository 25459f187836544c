"""Default values for dataclass fields that were added after an object was stored."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import MISSING, fields, is_dataclass
from functools import lru_cache
from typing import Any

from persistent import Persistent


def add_missing_defaults(obj: Persistent, state: Any) -> Any:
    """Return `state` with defaults for dataclass fields that were added after `obj` was stored.

    Only fields with a `default_factory` need this. A plain default is already a class attribute.
    """
    cls: type = type(obj)
    factories = _default_factories(cls)
    if not factories or type(state) is not dict or factories.keys() <= state.keys():
        return state
    missing = {name: make() for name, make in factories.items() if name not in state}
    for value in missing.values():
        if isinstance(value, Persistent):
            value._p_jar = _OwnerJar(obj)
    return missing | state


@lru_cache(1024)
def _default_factories(cls: type) -> dict[str, Callable[[], Any]]:
    found = fields(cls) if is_dataclass(cls) else ()
    return {field.name: field.default_factory for field in found if field.default_factory is not MISSING}


class _OwnerJar:
    """The `_p_jar` of a persistent default value that has not been stored yet.

    Changing the value marks its owner as changed, so that the value is stored together with the owner.
    """

    def __init__(self, obj: Persistent) -> None:
        self._obj = obj

    def register(self, made: Persistent) -> None:
        self._obj._p_changed = True
