"""A database beside a model of it, which knows each live revision, and which canaries its packs have removed."""

import base64
import os
import pickle
from contextlib import closing
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path

import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from ZODB.blob import Blob

from tests.support.canaries import embed, find_canaries, new_canary

#: Sizes for each place of the data: inline, in tables, in RocksDB's blob files, and in one or more linked chunks.
RECORD_SIZES = (100, 5_000, 30_000, 150_000)
BLOB_SIZES = (100, 10_000, 100_000, 700_000)


@dataclass
class Revision:
    tid: bytes
    data: bytes
    canaries: set[bytes]


@dataclass
class Item:
    """A record or a blob below the root. `unlinked_at` is the tid from which nothing refers to it."""

    oid: bytes
    is_blob: bool
    revisions: list[Revision] = field(default_factory=list)
    unlinked_at: bytes = b""


class ModelDatabase:
    """`options` are those of the writing ClientStorage."""

    def __init__(self, location, scratch, rng, **options):
        self.location = location
        self.items = {}
        self.canaries = set()
        self._scratch = scratch
        self._rng = rng
        self._packed = b""
        self._count = 0
        self.db = ZODB.DB(ClientStorage(location, **options))

    def close(self):
        self.db.close()

    @property
    def live_canaries(self):
        return {canary for item in self.items.values() for each in item.revisions for canary in each.canaries}

    @property
    def removed_canaries(self):
        return self.canaries - self.live_canaries

    def list_linked(self):
        return [key for key, item in self.items.items() if not item.unlinked_at]

    def add(self, is_blob, size):
        self._count += 1
        key = f"item-{self._count}"
        with self.db.transaction() as connection:
            target = connection.root()[key] = Blob() if is_blob else PersistentMapping()
            connection.add(target)
            data, canary = self._fill(target, size)
        self.items[key] = Item(target._p_oid, is_blob)
        self._record(key, data, {canary})
        return key

    def add_every_kind(self):
        records = [self.add(False, size) for size in RECORD_SIZES]
        return records + [self.add(True, size) for size in BLOB_SIZES]

    def overwrite(self, key):
        """Replace an item's data. The transaction's description is a canary too, and may be large."""
        note = new_canary(self._rng)
        with self.db.transaction(note.decode() + self._rng.choice(["", " and more" * 6000])) as connection:
            size = self._rng.choice(BLOB_SIZES if self.items[key].is_blob else RECORD_SIZES)
            data, canary = self._fill(connection.root()[key], size)
        self._record(key, data, {canary, note})

    def undo(self, key):
        """Undo an item's latest change, if a pack has left that. A blob then belongs to two revisions."""
        *earlier, latest = self.items[key].revisions
        if earlier and latest.tid > self._packed:
            with self.db.transaction() as connection:
                self.db.undo(base64.b64encode(latest.tid), connection.transaction_manager.get())
            data = earlier[-1].data
            self._record(key, data, {canary for canary in earlier[-1].canaries if canary in data})

    def unlink(self, key):
        with self.db.transaction() as connection:
            del connection.root()[key]
        self.items[key].unlinked_at = self.db.lastTransaction()

    def record_pack(self, tid):
        """Apply to the model a pack to `tid` that has collected garbage."""
        self._packed = max(self._packed, tid)
        for key, item in list(self.items.items()):
            if b"" < item.unlinked_at <= tid:
                del self.items[key]
            while len(item.revisions) > 1 and item.revisions[1].tid <= tid:
                del item.revisions[0]

    def pack(self):
        tid = self.db.lastTransaction()
        self.db.storage.pack(gc=True)
        self.record_pack(tid)

    def check_revisions(self, location=None):
        """Compare every live revision, as a client with empty caches reads it, with the model."""
        blobs = self._scratch / f"blobs-{os.urandom(4).hex()}"
        with closing(ClientStorage(location or self.location, read_only=True, blob_dir=blobs)) as storage:
            for key, item in self.items.items():
                for revision in item.revisions:
                    if item.is_blob:
                        found = Path(storage.loadBlob(item.oid, revision.tid)).read_bytes()
                    else:
                        found = _read_payload(storage.loadSerial(item.oid, revision.tid))
                    is_equal = found == revision.data
                    assert is_equal, f"{key} of {self.location} differs at {revision.tid.hex()}"

    def _fill(self, target, size):
        canary = new_canary(self._rng)
        data = embed(canary, size, self._rng, is_compressible=self._rng.random() < 0.3)
        if isinstance(target, Blob):
            with target.open("w") as file:
                file.write(data)
        else:
            target["payload"] = data
        return data, canary

    def _record(self, key, data, canaries):
        self.items[key].revisions.append(Revision(self.db.lastTransaction(), data, canaries))
        self.canaries |= canaries


def _read_payload(record):
    unpickler = pickle.Unpickler(BytesIO(record))
    unpickler.load()  # the class
    return unpickler.load()["data"]["payload"]


def check_erased(directory, removed, present=()):
    """No file may have a `removed` canary. Finding those that are `present` proves that the search works."""
    found = find_canaries(directory)
    assert {canary: found[canary] for canary in removed & found.keys()} == {}
    assert set(present) <= found.keys()
