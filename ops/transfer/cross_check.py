"""Checks an import against the source's index or loads, because the comparison trusts the iterator.

The rule: the copy has each current object and blob of the source, as of the last copied transaction. Objects that
have changed since are exempt, and so is garbage that the target has collected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from zlib import crc32

from raftstorage.client.storage.blob_staging import may_have_blob
from raftstorage.ops.oid_map import OidMap
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_bytes
from raftstorage.ops.transfer.compare import references
from raftstorage.ops.transfer.endpoints import Endpoint
from raftstorage.ops.transfer.passwords import mask_error
from raftstorage.ops.transfer.zeo import PLAIN_PATH_ADVICE
from raftstorage.proto.tids import MAX_TID, Z64
from raftstorage.proto.util.text import format_count
from ZODB.POSException import POSKeyError, ReadConflictError
from ZODB.utils import p64, u64

#: An object's oid, and the tid and the data of its current revision.
CurrentObject = tuple[bytes, bytes, bytes]
#: The messages of FileStorage's index if it has no further oid. A corrupt header raises ValueError too.
_END_OF_INDEX = ("empty tree", "no key satisfies the conditions")
_RESTART_ADVICE = "The copy is incomplete: do not use it, and start again with an empty database"


class _CopiedObjects:
    """The latest record of each object in the copy. Takes about 20 bytes per object."""

    def __init__(self, target: Endpoint, last: bytes) -> None:
        self._target = target
        self._last = last
        self.tids = OidMap()  # 0 after a deletion
        self.checksums = OidMap("I")
        self.has_blob = OidMap("B")
        self.unreadable_records = 0
        with track_bytes("listing the copied objects", target.size()) as advance:
            for transaction in target.transactions(Z64, last):
                for record in transaction:
                    oid, data = u64(record.oid), record.data or b""
                    self.tids[oid] = u64(transaction.tid) if data else 0
                    self.checksums[oid] = crc32(data)
                    self.has_blob[oid] = record.blob is not None
                    advance(len(data))

    @cached_property
    def dangling(self) -> OidMap:
        """The oids without any record that the copy needs: the root, and those that current records refer to."""
        found = OidMap("B")
        if 0 not in self.tids:
            found[0] = True
        with track_bytes("reading the copy's references", self._target.size()) as advance:
            for transaction in self._target.scan(advance, Z64, self._last):
                for record in transaction:
                    if self.tids.get(u64(record.oid)) == u64(transaction.tid):
                        oids = references(record.data)
                        self.unreadable_records += oids is None
                        for oid in map(int.from_bytes, oids or ()):
                            if oid not in self.tids:
                                found[oid] = True
        return found


def cross_check(
    source: Endpoint, target: Endpoint, last: bytes, read_collected_tid: Callable[[], bytes]
) -> list[str]:
    """Raise CommandError unless the copy up to the tid `last` follows the rule. Return notes on what is unchecked.

    `read_collected_tid` returns the tid up to which the target may have collected garbage.
    """
    copied, changed, absent = _CopiedObjects(target, last), 0, OidMap()
    collected = read_collected_tid()  # includes a pack during that listing
    objects = read_index(source) if source.kind.has_index else _load_objects(source, copied.tids, copied.dangling)
    with explain_load_errors(source):
        for oid, tid, data in objects:
            if tid > last:
                changed += 1
            elif tid <= collected and u64(oid) not in copied.tids:
                absent[u64(oid)] = u64(tid)
            elif not _is_copied(source, copied, oid, tid, data):
                raise omission_error(source, oid, tid, _RESTART_ADVICE)
    for number, serial in absent.entries():
        if number in copied.dangling:
            raise CommandError(
                f"{target.name} lacks object {number:016x} of transaction {serial:016x}, which is still in use. "
                f"A pack of the copy may have removed it. {_RESTART_ADVICE}"
            )
    notes = [describe_unchecked(source, "old revisions and deletions")] if source.kind.may_omit_records else []
    if not source.kind.has_index:
        notes.append(f"could not check for omitted objects that nothing refers to: {source.name} has no index")
    if count := copied.unreadable_records:
        notes.append(f"could not check the references of {format_count(count, 'encrypted or unreadable record')}")
    if changed:
        notes.append(
            f"could not check {format_count(changed, 'object')} that the source has changed during the import. "
            "Stop the application, and import again"
        )
    return notes


def _is_copied(source: Endpoint, copied: _CopiedObjects, oid: bytes, tid: bytes, data: bytes) -> bool:
    copied_tid, checksum = copied.tids.get(u64(oid)) or 0, copied.checksums.get(u64(oid))
    if copied_tid != u64(tid):
        return copied_tid > int.from_bytes(tid)  # a DemoStorage loads from its changes, even if its base is newer
    # A storage wrapper may decode its loads, but not its index.
    if crc32(data) != checksum and crc32(source.storage.loadSerial(oid, tid)) != checksum:
        return False
    return bool(copied.has_blob.get(u64(oid))) or not (may_have_blob(data) and source.can_open_blob(oid, tid))


def read_index(source: Endpoint) -> Iterator[CurrentObject]:
    """Yield each object in the source's index, except for deleted objects."""
    following = None
    with track_bytes("reading the source's index", None) as advance:
        while True:
            try:
                oid, tid, data, following = source.storage.record_iternext(following)
            except POSKeyError as error:  # FileStorage raises this at a deleted object
                following = p64(max(u64(error.args[0]), u64(following or Z64)) + 1)
                continue
            except Exception as error:
                if any(text in str(error) for text in _END_OF_INDEX):
                    return
                raise
            if data:
                yield oid, tid, data
                advance(len(data))
            if following is None:
                return


def _load_objects(source: Endpoint, *oids: OidMap) -> Iterator[CurrentObject]:
    """Yield those of the `oids` that the source can load."""
    with track_bytes("loading the source's objects", None) as advance:
        for oid in (p64(number) for each in oids for number, _ in each.entries()):
            try:
                data, tid = source.kind.load(oid)
            except POSKeyError:
                continue
            except ReadConflictError:  # a storage without history has overwritten the object
                data, tid = b"", MAX_TID
            yield oid, tid, data
            advance(len(data))


@contextmanager
def explain_load_errors(source: Endpoint) -> Iterator[None]:
    try:
        yield
    except CommandError:
        raise
    except Exception as error:  # FileStorage raises errors of many types at a corrupt record
        reason = mask_error(repr(error), source.location)
        raise _read_error(source, f"loading its objects failed with {reason}. Repeat the import") from None


def omission_error(source: Endpoint, oid: bytes, tid: bytes, consequence: str) -> CommandError:
    name = f"object {oid.hex()} of transaction {tid.hex()}"
    return _read_error(source, f"its iterator has omitted all or part of {name}. {consequence}")


def _read_error(source: Endpoint, reason: str) -> CommandError:
    advice = f". {PLAIN_PATH_ADVICE}" if source.kind.may_omit_records else ""
    return CommandError(f"cannot read all of {source.name}: {reason}{advice}")


def describe_unchecked(source: Endpoint, what: str) -> str:
    return (
        f"could not check that the ZEO server of {source.name} has sent all {what}. A server omits records after "
        "a corrupt header. To rule that out, import its Data.fs by the plain path"
    )
