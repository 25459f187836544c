"""Simulated applications with a few objects, whose records repeat the bytes of their blobs."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftstorage.client import ClientStorage
from raftstorage.client.errors import ClientDisconnected
from raftstorage.client.storage.errors import CommitOutcomeUnknown
from raftstorage.proto.tids import Z64, tid_to_seconds
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import POSKeyError, StorageError

from tests.simulation.records import unwrap, wrap
from tests.simulation.sites.applications import REFUSALS
from tests.simulation.sites.threads import sleep
from tests.simulation.world import Violation

OIDS = [number.to_bytes(8, "big") for number in range(1, 6)]
MAX_BLOB_BYTES = 90


class Application:
    """Writes, undoes, packs and reads. `folder` is its own directory."""

    def __init__(self, addresses: str, directory: Path, rng: random.Random, counts: Counter[str]) -> None:
        self._addresses = addresses
        self._temp_dir = directory
        self._rng = rng
        self._counts = counts
        self._storage: ClientStorage | None = None
        self._tids: list[bytes] = []
        directory.mkdir()

    def _open(self) -> ClientStorage:
        self._storage = self._storage or ClientStorage(
            self._addresses, wait_timeout=8.0, commit_timeout=8.0, cache_size=0, blob_dir=self._temp_dir / "blobs"
        )
        self._storage.sync()
        return self._storage

    def write(self, should_continue: Callable[[], bool]) -> None:
        rng = self._rng
        while should_continue():
            sleep(rng.expovariate(4.0))
            with suppress(CommitOutcomeUnknown, *REFUSALS):
                storage = self._open()
                if self._tids and rng.random() < 0.2:
                    storage.pack(tid_to_seconds(rng.choice(self._tids[-4:])) + 1e-4, gc=False, wait=False)
                else:
                    self._commit(storage, is_undo=bool(self._tids) and rng.random() < 0.3)

    def _commit(self, storage: ClientStorage, *, is_undo: bool) -> None:
        work = TransactionMetaData()
        storage.tpc_begin(work)
        try:
            if is_undo:
                storage.undo(self._tids[-1], work)
            for oid in () if is_undo else self._rng.sample(OIDS, self._rng.choice((1, 1, 3))):
                data, path = self._rng.randbytes(self._rng.randrange(MAX_BLOB_BYTES)), self._temp_dir / "new.blob"
                path.write_bytes(data)
                storage.storeBlob(oid, self._serial(storage, oid), wrap(data.hex().encode()), str(path), "", work)
            storage.tpc_vote(work)
            self._tids.append(storage.tpc_finish(work))
            self._counts["undos" if is_undo else "commits"] += 1
        finally:
            storage.tpc_abort(work)

    def _serial(self, storage: ClientStorage, oid: bytes) -> bytes:
        try:
            return storage.load(oid)[1]
        except POSKeyError:
            return Z64

    def read(self, should_continue: Callable[[], bool]) -> None:
        while should_continue():
            sleep(self._rng.expovariate(2.0))
            # Without a grace period, a lagging replica can still refer to an object that a sweep has deleted.
            with suppress(ClientDisconnected, StorageError, *REFUSALS):
                self._check(self._open(), self._rng.choice(OIDS))

    def read_all(self) -> None:
        """Read every current blob. Any error fails the program."""
        storage = self._open()
        for oid in OIDS:
            if self._serial(storage, oid) != Z64:
                self._check(storage, oid)

    def _check(self, storage: ClientStorage, oid: bytes) -> None:
        record, serial = storage.load(oid)
        if Path(storage.loadBlob(oid, serial)).read_bytes().hex().encode() != unwrap(record):
            raise Violation(f"a client reads the wrong blob for {oid.hex()} at {serial.hex()}")
        self._counts["downloads"] += 1
