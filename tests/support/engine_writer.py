"""Writes large amounts of data directly into an engine, without a log or a client."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import google_crc32c
from raftstorage.node.engine.addressing import command_prefix
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid


def batches(numbers: Sequence[int], size: int) -> list[Sequence[int]]:
    return [numbers[at : at + size] for at in range(0, len(numbers), size)]


class EngineWriter:
    """Applies commands to database `number`, and fails if one is rejected. Tids are consecutive."""

    def __init__(self, databases: Databases, number: int = 0) -> None:
        self.databases = databases
        self.engine = databases.engines[number]

    def apply(self, **command: object) -> ApplyResult:
        databases = self.databases
        data = command_prefix(self.engine.number) + pb.Command(**command).SerializeToString()
        entry = Entry(databases.applied_term, databases.applied_index + 1, EntryKind.COMMAND, data)
        [(_, result)] = databases.apply([entry])
        assert not result.rejection and not result.conflicts, result
        return result

    def new_id(self) -> bytes:
        return self.databases.applied_index.to_bytes(16, "little")

    def allocate(self, count: int) -> range:
        first = int.from_bytes(self.apply(allocate=pb.AllocateCommand(count=count)).first_oid)
        return range(first, first + count)

    def upload(self, data: bytes) -> pb.Blob:
        upload_id = self.new_id()
        self.apply(blob=pb.BlobCommand(upload_id=upload_id, data=data))
        return pb.Blob(upload_id=upload_id, size=len(data), crc32c=google_crc32c.value(data))

    def commit(self, records: Iterable[pb.NewRecord]) -> bytes:
        """Commit the records on top of the objects' current revisions, and return the tid."""
        body, tid = pb.Transaction(records=records), next_tid(self.engine.last_tid)
        serials = self.engine.reader.current_serials([each.oid for each in body.records])
        for each in body.records:
            each.base_serial = serials[each.oid] or b""
        self.apply(
            commit=pb.CommitCommand(transaction_id=self.new_id(), tid=tid, transaction=body.SerializeToString())
        )
        return tid

    def begin_pack(self, garbage: Sequence[int] = ()) -> None:
        """Pack to the last transaction and collect `garbage`, but remove nothing from the store yet."""
        pack_id = self.new_id()
        self.apply(pack=pb.PackCommand(pack_id=pack_id, tid=self.engine.last_tid, collect=True))
        for oids in batches(garbage, 500):
            self.apply(collect=pb.CollectCommand(pack_id=pack_id, oids=b"".join(oid.to_bytes(8) for oid in oids)))
        self.apply(collect=pb.CollectCommand(pack_id=pack_id, last=True))
