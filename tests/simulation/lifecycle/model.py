"""The model: every state that a database has had on any timeline, and the comparison of copies with it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import google_crc32c
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import PackedError
from raftstorage.proto.tids import Z64, next_tid

from tests.simulation.records import referenced_oids, unwrap
from tests.simulation.world import Violation

#: An object whose data starts with this has a blob with the same bytes.
BLOB = b"blob"

#: The data of each object that is reachable from the root.
Objects = dict[bytes, bytes]


class State(NamedTuple):
    parent: bytes
    objects: Objects


def read_reachable(load: Callable[[bytes], bytes]) -> Objects:
    """Return the root and the objects that it refers to. No other object has references."""
    root = load(Z64)
    return {Z64: root} | {oid: load(oid) for oid in referenced_oids(root)}


class DatabaseModel:
    """The tree of a database's states. It learns only what the test itself commits."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.states = {Z64: State(b"", {})}
        #: The oids that must never be issued again.
        self.issued: set[bytes] = set()

    def ancestors(self, tid: bytes) -> Iterator[bytes]:
        """Yield `tid` and the tids before it, down to Z64."""
        while tid:
            yield tid
            tid = self.states[tid].parent

    def check_engine(self, copy: str, engine: Engine, *, with_history: bool = False) -> None:
        """Check the latest state of a database, and that each earlier state is either right or refused."""

        def load(oid: bytes) -> bytes:
            found = engine.reader.load_before(oid, next_tid(tid))
            if found is None or found[0] is None:
                raise KeyError(oid)
            header = engine.reader.visible_header(oid + found[1])
            assert header is not None
            data, blob = unwrap(found[0]), header.blob
            if (blob and blob.crc32c) != (google_crc32c.value(data) if data.startswith(BLOB) else None):
                raise Violation(f"{copy} of {self.name} has the wrong blob for {oid.hex()}")
            return data

        for tid in self.ancestors(engine.last_tid) if with_history else [engine.last_tid]:
            try:
                self._check(copy, tid, load)
            except PackedError:
                if tid == engine.last_tid:
                    raise Violation(f"{copy} of {self.name} refuses to read its latest state") from None

    def check_backup(self, location: str, tid: bytes) -> None:
        """Check one state of a backup. Raises NoSuchMoment if the backup refuses."""

        def load(oid: bytes) -> bytes:
            record, serial = storage.load(oid)
            data = unwrap(record)
            if data.startswith(BLOB) and Path(storage.loadBlob(oid, serial)).read_bytes() != data:
                raise Violation(f"the backup of {self.name} has the wrong blob for {oid.hex()}")
            return data

        with closing(BackupStorage(location, tid)) as storage:
            self._check("the backup", tid, load)

    def list_points(self, archive: Archive) -> list[bytes]:
        """Return the tids that `backup list` offers: the ends of its spans, and the transactions between them."""
        spans = archive.spans()
        ends = {tid for first, last, _ in spans for tid in (first, last)}
        within = (tid for first, last, _ in spans for tid in self.ancestors(last) if tid > first)
        return sorted(ends.union(within))

    def check_listed_points(self, archive: Archive) -> None:
        for tid in self.list_points(archive):
            self.check_backup(archive.store.name, tid)

    def _check(self, copy: str, tid: bytes, load: Callable[[bytes], bytes]) -> None:
        try:
            found = {} if tid == Z64 else read_reachable(load)
        except KeyError as error:
            raise Violation(f"{copy} of {self.name} lacks an object at {tid.hex()}: {error!r}") from None
        if tid not in self.states or found != self.states[tid].objects:
            raise Violation(f"{copy} of {self.name} has a state that never existed, at {tid.hex()}: {found}")
