"""Random transactions with all storage operations give the same results, errors and data as on FileStorage.

Each run uses either the default size limits, or limits so low that small transactions are handled as large.
"""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from persistent import Persistent
from persistent.TimeStamp import TimeStamp
from raftstorage.client import ClientStorage
from raftstorage.client.storage.commit.gaps import end_copy
from ZODB.blob import Blob
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.FileStorage.fspack import PackError
from ZODB.POSException import ConflictError, POSError, POSKeyError, UndoError
from ZODB.serialize import ObjectWriter, referencesf
from ZODB.tests.ConflictResolution import PCounter
from ZODB.tests.MinPO import MinPO
from ZODB.tests.StorageTestBase import zodb_pickle
from ZODB.utils import newTid, p64, z64

from tests.conformance.low_limits import low_bounds
from tests.conformance.twins import Twin
from tests.support.fuzzing import FACTOR

RUNS = 3 * FACTOR
STEPS = 25
COUNTERS = [p64(n) for n in (1, 2, 3)]
PLAIN = [p64(n) for n in (0, 4, 5, 6, 7, 8)]  # the first one is the root
BLOBS = [p64(n) for n in (11, 12, 13)]
OIDS = sorted(COUNTERS + PLAIN + BLOBS)
BLOB = ObjectWriter().serialize(Blob())


@dataclass
class Change:
    """A transaction's change to one object. `base` is the number of the transaction that stored it, or None."""

    kind: str  # store, blob, delete, check, undo, restore
    oid: bytes = z64
    base: int | None = None
    data: bytes | None = b""
    blob: bytes = b""
    undone: int = 0


@dataclass
class Plan:
    changes: list[Change]
    number: int
    given: bytes | None = None  # the tid
    ends: str = "finish"  # or the stage at which it is aborted: begun, stored, voted
    meanwhile: list[Change] = field(default_factory=list)  # of another client


#: Errors from read checks. FileStorage may also report that the object no longer exists.
CHECKED = {"KeyError", "ConflictError"}


class Side(Twin):
    """One of the compared storages, with other clients of the same database."""

    def __init__(self, storage: Any, other: Any = None) -> None:
        super().__init__(storage)
        self.other = other

    def tid(self, number: int | None) -> bytes:
        return z64 if number is None else self.tids[number]

    def do(self, storage: Any, change: Change, t: Any) -> None:
        oid, serial = change.oid, self.tid(change.base)
        if change.kind == "store":
            storage.store(oid, serial, change.data, "", t)
        elif change.kind == "delete":
            storage.deleteObject(oid, serial, t)
        elif change.kind == "check":
            storage.checkCurrentSerialInTransaction(oid, serial, t)
        elif change.kind == "undo":
            ids = {info["number"]: info["id"] for info in storage.undoInfo(0, 1000)}
            storage.undo(ids[change.undone], t)
        elif change.kind == "blob":
            storage.storeBlob(oid, serial, change.data, self.file(storage, change.blob), "", t)
        elif change.blob:
            hint = None if change.base is None else serial
            storage.restoreBlob(oid, t.tid, change.data, self.file(storage, change.blob), hint, t)
        else:
            storage.restore(oid, t.tid, change.data, "", None if change.base is None else serial, t)

    def file(self, storage: Any, data: bytes) -> str:
        path = Path(storage.temporaryDirectory()) / os.urandom(8).hex()
        path.write_bytes(data)
        return str(path)

    def run(self, plan: Plan) -> tuple[set[str], set[bytes]]:
        """Run a planned transaction. Returns the kinds of all errors, and the oids of resolved conflicts."""
        if plan.meanwhile and self.other is None:
            self.commit(self.storage, Plan(plan.meanwhile, plan.number))
        number = plan.number + bool(plan.meanwhile)
        then = None
        if plan.meanwhile and self.other is not None:
            then = lambda: self.commit(self.other, Plan(plan.meanwhile, plan.number))  # noqa: E731
        return self.commit(self.storage, Plan(plan.changes, number, plan.given, plan.ends), then)

    def commit(
        self, storage: Any, plan: Plan, before_vote: Callable[[], object] | None = None
    ) -> tuple[set[str], set[bytes]]:
        t = TransactionMetaData(user="ann", description=f"{plan.number}", extension={"number": plan.number})
        errors: set[str] = set()
        resolved: set[bytes] = set()
        t.tid = plan.given
        storage.tpc_begin(t, *([plan.given] if plan.given else []))
        if plan.ends != "begun":
            for change in plan.changes:
                try:
                    self.do(storage, change, t)
                except (POSError, KeyError) as error:
                    errors.add(kind_of(error))
        if before_vote is not None:
            before_vote()
        if not errors and plan.ends in ("voted", "finish"):
            try:
                resolved = set(storage.tpc_vote(t) or ())
            except (POSError, KeyError) as error:
                errors.add(kind_of(error))
        if errors or plan.ends != "finish":
            storage.tpc_abort(t)
        else:
            self.tids.append(storage.tpc_finish(t))
        return errors, resolved

    def content_since(self, packed: int) -> dict[int | None, dict[bytes, Any]]:
        """Return the content without packed deletions, some of which FileStorage keeps and refers to."""
        found = {
            number: {
                oid: (data, None if data is None and (whose or 0) <= packed else whose)
                for oid, (data, whose) in records.items()
                if data is not None or (number or 0) > packed
            }
            for number, _, records in self.content()
        }
        return {number: records for number, records in found.items() if records or (number or 0) > packed}

    def walked(self) -> dict[bytes, tuple[bytes, bytes]]:
        """Return all current records."""
        found: dict[bytes, tuple[bytes, bytes]] = {}
        following = None
        with contextlib.suppress(ValueError):  # there is none
            while not found or following is not None:
                oid, tid, data, following = self.storage.record_iternext(following)
                found[oid] = data, tid
        return found

    def blobs(self) -> dict[tuple[bytes, int | None], bytes | str]:
        """Return the blobs of all existing revisions."""
        found: dict[tuple[bytes, int | None], bytes | str] = {}
        for each in self.storage.iterator():
            for oid, data in {record.oid: record.data for record in each if record.oid in BLOBS}.items():
                if data is not None:
                    key = oid, self.number(each.tid)
                    try:
                        with self.storage.openCommittedBlobFile(oid, each.tid) as file:
                            found[key] = file.read()
                    except POSKeyError:
                        found[key] = "POSKeyError"
        return found


