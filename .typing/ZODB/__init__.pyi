"""Stubs for the classes of ZODB that the source extends. They are not distributed. The rest of ZODB is untyped."""

from typing import Any

def __getattr__(name: str) -> Any: ...
