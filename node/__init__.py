"""A storage node: the Raft core, write-ahead log, storage engine, gRPC services and the loop that drives them.

`Node` runs a storage node inside an asyncio program. The class is imported lazily, on first access.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftstorage.node.node import Node

__all__ = ["Node"]


def __getattr__(name: str) -> Any:
    if name != "Node":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from raftstorage.node.node import Node

    return Node
