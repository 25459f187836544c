"""A workload in a separate process, which may run a different release than the test.

`main` runs the `Task` from a file until standard input is closed, and prints a line per acknowledged commit. It
then writes a `WorkloadResult` to the file. These clients also write and read blobs, and undo transactions.
"""

from __future__ import annotations

import os
import pickle
import random
import sys
import tempfile
import time
from base64 import encodebytes
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from ZODB import POSException
from ZODB.blob import Blob

from tests.campaigns.nemesis.clients import Client, Storage, Workload
from tests.simulation.history import Event, Value
from tests.simulation.operations import Objects, Values

#: A blob's record, as ZODB writes it. A token is appended to make each record unique.
BLOB = pickle.dumps(Blob, 3) + pickle.dumps(None, 3)
#: One chunk, several chunks, and a size that the node stores outside its key-value store.
BLOB_SIZES = (100, 300_000, 1_200_000)
#: Fraction of transactions that use blobs, undo or many objects instead of the simulation's workload.
EXTRA_SHARE = 0.15
#: Size of each workload's range of tokens and client numbers.
RANGE = 10**9
PAUSE_SECONDS = 0.05
#: Count and size of new objects that together exceed one response.
LARGE = (18, 300_000)


def content(data: bytes) -> bytes:
    """Return the content of the blob whose record is `data`."""
    rng = random.Random(data)
    return rng.randbytes(rng.choice(BLOB_SIZES))


@dataclass(frozen=True)
class Task:
    """Parameters of a workload. `number` starts at 1. The oid lists other than `blobs` are those of `Objects`."""

    number: int
    addresses: str
    clients: int
    seed: int
    registers: Sequence[bytes]
    accounts: Sequence[bytes]
    lists: Sequence[bytes]
    blobs: Sequence[bytes]


@dataclass(frozen=True)
class TransactionTiming:
    """The timing of one transaction, including all waits. `error` is the name of its exception, or empty."""

    client: str
    begun: float
    seconds: float
    error: str


@dataclass(frozen=True)
class WorkloadResult:
    """The history, new oids and timings that a workload recorded."""

    events: Sequence[Event]
    made: set[bytes]
    turns: Sequence[TransactionTiming]


class UndoWrites(dict[bytes, bytes | None]):
    """The writes that undoing transaction `tid` produces."""

    def __init__(self, tid: bytes, writes: Mapping[bytes, bytes | None]) -> None:
        super().__init__(writes)
        self.tid = tid


class BlobWorkload(Workload):
    """A workload whose clients keep their blob directories in `directory`."""

    def __init__(self, task: Task, directory: Path) -> None:
        self.directory = directory
        self.blobs = task.blobs
        self.turns: list[TransactionTiming] = []
        first = task.number * RANGE
        objects = Objects(list(task.registers), list(task.accounts), list(task.lists), tokens=count(first))
        rng = random.Random(task.seed)
        super().__init__(
            task.addresses, task.clients, rng, pause=PAUSE_SECONDS, patient=True, objects=objects, first=first
        )

    def _client(self, rng: random.Random, pause: float, cache: Path) -> Client:
        return BlobClient(self, self._addresses, rng, pause, cache)

    def record(self, event: Event) -> None:
        before = len(self.acknowledged)
        super().record(event)
        if len(self.acknowledged) > before:
            print(flush=True)

    def failed(self, error: str) -> None:
        """Print the error and exit immediately, which fails the run."""
        print(error, file=sys.stderr, flush=True)
        os._exit(1)


