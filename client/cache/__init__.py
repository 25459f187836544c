"""The client's cache of object revisions, shared by all connections of a storage."""

from raftstorage.client.cache.memory import DEFAULT_BYTES, RecordCache

__all__ = ["DEFAULT_BYTES", "RecordCache"]
