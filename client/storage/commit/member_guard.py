"""Refuses a change that would leave the indexes of a collection stale.

Only the connections of `raftstorage.client.open` update indexes. Other writers, such as `ZODB.DB` and zodbupdate,
may change anything that no index covers. `objects/records/index_state.py` describes the attributes used here.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Protocol

from raftstorage.client.routing.payload import Record
from raftstorage.client.zodb import POSException
from raftstorage.client.zodb.records.record_values import describe_value, read_attributes, read_pickles
from raftstorage.proto.records import may_be_indexed, references
from raftstorage.proto.tids import Z64

INDEXED, PART_OF = "__indexed__", "__part_of__"

Attributes = dict[str, Any]


class Storage(Protocol):
    def load(self, oid: bytes) -> tuple[bytes, bytes]: ...
    def loadSerial(self, oid: bytes, serial: bytes) -> bytes: ...  # noqa: N802
    def loadBefore(self, oid: bytes, tid: bytes) -> tuple[bytes, bytes, bytes | None] | None: ...  # noqa: N802
    def checkCurrentSerialInTransaction(self, oid: bytes, serial: bytes, transaction: Any) -> None: ...  # noqa: N802
    def _crs_untransform_record_data(self, data: bytes) -> bytes: ...


def require_unindexed_change(storage: Storage, oid: bytes, serial: bytes | None, data: bytes) -> None:
    """Raise StorageTransactionError if `data` differs from the revision `serial` in an indexed value."""
    if serial is None or serial == Z64 or not isinstance(data, bytes):
        return
    record = storage._crs_untransform_record_data(data)
    if not may_be_indexed(record):
        return
    try:
        old = _read_attributes(storage._crs_untransform_record_data(storage.loadSerial(oid, serial)))
    except POSException.POSKeyError:  # the revision is not current, so the transaction will conflict
        return
    new = _read_attributes(record)
    if names := sorted(_iter_indexed_changes(storage, oid, old, new)):
        raise POSException.StorageTransactionError(
            f"cannot store object 0x{oid.hex()}: a collection indexes its {names[0]}, and only "
            "raftstorage.client.open() updates indexes. Nothing was committed. Make this change through open()"
        )


def require_same_indexes(
    storage: Storage, transaction: Any, pending: Mapping[bytes, Record], oid: bytes, tid: bytes
) -> None:
    """Raise UndoError if the undo of `tid` restores a member whose collection has got another index since then.

    An undo restores only the index entries that its transaction has changed.
    """
    decode = storage._crs_untransform_record_data
    record = decode(pending[oid].data)
    if not may_be_indexed(record):
        return
    for collection in _list_collections(oid, _read_attributes(record)):
        try:
            then = storage.loadBefore(collection, tid)
            now, serial = storage.load(collection)
        except POSException.POSKeyError:
            continue
        if collection in pending:
            now = pending[collection].data
        else:
            storage.checkCurrentSerialInTransaction(collection, serial, transaction)
        if then is not None and not _describe_indexes(decode(now)) <= _describe_indexes(decode(then[0])):
            raise POSException.UndoError(
                "a collection has got an index since the undone transaction, and that index would miss this "
                "member. Undo it through raftstorage.client.open(), or with `raftstorage undo`",
                oid,
            )


def _describe_indexes(collection: bytes) -> set[str]:
    return set(map(describe_value, _read_attributes(collection).get("_indexes", {}).items()))


def _iter_indexed_changes(storage: Storage, oid: bytes, old: Attributes, new: Attributes) -> Iterator[str]:
    if PART_OF in old and _describe_items(old) != _describe_items(new):
        owners = (number.to_bytes(8) for number in old[PART_OF])
        if any(_may_contain(storage, owner, oid) for owner in owners):
            yield "items"
    for collection in _list_collections(oid, old):
        for name in (INDEXED, *_list_indexed_attributes(storage, collection)):
            if (name in old, describe_value(old.get(name))) != (name in new, describe_value(new.get(name))):
                yield f"attribute {name!r}"


def _describe_items(container: Attributes) -> str:
    """Describe what an index sees of a persistent list or mapping: the items of a list, or the keys."""
    items = container.get("data", container.get("_container"))
    return describe_value(list(items) if isinstance(items, dict) else items)


def _may_contain(storage: Storage, member: bytes, container: bytes) -> bool:
    """Return False if the member has dropped the container, or if the container is only a copy."""
    record = _load(storage, member)
    has_text_index = type(_read_attributes(record).get(INDEXED)) is tuple  # text can be nested at any depth
    return bool(record) and (has_text_index or container in references(record))


def _list_collections(oid: bytes, member: Attributes) -> list[bytes]:
    """Return the oids of an object's collections. A copy of a member belongs to none."""
    encoded = member.get(INDEXED)
    packed = encoded[0] if type(encoded) is tuple else encoded
    if type(packed) is not bytes or packed[:8] != oid:
        return []
    return [number.to_bytes(8) for number in read_pickles(packed[8:], 1)[0]]


def _list_indexed_attributes(storage: Storage, collection: bytes) -> set[str]:
    indexes = _read_attributes(_load(storage, collection)).get("_indexes", {})
    return {name for index in indexes.values() for name in index.parts[1]}  # the field `Index.attributes`


def _load(storage: Storage, oid: bytes) -> bytes:
    """Return an object's current record, or b"" if the object no longer exists."""
    with suppress(POSException.POSKeyError):
        return storage._crs_untransform_record_data(storage.load(oid)[0])
    return b""


def _read_attributes(record: bytes) -> Attributes:
    with suppress(Exception):  # an ordinary record can contain the attributes' names as text, in any format
        return read_attributes(record)
    return {}
