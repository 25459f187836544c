"""The sizes and rates of large transactions on which clients and nodes must agree."""

from __future__ import annotations

#: Bytes of a transaction that the leader keeps in memory. It spools later parts to a file.
MAX_UNSPOOLED_BYTES = 4 << 20
#: The rates at which even slow nodes process a large transaction.
SLOW_NODE_BYTES_PER_SECOND = 2 << 20
SLOW_NODE_OBJECTS_PER_SECOND = 2000


def estimate_slow_node_seconds(size: int, objects: int) -> float:
    """Return how long slow nodes need for a transaction of `size` bytes that writes or checks `objects`."""
    return size / SLOW_NODE_BYTES_PER_SECOND + objects / SLOW_NODE_OBJECTS_PER_SECOND
