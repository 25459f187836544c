"""Blob files on the client's disk: either a size-limited cache or a directory shared by several clients."""

from raftstorage.client.blobs.cache import BlobDirectory

__all__ = ["BlobDirectory"]
