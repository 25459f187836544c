"""Works around a fault of `persistent` on Python 3.14.

That version keeps attribute values inside the object, and `__dict__` is only a view of them. When `persistent`
turns an object into a ghost, it drops the view without detaching it. If anything still refers to the old view,
such as a frame in a traceback, collecting the view later erases the attributes of the reloaded object, or crashes.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

from raftstorage.client.zodb.wrapping import wrap_method

log = logging.getLogger(__name__)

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


def protect_from_inline_values() -> None:
    """Make ZODB detach every object that it loads or saves, in the whole process, if this Python needs that."""
    if not HAS_INLINE_VALUES:
        return
    try:
        wrap_method(import_module("ZODB.Connection").Connection, "setstate", _detach_and_call)
        wrap_method(import_module("ZODB.serialize").ObjectWriter, "serialize", _detach_and_call)
    except (ImportError, AttributeError, TypeError) as error:
        log.warning(
            "cannot protect ZODB.DB on Python 3.14 and later, where `persistent` can erase the attributes of "
            "objects: %s. Use Python 3.13, or a version of ZODB that this release was tested with",
            error,
        )


def _detach_and_call(original: Callable[..., Any], owner: Any, obj: object) -> Any:
    detach_inline_values(obj)
    return original(owner, obj)
