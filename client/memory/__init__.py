"""An in-memory storage for tests and experiments."""

from raftstorage.client.memory.storage import MemoryStorage

__all__ = ["MemoryStorage"]
