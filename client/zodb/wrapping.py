"""Recognizes and replaces the methods of other packages' classes."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

Method = Callable[..., Any]


def is_original_method(owner: type, name: str) -> bool:
    """Return whether a class still has the method that its own module defines, without any wrapper."""
    namespace = getattr(getattr(owner, name, None), "__globals__", {})
    return bool(namespace.get("__name__") == owner.__module__)


def wrap_method(owner: type, name: str, wrapper: Callable[..., Any]) -> None:
    """Make a method call `wrapper` instead, with the original method before the other arguments."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def call_wrapper(*arguments: Any, **keywords: Any) -> Any:
        return wrapper(original, *arguments, **keywords)

    setattr(owner, name, call_wrapper)
