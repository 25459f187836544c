"""Harnesses for damaged files outside a node: a client's cache file, and a Data.fs that is imported."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from raftstorage.client.cache.disk import CacheFile, CacheOrigin
from raftstorage.client.cache.memory import RecordCache, Revision
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.datafs_reader import DataFile, NotADataFile
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.utils import p64

from tests.campaigns.fuzz.harness import DamageHarness, damage, overwrite


class DamagedCache(DamageHarness):
    """A cache file gives exactly the saved records, or is not used."""

    modules = ("client.cache.disk",)
    allowed_errors = ()
    _ORIGIN = CacheOrigin("a" * 32, p64(9))
    _RECORDS = {p64(number): Revision(b"%d " % number * 50, p64(5), None) for number in range(40)}

    def __init__(self, directory: Path) -> None:
        self._path = directory / "cache"
        cache = RecordCache()
        cache.restore(self._ORIGIN.tid, list(self._RECORDS.items()))
        with closing(CacheFile.open(self._path)) as file:
            file.save(cache, self._ORIGIN.database_id, final=True)
        self._intact = self._path.read_bytes()

    def check(self, data: bytes) -> bool:
        for journal in self._path.parent.glob("cache-*"):
            journal.unlink()
        overwrite(self._path, damage(self._intact, data))
        if (file := CacheFile.open(self._path)) is None:
            return False
        with closing(file):
            origin = file.load(cache := RecordCache())
        found = {oid: cache.current_at(oid, self._ORIGIN.tid) for oid in cache}
        assert (origin, found) in ((None, {}), (self._ORIGIN, self._RECORDS)), "the cache has wrong contents"
        return origin is not None


class DamagedDataFile(DamageHarness):
    """The reader reports every transaction that it loses. A Data.fs has no checksums, so data is not compared."""

    modules = ("ops.transfer.datafs_reader",)
    allowed_errors = NotADataFile, CommandError

    def __init__(self, directory: Path) -> None:
        self._path = directory / "Data.fs"
        self._spans: list[tuple[int, int]] = []  # the offsets at which each transaction begins and ends
        tids = [p64((0x03F0 << 48) + (number << 20)) for number in range(6)]
        with closing(FileStorage(str(self._path))) as storage:
            for number, tid in enumerate(tids):
                begin = storage.getSize()
                storage.tpc_begin(transaction := TransactionMetaData("user", "note"), tid)
                storage.restore(p64(0), tid, b"data %d" % number, "", None, transaction)
                # Every second transaction has a back pointer, as after an undo.
                storage.restore(p64(1), tid, b"same", "", tids[number - 1] if number % 2 else None, transaction)
                storage.tpc_vote(transaction)
                storage.tpc_finish(transaction)
                self._spans.append((begin, storage.getSize()))
        self._intact = self._path.read_bytes()

    def check(self, data: bytes) -> bool:
        overwrite(self._path, damaged := damage(self._intact, data))
        with DataFile(self._path) as file:
            file.scan_headers()
            found = [[record.data for record in transaction] for transaction in file.iterator()]
        # The status "u" is valid, and marks a transaction that an old ZODB has undone.
        expected = sum(
            damaged[begin + 16 : begin + 17] != b"u" for begin, _ in self._spans if begin < len(damaged)
        )
        if not file.corruptions:
            assert len(found) == expected, "a lost transaction is not reported"
        elif all(each.harmless for each in file.corruptions):
            assert len(found) >= expected - 1, "the loss of several transactions is called harmless"
        return not file.corruptions
