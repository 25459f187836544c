"""Fallbacks for `ZODB.broken`: placeholders for objects whose class cannot be imported."""

from __future__ import annotations

from typing import Any

from persistent import Persistent
from raftstorage.client.zodb.fallback.interfaces import IBroken
from zope.interface import implementer


class BrokenModified(TypeError):
    """An attempt was made to modify an object whose class is missing."""


def rebuild(module: str, name: str, *args: Any) -> Any:
    """Stand in for a missing class in a pickle.

    The unpickler replaces this function with a function that looks the class up again.
    """
    raise NotImplementedError("rebuild() is a placeholder: the unpickler must substitute its own function")


@implementer(IBroken)
class Broken:
    """Preserves the state of an object whose class is missing.

    Each subclass has the module and name of one missing class.
    """

    __Broken_state__: Any = None
    __Broken_initargs__: Any = None
    __Broken_newargs__: tuple[Any, ...]

    def __new__(cls, *args: Any) -> Any:
        made = object.__new__(cls)
        made.__dict__["__Broken_newargs__"] = args
        return made

    def __init__(self, *args: Any) -> None:
        self.__dict__["__Broken_initargs__"] = args

    def __reduce__(self) -> Any:
        cls = type(self)
        return rebuild, (cls.__module__, cls.__name__, *self.__Broken_newargs__), self.__Broken_state__

    def __setstate__(self, state: Any) -> None:
        self.__dict__["__Broken_state__"] = state

    def __setattr__(self, name: str, value: object) -> None:
        raise BrokenModified("Can't change broken objects")

    def __repr__(self) -> str:
        return f"<broken {type(self).__module__}.{type(self).__name__} instance>"


class PersistentBroken(Broken, Persistent):  # type: ignore[misc]
    """The variant of `Broken` for persistent objects."""

    def __new__(cls, *args: Any) -> Any:
        made = Persistent.__new__(cls)
        made.__dict__["__Broken_newargs__"] = args
        return made

    def __reduce__(self) -> Any:
        raise BrokenModified(self)

    def __getstate__(self) -> Any:
        return self.__Broken_state__

    def __getnewargs__(self) -> tuple[Any, ...]:
        return self.__Broken_newargs__

    def __setattr__(self, name: str, value: object) -> None:
        if not name.startswith("_p_"):
            raise BrokenModified("Can't change broken objects")
        Persistent.__setattr__(self, name, value)

    def __repr__(self) -> str:
        return f"<persistent broken {type(self).__module__}.{type(self).__name__} instance {self._p_oid!r}>"


def persistentBroken(cls: type) -> type:  # noqa: N802
    """Return the persistent variant of a `Broken` subclass, creating and caching it on first use."""
    if "__Broken_Persistent__" not in vars(cls):
        made = type(cls.__name__, (PersistentBroken, cls), {"__module__": cls.__module__})
        cls.__Broken_Persistent__ = made  # type: ignore[attr-defined]
    return vars(cls)["__Broken_Persistent__"]  # type: ignore[no-any-return]
