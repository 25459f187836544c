"""Says whether an object or a record is a collection, an index node, a BTree or a blob."""

from __future__ import annotations

from contextlib import suppress

from raftstorage.client.objects.records.classes import ClassResolver
from raftstorage.client.objects.records.graph import read_placeholder_state
from raftstorage.client.objects.records.index_state import INDEX_MODULE, attributes_in
from raftstorage.client.zodb import Broken, blob
from raftstorage.client.zodb.wrappers.btree_leaves import is_tree_class
from raftstorage.proto.records import RecordClass, may_have_attribute, record_class

#: The attributes that the collections of all releases store.
COLLECTION_ATTRIBUTES = frozenset({"_of", "_indexes", "_trees", "_members", "_counts"})


class CollectionBase:
    """The base class by which this package recognizes a `Collection`, whose package it does not import."""

    __slots__ = ()


def is_collection(obj: object) -> bool:
    """Return whether an object is an instance of `Collection` or of a subclass. A ghost is not loaded."""
    return issubclass(type(obj), CollectionBase)


def is_collection_record(record: bytes, classes: ClassResolver) -> bool:
    """Return whether a record holds a collection, even if its class cannot be imported."""
    if not may_have_attribute(record, "_trees"):  # avoids importing the classes of most records
        return False
    cls = resolve_class(record_class(record), classes)
    if cls is None or issubclass(cls, Broken):
        return attributes_in(read_placeholder_state(record)).keys() >= COLLECTION_ATTRIBUTES
    return issubclass(cls, CollectionBase)


def is_index_node(obj: object) -> bool:
    """Return whether an object is part of a collection's indexes, member tree or size counters."""
    return type(obj).__module__ == INDEX_MODULE


def is_index_record(record: bytes | None) -> bool:
    """Return whether a record holds an index node."""
    found = record_class(record or b"")
    return found is not None and found.module == INDEX_MODULE


def is_tree_record(record: bytes | None, classes: ClassResolver) -> bool:
    """Return whether a record holds the root or an interior node of a BTree whose class is available."""
    cls = resolve_class(record_class(record or b""), classes)
    return cls is not None and is_tree_class(cls)


def is_blob(record: bytes, classes: ClassResolver) -> bool:
    """Return whether a record holds a blob. ZODB does not allow subclasses of Blob."""
    found = record_class(record)
    return found is not None and found.name == "Blob" and resolve_class(found, classes) is blob.Blob


def resolve_class(named: RecordClass | None, classes: ClassResolver) -> type | None:
    """Return the named class, a subclass of Broken if it is missing, or None if the name leads to no class."""
    if named is None:
        return None
    outermost, *nested = named.name.split(".")
    with suppress(Exception):  # importing a module can raise anything
        found = classes.find(named.module, outermost)
        for name in nested:
            found = getattr(found, name)
        return found if isinstance(found, type) else None
    return None
