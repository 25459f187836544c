"""Harnesses for what clients store: records, transaction extensions, and conflicting BTree buckets."""

from __future__ import annotations

import datetime
import io
import pickle
import pickletools
import uuid
import zlib
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

from BTrees.Interfaces import BTreesConflictError
from BTrees.IOBTree import IOBucket
from BTrees.OOBTree import OOBTree, OOBucket
from persistent.list import PersistentList
from persistent.wref import WeakRef
from raftstorage.client import open as open_database
from raftstorage.client.memory import MemoryStorage
from raftstorage.client.zodb.merging.bucket_merge import MergeRefused, find_resolver
from raftstorage.client.zodb.merging.conflict_resolution import REFERENCES
from raftstorage.node.pack.gc import fast_references
from raftstorage.ops.browser.values import format_value
from raftstorage.ops.inspection.pickle_reader import load_plain, summarize
from raftstorage.proto.records import record_class, references, unwrap
from ZODB.serialize import referencesf

from tests.campaigns.fuzz.harness import Harness
from tests.support.pickles import Pickled, Reference

#: ZODB allocates memory in proportion to a memo index, so it gets no record with a higher index.
MAX_MEMO_INDEX = 10_000


def write_records() -> list[bytes]:
    """Return the records that `open()` writes for a sample of values and references."""
    storage = MemoryStorage()
    with open_database(storage) as database:
        with database.transaction() as connection:
            leaf = PersistentList(["x" * 70, 2**70, 1.5, b"C\x08abcdefghQ"])
            time = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
            values = {1}, time, time.date(), time.time(), Decimal("1.5"), uuid.UUID(int=1), WeakRef(leaf)
            connection.root["values"] = [PersistentList([each]) for each in values]
            connection.root["tree"] = OOBTree({"a": leaf, "b": (leaf, None)})
        return [record.data for transaction in storage.iterator() for record in transaction]


def read_zodb_references(data: bytes) -> set[bytes]:
    """Return the oids that ZODB finds in a record, or no oids if ZODB cannot read it."""
    file = io.BytesIO(data)
    try:
        opcodes = [*pickletools.genops(file), *pickletools.genops(file)]
        if any("PUT" in opcode.name and argument > MAX_MEMO_INDEX for opcode, argument, _ in opcodes):
            return set()
        return {oid for oid in referencesf(data) if len(oid) == 8}
    except Exception:
        return set()


class Records(Harness):
    """Both of the node's scanners agree, and miss no reference that ZODB finds. The tools can show any record."""

    modules = "proto.records", "node.pack.gc", "ops.inspection.pickle_reader", "ops.browser.values"
    allowed_errors = ()  # only `unwrap` and `references` may raise ValueError
    max_input_bytes = 600

    def __init__(self, directory: Path) -> None:
        written = write_records()
        oid = "\0\0\0\0\0\0\0a"  # protocols below 3 have no opcode for bytes
        state = [Reference(each) for each in (oid, (oid, dict), ["w", (oid,)], ["m", ("other", oid, dict)])]
        imported = [Pickled(protocol, pickle.Pickler).record(dict, state) for protocol in (1, 2, 4)]
        self.seeds = [*written, *imported, b".z" + zlib.compress(written[0]), b".h" + written[0].hex().encode()]

    def check(self, data: bytes) -> bool:
        record_class(data)
        summary = summarize(data)
        format_value(summary.state)
        fast = fast_references(data)
        try:
            found = references(record := unwrap(data))
        except ValueError:
            assert fast is None or read_zodb_references(data) <= set(fast), "the fast scan has missed a reference"
            return False
        assert fast in (None, found), "the two scanners disagree"
        assert read_zodb_references(record) <= set(found), "the scan has missed a reference"
        return not summary.problem