class BlobClient(Client):
    """A client that also uses blobs and undo. It is identified by the name of its cache file."""

    def __init__(
        self, workload: BlobWorkload, addresses: str, rng: random.Random, pause: float, cache: Path
    ) -> None:
        super().__init__(workload, addresses, rng, pause, cache)
        self._blob_workload = workload

    def _more_options(self) -> dict[str, Any]:
        return {"blob_dir": self._blob_workload.directory / self._cache.name}

    def _work(self) -> None:
        begun, error = time.monotonic(), ""
        try:
            super()._work()
        except POSException.ConflictError as refused:
            error = type(refused).__name__
            raise
        finally:
            self._blob_workload.turns.append(
                TransactionTiming(self._cache.name, begun, time.monotonic() - begun, error)
            )

    def _transaction(self) -> None:
        if self._rng.random() > EXTRA_SHARE:
            super()._transaction()
        else:
            (kind,) = self._rng.choices(
                (self._read_blobs, self._change_blob, self._undo, self._create_many), (4, 4, 4, 1)
            )
            kind()

    def _read_blobs(self) -> None:
        self._read(self._blob_workload.blobs, linearizable=True)

    def _change_blob(self) -> None:
        self._commit(lambda _: {oid: self._blob()}, [oid := self._rng.choice(self._blob_workload.blobs)])

    def _undo(self) -> None:
        """Create an object or blob, change it, and undo the change."""
        oid = self._new_oid()
        make = self._rng.choice((self._blob, self._workload.objects.token))
        first = make()
        self._commit(lambda _: {oid: first}, [oid])
        self._commit(lambda _: {oid: make()}, [oid])

        def undone(values: Values) -> UndoWrites:
            found = values[oid]
            assert found is not None, f"{oid.hex()} is missing, although no other client uses it"
            return UndoWrites(found[1], {oid: first})

        self._commit(undone, [oid])
        self._read([oid], linearizable=False)

    def _create_many(self) -> None:
        """Create many objects in one transaction, and read them with the iterator as a backup does."""
        number, size = LARGE
        made = {self._new_oid(): self._workload.objects.token() + b"|" + bytes(size) for _ in range(number)}
        first, *_ = made
        self._commit(lambda _: made, list(made))
        _, values = self._read([first], linearizable=False)
        found = values[first]
        assert found is not None, f"{first.hex()} is missing, although no other client uses it"
        (transaction,) = self._open().storage.iterator(found[1], found[1])
        read = [(each.oid, each.data) for each in transaction]
        assert read == list(made.items()), f"{len(read)} records of {number} in transaction {found[1].hex()}"

    def _blob(self) -> bytes:
        return BLOB + self._workload.objects.token()

    def _load(self, storage: Storage, oid: bytes, snapshot: bytes) -> Value:
        found = super()._load(storage, oid, snapshot)
        if found is not None and found[0].startswith(BLOB):
            with storage.openCommittedBlobFile(oid, found[1]) as file:
                assert file.read() == content(found[0]), (
                    f"blob {oid.hex()} of {found[1].hex()} has the wrong content"
                )
        return found

    def _store(
        self,
        storage: Storage,
        transaction: Any,
        writes: Mapping[bytes, bytes | None],
        bases: Mapping[bytes, bytes],
    ) -> None:
        if isinstance(writes, UndoWrites):
            (found,) = storage.undoInfo(0, 1, {"id": encodebytes(writes.tid).rstrip()})
            storage.undo(found["id"], transaction)
            return
        for oid, data in writes.items():
            if data is not None and data.startswith(BLOB):
                with tempfile.NamedTemporaryFile(dir=self._blob_workload.directory, delete=False) as file:
                    file.write(content(data))
                storage.storeBlob(oid, bases[oid], data, file.name, "", transaction)
            else:
                super()._store(storage, transaction, {oid: data}, bases)


def main() -> None:
    file = Path(sys.argv[1])
    task: Task = pickle.loads(file.read_bytes())
    with (
        tempfile.TemporaryDirectory(dir=file.parent) as directory,
        BlobWorkload(task, Path(directory)) as workload,
    ):
        sys.stdin.read()
        workload.stop()
    file.write_bytes(
        pickle.dumps(WorkloadResult(workload.history.events, workload.objects.allocated_oids, workload.turns))
    )
