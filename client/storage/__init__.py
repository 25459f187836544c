"""`ClientStorage`: the ZODB storage interfaces, implemented on top of a cluster or an embedded database."""

from raftstorage.client.storage.storage import ClientStorage

__all__ = ["ClientStorage"]
