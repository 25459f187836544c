"""The index state that collection members carry in their records.

With this state, any program that changes a member can keep the collection's indexes consistent, even if it knows
neither the member's class nor the collection.

    __indexed__ = own oid + pickle of {collection id: {index name: indexed value}}
                  or (those bytes, {collection id: strings in the full-text index})
    __part_of__ = {id of each member that holds this list or mapping: None}

The entries are kept as bytes, which need no decoding while objects are only read. The full-text strings are the
object's own attribute values, so the record contains them only once. Other ids are integers, so that no tool
mistakes them for references. An object whose `__indexed__` starts with a different oid is a copy, and belongs to
no collection.

Only records have these attributes. For loaded objects, the connection keeps them in its `IndexStateTable`.

This module also defines the compact encoding of full-text index leaves.
"""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Mapping
from itertools import chain, repeat
from typing import Any

from raftstorage.client.objects.interfaces import ObjectReader
from raftstorage.client.objects.records.graph import load_record, read_placeholder_state
from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.records.pickles import PROTOCOL, PeekableBytes
from raftstorage.proto.records import may_have_attribute

INDEXED = "__indexed__"
PART_OF = "__part_of__"
#: The attribute of a referenced object that lists the `(collection id, index name)` pairs that forbid its removal.
WANTED_BY = "__wanted_by__"
INDEX_STATE_ATTRIBUTES = (INDEXED, PART_OF, WANTED_BY)
#: The attribute of a collection that holds the members added before the collection was in a database.
WAITING = "__waiting__"
#: The name of a collection's full-text index. Other indexes are named after their attributes, as in `title`,
#: `nocase(email)` and `(customer, nocase(name))`.
TEXT_INDEX = "*"
#: The module of the index node classes.
INDEX_MODULE = "raftstorage.client.collections.index_trees"

#: The classes that can appear in index keys, because `sort_key` leaves their values unchanged.
KEY_TYPES = {("decimal", "Decimal"), ("datetime", "time"), ("datetime", "timedelta")}

#: The attribute in which a broken object (an instance of a missing class) keeps its state.
BROKEN_STATE = "__Broken_state__"

#: An object's indexed values in one collection, by index name.
IndexEntries = Mapping[str, Any]

State = tuple[Any, ...]


class _IndexKeyUnpickler(pickle.Unpickler):
    """Unpickles index entries. It loads only KEY_TYPES, so it cannot bypass `open(..., allowed=...)`."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) not in KEY_TYPES:
            raise pickle.UnpicklingError(f"{module}.{name} is not allowed in an index key")
        return super().find_class(module, name)


def state_of(obj: Any) -> dict[str, Any]:
    """Load an object and return its attributes, even if its class is missing."""
    obj._p_activate()
    state: dict[str, Any] = obj.__dict__
    return attributes_in(state[BROKEN_STATE]) if BROKEN_STATE in state else state


def attributes_in(state: Any) -> dict[str, Any]:
    """Return the `__dict__` part of a pickled state. The state of an object with slots is a pair."""
    if type(state) is tuple and len(state) == 2:
        state = state[0]
    return state if type(state) is dict else {}


def get_index_state(obj: Any) -> Mapping[str, Any]:
    """Return the index state of a live object, by attribute name."""
    obj._p_activate()
    table = getattr(obj._p_jar, "index_state", None)
    if table is None:  # A ZODB connection leaves the state among the attributes.
        return state_of(obj)
    found: Mapping[str, Any] = table.by_oid.get(obj._p_oid, {})
    return found


def set_index_state(obj: Any, name: str, value: Any) -> None:
    """Set one attribute of an object's index state, or remove it if `value` is None.

    The object must belong to a connection. The transaction will store it.
    """
    obj._p_activate()
    index_state = obj._p_jar.index_state.modify(obj)
    if value is None:
        index_state.pop(name, None)
    else:
        index_state[name] = value


def entries_of(obj: Any) -> dict[int, IndexEntries]:
    """Return the index entries of a live object, by collection id."""
    return _decode_own_entries(get_index_state(obj), obj._p_oid)


def _decode_own_entries(attributes: Mapping[str, Any], oid: bytes) -> dict[int, IndexEntries]:
    """Decode the index entries among an object's attributes, unless they were created for another object."""
    encoded: Any = attributes.get(INDEXED)
    packed = encoded[0] if type(encoded) is tuple else encoded
    return decode_entries(encoded) if type(packed) is bytes and packed[:8] == oid else {}


