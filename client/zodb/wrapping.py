"""Replaces methods of ZODB's classes."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any


def wrap_method(owner: type, name: str, wrapper: Callable[..., Any]) -> None:
    """Make a method call `wrapper` instead, with the original method before the other arguments."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def call_wrapper(*arguments: Any, **keywords: Any) -> Any:
        return wrapper(original, *arguments, **keywords)

    setattr(owner, name, call_wrapper)
