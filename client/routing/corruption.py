"""Decides what a read does when replicas report that their data is corrupt. There is no I/O here.

A read fails as corrupt only if every member has said so, or at its deadline: a replica that is lagging, busy or
reconnecting may have an intact copy. A read of several records is first narrowed, so that a corrupt record does
not fail the others, and so that each record can come from another replica.
"""

from __future__ import annotations

import copy

from raftstorage.client.errors import BlobDamaged, DataCorrupt
from raftstorage.client.routing.balancer import ReplicaTable
from raftstorage.client.routing.retry import Call
from raftstorage.proto import storage_pb2 as pb

#: Each narrowing divides the size of a batch or a page by this number.
NARROWING_FACTOR = 8
#: What a node sends if a request sets no limit.
DEFAULT_PAGE_BYTES = 1 << 20


class CorruptionReports(dict[str, pb.Failure]):
    """The failures with `is_corrupt` that a read has received, by address."""

    def is_unanimous(self, table: ReplicaTable) -> bool:
        """Return whether no replica is left that could have an intact copy.

        Members are identified by id, because a configured address may be a duplicate, or lead to no member.
        """
        reporters = {each.node_id for each in tuple(table.replicas.values()) if each.address in self}
        return bool(self) and (
            self.keys() >= table.replicas.keys() or (bool(table.members) and reporters >= table.members.keys())
        )

    def create_error(self, call: Call, table: ReplicaTable) -> DataCorrupt:
        others = "replica" if self.is_unanimous(table) else "reachable replica"
        return (BlobDamaged if call.kind == "load_blob" else DataCorrupt)(
            f"cannot read {self._describe_subject(call)}: its data is corrupt on {', '.join(sorted(self))}, "
            f"and no {others} has an intact copy. An operator should run `raftstorage status`"
        )

    def _describe_subject(self, call: Call) -> str:
        request = call.message
        match call.kind:
            case "load_blob":
                return f"the blob of object {request.oid.hex()} at {request.serial.hex()}"
            case "load_serial":
                return f"object {request.oid.hex()} at {request.serial.hex()}"
            case "load_before":
                return f"object {request.oid.hex()}"
            case "history":
                return f"the history of object {request.oid.hex()}"
            case "load_many" if request.oids:
                return f"object {request.oids[0].hex()}"
            case _ if oid := max(each.oid for each in self.values()):
                return f"object {oid.hex()}"
            case "current_records":
                return f"an object at or after {request.start.hex():0>16}"
            case "read_transactions":
                return f"a transaction at or after {request.start.hex():0>16}"
        return "the transaction log" if call.kind == "transaction_log" else "the database"


def narrow_call(call: Call) -> Call | None:
    """Return a call for the first part of what `call` reads, or None if there is no smaller part.

    Its response is valid for `call` too, because a node may always shorten a batch or a page.
    """
    request = copy.copy(call.message)
    match call.kind:
        case "load_before" if request.siblings:
            del request.siblings[:]
        case "load_many" if request.follow:
            request.follow = 0
        case "load_many" if len(request.oids) > 1:
            del request.oids[max(1, len(request.oids) // NARROWING_FACTOR) :]
        case "read_transactions" | "current_records" if request.max_bytes != 1:
            request.max_bytes = max(1, (request.max_bytes or DEFAULT_PAGE_BYTES) // NARROWING_FACTOR)
        case _:
            return None
    return Call(call.kind, request)