def decode_entries(encoded: Any) -> dict[int, IndexEntries]:
    """Decode an `__indexed__` value into index entries by collection id."""
    packed, texts = encoded if type(encoded) is tuple else (encoded, {})
    found: dict[int, dict[str, Any]] = _IndexKeyUnpickler(PeekableBytes(packed[8:])).load()
    for collection, several in texts.items():
        found[collection][TEXT_INDEX] = several
    return dict(found)


def encode_entries(oid: bytes, found: Mapping[int, IndexEntries]) -> Any:
    """Encode index entries by collection id as the `__indexed__` value of object `oid`."""
    texts = {collection: each[TEXT_INDEX] for collection, each in found.items() if TEXT_INDEX in each}
    if not texts:
        return oid + pickle.dumps(found, PROTOCOL)
    others = {
        collection: {name: value for name, value in each.items() if name != TEXT_INDEX}
        for collection, each in found.items()
    }
    return oid + pickle.dumps(others, PROTOCOL), texts


def set_entries(obj: Any, found: dict[int, IndexEntries]) -> None:
    """Replace an object's index entries, as `set_index_state` does."""
    set_index_state(obj, INDEXED, encode_entries(obj._p_oid, found) if found else None)


def pop_index_state(attributes: dict[str, Any]) -> dict[str, Any]:
    """Remove the index state from an object's attributes, and return it."""
    index_state = {}
    for name in INDEX_STATE_ATTRIBUTES:
        if name in attributes:
            index_state[name] = attributes.pop(name)
    return index_state


def entries_in_record(connection: ObjectReader, oid: bytes, record: bytes | None) -> dict[int, IndexEntries]:
    """Return the index entries in a record, by collection id."""
    if record is None or not may_have_attribute(record, INDEXED):
        return {}
    try:
        state = connection.reader.load_state(record)
    except POSException.POSKeyError:  # Unpickling needs an uncommitted object, for example to hash it.
        state = read_placeholder_state(record)
    return _decode_own_entries(attributes_in(state), oid)


def protected_memberships(oid: bytes, record: bytes | None) -> set[int]:
    """Return the ids of the collections that a record's object is in, if a foreign key has ever referred to it."""
    if record is None or not may_have_attribute(record, WANTED_BY):
        return set()
    return set(_decode_own_entries(attributes_in(read_placeholder_state(record)), oid))


def load_entries(connection: ObjectReader, oid: bytes) -> dict[int, IndexEntries]:
    """Return the index entries in the record that `connection` sees for `oid`, by collection id."""
    return entries_in_record(connection, oid, load_record(connection, oid))


def load_backlinks(connection: ObjectReader, oid: bytes) -> dict[str, Any]:
    """Return the `__part_of__` and `__wanted_by__` attributes in the record that `connection` sees for `oid`."""
    record = load_record(connection, oid) or b""
    if not (may_have_attribute(record, PART_OF) or may_have_attribute(record, WANTED_BY)):
        return {}
    state = attributes_in(read_placeholder_state(record))
    return {name: state[name] for name in (PART_OF, WANTED_BY) if name in state}


def restore_backlinks(obj: Any, links: dict[str, Any]) -> None:
    """Add `links` to an object that was restored to an earlier state, to keep backlinks created since then."""
    for name, found in links.items():
        both = dict.fromkeys([*found, *get_index_state(obj).get(name, ())])
        set_index_state(obj, name, both if name == PART_OF else list(both))
    obj._p_changed = True


def pack_text_leaf(state: State) -> State:
    """Encode a full-text index leaf in about a third of the size of its normal BTree state.

    `state` has the items `((word, member), weight, ...)`, followed by the next leaf if there is any. The encoding
    lists each word once, then the number of members per word, then all members, then all weights.
    """
    entries, *following = state
    words, members = zip(*entries[::2], strict=True) if entries else ((), ())
    counts = Counter(words)  # preserves the order of the words
    return (" ".join(counts), tuple(counts.values()), members, bytes(entries[1::2])), *following


def unpack_text_leaf(state: State) -> State:
    """Decode the result of `pack_text_leaf` into the state of a BTree leaf."""
    (words, counts, members, weights), *following = state
    keys = zip(chain.from_iterable(map(repeat, words.split(" "), counts)), members, strict=True)
    return tuple(chain.from_iterable(zip(keys, weights, strict=True))), *following