class Opcodes(Records):
    """Like `Records`, but each byte selects whole opcodes, so that most inputs reach the comparison with ZODB."""

    max_input_bytes = 14
    _VALUES = (
        b"C\x08\0\0\0\0\0\0\0a",
        b"U\x08\0\0\0\0\0\0\0Q",
        b"X\x08\0\0\0\0\0\0\0\0\0\0b",
        b"B\x08\0\0\0\0\0\0\0\0\0\0c",
        b"C\x08\0\0\0\0\0\0\0.Q",
        b"C\x08\0\0\0\0\0\0\0dh\0\x86Q",
        b"(U\x08\0\0\0\0\0\0\0eq\1h\0tQ",
        b"U\x42" + b"C\x08abcdefghQ" * 6,
        *(b"cm\nC\n", b"h\0", b"K.", b"KQ", b"I1\n", b"\x8a\1Q", b"(im\nC\n", b"S'abcdefgh'\n"),
    )
    _TOKENS = (*_VALUES, b"q\1", b"h\1", *(bytes([code]) for code in b"QQQ(((t]})Nasebuld012oR\x81\x85\x86\x87"))

    def __init__(self, directory: Path) -> None:
        self.seeds = [bytes([number]) for number in range(len(self._VALUES))]

    def check(self, data: bytes) -> bool:
        state = b"".join(self._TOKENS[byte % len(self._TOKENS)] for byte in data)
        return super().check(b"\x80\3cm\nC\nq\0.\x80\3N" + state + b".")


class Extensions(Harness):
    """A transaction's extension is read as plain values, or refused."""

    modules = ("ops.inspection.pickle_reader",)
    allowed_errors = (ValueError,)
    max_input_bytes = 600

    def __init__(self, directory: Path) -> None:
        extension = {"user": "Zoë", (1, (2,)): [b"bytes", 1.5, None, True, {"large": 2**70}]}
        self.seeds = [pickle.dumps(extension, protocol) for protocol in range(5)]

    def check(self, data: bytes) -> bool:
        load_plain(data)
        return True


class BucketMerges(Harness):
    """A merge equals an exact three-way merge, and for integer values also BTrees' merge.

    The first byte selects the class. Each further pair of bytes sets or deletes a key, in the original or in one
    of the two transactions.
    """

    modules = "client.zodb.merging.bucket_merge", "client.zodb.merging.value_comparison"
    allowed_errors = ()  # `_merge` lists the errors that mean a conflict
    max_input_bytes = 41
    _CLASSES = OOBucket, OOBTree, IOBucket
    _KEYS = 7
    _MIN_DELETION_CODE = 220
    _VALUES = (
        *(1, 2, 3, True, 1.0, 0.0, -0.0, float("nan"), Decimal("1.0"), Decimal("1.00"), "a", b"a", None),
        *((1,), (True,), [1], [1.0], {1}, {2}, frozenset({1})),
        *({"a": 1}, {"a": True}, {"a": 1, "b": 2}, {"b": 2, "a": 1}),
    )

    def __init__(self, directory: Path) -> None:
        # The original has key 0, and the transactions add keys 1 and 2.
        self.seeds = [bytes([value, 0, 0, 4, value, 8, value]) for value in range(len(self._VALUES))]

    def check(self, data: bytes) -> bool:
        cls = self._CLASSES[int.from_bytes(data[:1]) % len(self._CLASSES)]
        versions = self._decode_versions(data[1:])
        merged = _merge(find_resolver(cls(), REFERENCES), cls, versions)
        if all(type(value) is int for version in versions for value in version.values()):
            assert merged == _merge(cls()._p_resolveConflict, cls, versions), "the merge differs from BTrees'"
        if merged is None:
            return False
        (result := cls()).__setstate__(merged)
        for key in range(self._KEYS):
            old, theirs, ours, found = (repr(each.get(key, "missing")) for each in (*versions, result))
            assert old in (theirs, ours), "a conflict was merged"
            assert found == (ours if theirs == old else theirs), "a change was lost"
        return True

    def _decode_versions(self, data: bytes) -> list[dict[int, Any]]:
        versions: list[dict[int, Any]] = [{}, {}, {}]
        for selector, code in sorted(zip(data[::2], data[1::2], strict=False), key=lambda pair: pair[0] % 3):
            key, writer = divmod(selector % (3 * self._KEYS), 3)
            for version in [versions[writer]] if writer else versions:
                if code >= self._MIN_DELETION_CODE:
                    version.pop(key, None)
                else:
                    version[key] = _copy(self._VALUES[code % len(self._VALUES)])
        return versions


def _merge(resolve: Callable[..., Any], cls: type, versions: list[dict[int, Any]]) -> Any:
    """Return the merged state, or None for a conflict."""
    states = [_copy(cls(each).__getstate__()) for each in versions]
    try:
        return resolve(*states)
    except (BTreesConflictError, MergeRefused):
        return None


def _copy(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))