def kind_of(error: Exception) -> str:
    return next(
        kind.__name__ for kind in (UndoError, ConflictError, KeyError, Exception) if isinstance(error, kind)
    )


class Mixed:
    """The two compared storages, and the random operations on them."""

    def __init__(
        self, rng: random.Random, directory: Path, address_of: Callable[[str], str] | None = None
    ) -> None:
        self.rng = rng
        self.directory = directory
        self.address_of = address_of or (lambda name: f"embedded:{directory}/{name}")
        self.made = 0
        self.opened: list[Any] = []
        self.file, self.ours = self.new_sides()
        self.packed = -1  # the number of the last transaction that was packed
        self.steps: list[object] = []

    @property
    def sides(self) -> tuple[Side, Side]:
        return self.file, self.ours

    def new_sides(self) -> tuple[Side, Side]:
        self.made += 1
        name = f"{self.made}"
        path = self.directory / name
        file = FileStorage(f"{path}.fs", blob_dir=f"{path}.file-blobs")
        ours, other = (
            ClientStorage(self.address_of(name), blob_dir=f"{path}.blobs-{n}", name=f"{name}-{n}")
            for n in range(2)
        )
        self.opened += [file, ours, other]
        return Side(file), Side(ours, other)

    def close(self) -> None:
        for storage in reversed(self.opened):
            storage.close()

    # ---- transactions

    def data(self, oid: bytes) -> bytes:
        rng = self.rng
        if oid in BLOBS:
            return BLOB
        made: Any
        if oid in COUNTERS:
            made = PCounter()
            made._value = rng.randrange(4)
            made.padding = "x" * rng.choice((0, 0, 300))
        else:
            refs = []
            existing = [each for each in OIDS if self.file.current(each)[0] is not None]
            for to in rng.sample(
                existing, rng.randrange(len(existing) + 1 if oid == z64 else min(len(existing), 3) + 1)
            ):
                refs.append(Persistent())
                refs[-1]._p_oid = to
            made = MinPO([rng.randrange(3), refs, "x" * rng.choice((0, 0, 100, 900, 3000))])
        return zodb_pickle(made)

    def blob(self) -> bytes:
        return bytes([self.rng.randrange(3)]) * self.rng.choice((0, 5, 5, 500, 300_000))

    def change(self, oid: bytes, stale: bool = False) -> Change:
        rng = self.rng
        revisions = self.file.revisions(oid)
        base = rng.choice(revisions) if stale and revisions else next(iter(revisions), None)
        exists = self.packed < 0 or self.file.current(oid)[0] is not None
        if revisions and exists and rng.random() < 0.12 and oid != z64:
            return Change("delete", oid, base)
        kind = "blob" if oid in BLOBS else "store"
        return Change(kind, oid, base, self.data(oid), self.blob() if oid in BLOBS else b"")

    def restored(self, oid: bytes) -> Change:
        if self.rng.random() < 0.15:
            return Change("restore", oid, None, None)
        hint, data = None, self.data(oid)
        revisions = self.file.revisions(oid)
        if revisions and self.packed < 0 and oid not in BLOBS:
            with contextlib.suppress(POSKeyError):  # of a deletion
                data = self.file.storage.loadSerial(oid, self.file.tid(number := self.rng.choice(revisions)))
                hint = number
        return Change("restore", oid, hint, data, self.blob() + b"." if oid in BLOBS else b"")

    def undone(self, plan: list[Change]) -> list[Change]:
        """Choose some undos. Avoids older changes, for which FileStorage would lose newer blobs."""
        numbers = [info["number"] for info in self.ours.storage.undoInfo(0, 1000)]
        blobs = self.file.blobs()
        now = {oid: self.blob_before(blobs, oid, len(self.file.tids)) for oid in BLOBS}
        now.update({change.oid: "new" for change in plan if change.oid in BLOBS})
        found: list[Change] = []
        for number in self.rng.sample(numbers[: self.rng.choice((2, 5, 100))], min(len(numbers), 2)):
            touched = [oid for oid in BLOBS if number in self.file.revisions(oid)]
            if all(now[oid] == self.blob_before(blobs, oid, number + 1) for oid in touched):
                found.append(Change("undo", undone=number))
                now.update({oid: self.blob_before(blobs, oid, number) for oid in touched})
        return found

    def blob_before(self, blobs: dict[Any, Any], oid: bytes, number: int) -> object:
        revisions = [each for each in self.file.revisions(oid) if each is not None and each < number]
        return blobs.get((oid, revisions[0])) if revisions else None

    def plan(self) -> Plan:
        rng = self.rng
        number = len(self.file.tids)
        ends = rng.choice(("begun", "stored", "voted")) if rng.random() < 0.15 else "finish"
        if rng.random() < 0.05:
            return Plan([], number, ends=ends)
        given = None
        stale = rng.random() < 0.2
        oids = rng.sample(OIDS, rng.choice((1, 2, 4, len(OIDS))))
        changes = [self.change(oid, stale and rng.random() < 0.4) for oid in oids]
        if rng.random() < 0.12:
            given = newTid(max(max(side.tids, default=z64) for side in self.sides))
            some = rng.random() < 0.3
            changes = [each if some and rng.random() < 0.3 else self.restored(each.oid) for each in changes]
        for each in list(changes):
            if rng.random() < 0.15 and each.kind in ("store", "blob"):  # once more
                again = Change(each.kind, each.oid, each.base, self.data(each.oid), each.blob and self.blob())
                changes.insert(rng.randrange(changes.index(each) + 1, len(changes) + 1), again)
        for oid in OIDS:
            if oid not in oids and rng.random() < 0.1 and self.file.current(oid)[0] is not None:
                revisions = self.file.revisions(oid)
                changes.append(Change("check", oid, rng.choice(revisions) if stale else revisions[0]))
        if given is None and number and rng.random() < 0.3:
            changes = [each for each in changes if each.kind != "check"] if rng.random() < 0.3 else []
            changes += self.undone(changes)
        elif given is None and rng.random() < 0.2:
            meanwhile = [self.change(oid) for oid in rng.sample(OIDS, rng.choice((1, 3, 6)))]
            return Plan(changes, number, None, ends, meanwhile)
        return Plan(changes, number, given, ends)

    def transact(self) -> None:
        plan = self.plan()
        self.steps.append(plan)
        (errors, resolved), (ours, also) = (side.run(plan) for side in self.sides)
        # FileStorage rejects each change immediately, and undoes as if the rejected changes did not exist.
        undoes = any(change.kind == "undo" for change in plan.changes)
        if plan.ends in ("begun", "stored"):
            return
        if errors & CHECKED and any(change.kind == "check" for change in plan.changes):
            errors |= CHECKED
        assert bool(errors) == bool(ours) and (ours <= errors or undoes), (errors, ours)
        if not errors:
            assert resolved == also

    # ---- other operations

    def pack(self) -> None:
        last = len(self.file.tids) - 1
        at = self.rng.choice((last, self.rng.randint(0, last)))
        gc = at == last  # a FileStorage also removes what only later transactions refer to
        if self.file.current(z64)[0] is None or any(self.was_recreated(oid, at) for oid in BLOBS):
            return
        times = []
        for side in self.sides:
            first, then = (TimeStamp(tid).timeTime() for tid in [*side.tids, newTid(side.tids[-1])][at : at + 2])
            if then - first < 1e-5:
                return
            times.append((first + then) / 2)
        self.steps.append(("pack", at, gc))
        try:
            self.file.storage.pack(times[0], referencesf, gc=gc)
        except (
            PackError,
            KeyError,
            AssertionError,
        ) as error:  # of a reference to what was deleted, or of some undos
            self.steps.append(repr(error))
            return
        # A transaction with a given tid begins a copy, during which garbage collection is refused.
        end_copy(self.ours.storage.cluster, self.ours.storage.lastTransaction())
        self.ours.storage.pack(times[1], referencesf, gc=gc)
        self.packed = max(at, self.packed)

    def was_recreated(self, oid: bytes, number: int) -> bool:
        """Return whether the object was deleted and later stored again. FileStorage's pack loses its new blobs."""
        revisions = self.file.revisions(oid)
        content = self.file.content_since(-1)
        exists = [content[each][oid][0] is not None for each in reversed(revisions)]
        before = sum(each is not None and each <= number for each in revisions)
        return False in exists[:before] and True in exists[before:]

    def copy(self) -> None:
        """Copy both storages, and continue with the copies."""
        sources = [self.rng.choice(self.sides) for _ in range(2)]
        self.steps.append(("copy", *(source is self.ours for source in sources)))
        made = self.new_sides()
        for side, source in zip(made, sources, strict=True):
            side.storage.copyTransactionsFrom(source.storage)
            side.tids = list(source.tids)
        self.file, self.ours = made
        self.compare()

    def step(self) -> None:
        chance = self.rng.random()
        if chance < 0.05 and self.file.tids:
            self.pack()
        elif chance < 0.08:
            self.copy()
        else:
            self.transact()
        if self.ours.other is not None:
            self.ours.storage.catch_up()
        for oid in OIDS:
            (data, serial), (also, other) = (side.current(oid) for side in self.sides)
            assert data == also, (
                oid,
                "missing in RaftStorage"
                if also is None
                else "missing in FileStorage"
                if data is None
                else "differs",
            )
            if data is not None:
                assert self.file.number(serial) == self.ours.number(other)
        if self.rng.random() < 0.2:
            self.compare()

    def compare(self) -> None:
        file, ours = self.sides
        packed = self.packed
        # If a pack found nothing to remove, FileStorage can still undo the packed transactions.
        undoable, also = ([each for each in side.undoable() if each[2] > packed] for side in self.sides)
        assert undoable == also
        content, other = (side.content_since(packed) for side in self.sides)
        assert content == other
        for oid in OIDS:
            revisions, other_revisions = (
                [n for n in side.revisions(oid) if n is None or n > packed or oid in content.get(n, {})]
                for side in self.sides
            )
            assert revisions == other_revisions, oid
            before, other_before = (
                [
                    # Before the root exists, RaftStorage raises the error that makes ZODB's DB create it.
                    None if (packed >= 0 or oid == z64) and each == "POSKeyError" else each
                    for each in side.before(oid)[packed + 1 :]
                ]
                for side in self.sides
            )
            assert before == other_before, oid
        assert file.blobs() == ours.blobs()
        now = {oid: ours.current(oid) for oid in OIDS}
        assert ours.walked() == {oid: each for oid, each in now.items() if each[0] is not None}


def run(rng: random.Random, directory: Path, steps: int = STEPS) -> None:
    with low_bounds() if rng.random() < 0.6 else contextlib.nullcontext():
        mixed = Mixed(rng, directory)
        try:
            for _ in range(steps):
                mixed.step()
            mixed.compare()
        except BaseException:
            for each in mixed.steps:
                print(each)
            raise
        finally:
            mixed.close()


@pytest.mark.parametrize("number", range(RUNS))
def test_mixed_transactions(number: int, disk_directory: Path) -> None:
    """Uses fixed seeds, because FileStorage may have unknown quirks. RAFTSTORAGE_EXAMPLES adds more seeds."""
    run(random.Random(number), disk_directory)
