"""Works around a fault of `persistent` on Python 3.14.

That version keeps attribute values inside the object, and `__dict__` is only a view of them. When `persistent`
turns an object into a ghost, it drops the view without detaching it. If anything still refers to the old view,
such as a frame in a traceback, collecting the view later erases the attributes of the reloaded object, or crashes.
"""

from __future__ import annotations

import sys
from typing import Any

from raftstorage.client.zodb.wrapping import Method

HAS_INLINE_VALUES = sys.version_info >= (3, 14)


def detach_inline_values(obj: object) -> None:
    """Move the attribute values of `obj` into its `__dict__`. The object never uses inline values again."""
    try:
        attributes = object.__getattribute__(obj, "__dict__")  # the class's own hooks may need the object's state
    except AttributeError:
        return
    if type(attributes) is dict:  # a persistent class has a read-only view
        attributes["_v_detaching"] = None
        attributes.popitem()  # unlike `del`, this gives the dictionary its own storage


def wrap_with_detaching(original: Method) -> Method:
    """Make a method of ZODB detach each object that it loads or saves."""

    def detach_and_call(owner: Any, obj: object) -> Any:
        detach_inline_values(obj)
        return original(owner, obj)

    return detach_and_call
