"""Reads annotations that may name classes which are imported only for type checkers."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

if sys.version_info >= (3, 14):  # Reading an annotation evaluates it, which by default raises NameError.
    import annotationlib

    def read_annotations(cls: type) -> dict[str, Any]:
        return annotationlib.get_annotations(cls, format=annotationlib.Format.FORWARDREF)

    def read_signature(function: Callable[..., Any]) -> inspect.Signature:
        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)

else:
    read_annotations: Callable[[type], dict[str, Any]] = inspect.get_annotations
    read_signature: Callable[[Callable[..., Any]], inspect.Signature] = inspect.signature
