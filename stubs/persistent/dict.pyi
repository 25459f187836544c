from persistent.mapping import PersistentMapping as PersistentDict

__all__ = ["PersistentDict"]
