"""Shows a tenant which of its transactions may be parts of a joint commit with a hidden database.

A joint commit from before feature level 18 does not record its parts. They have the same tid, which only the
node can compare. The response names no database.
"""

from __future__ import annotations

from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.schema import read_transaction_header
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.database_names import readable_rows
from raftstorage.node.service.reads.handlers import Steps, transaction_log
from raftstorage.proto import storage_pb2 as pb


def log_with_hidden_tids(
    databases: Databases, caller: Caller, engine: Engine, request: pb.TransactionLog
) -> Steps:
    """Respond to a TransactionLog that has `with_hidden_tids`."""
    event = yield from transaction_log(engine, request)
    readable = {row.number for row in readable_rows(databases.catalog, caller)}
    hidden = sorted(databases.engines.keys() - readable)
    for tid in [head.tid for head in event.headers.transactions if not head.joint_parts]:
        for number in hidden:
            if engine.state.time_budget.is_spent():
                yield None
            other = databases.engines.get(number)  # it may have been dropped meanwhile
            if other is not None and _has_records(other, tid):
                event.headers.hidden_tids.append(tid)
                break
    return event


def _has_records(engine: Engine, tid: bytes) -> bool:
    """A database in which a transaction has only checked its reads has the tid, but no records."""
    sealed = engine.state.store.get("transactions", tid) if tid <= engine.last_tid else None
    if sealed is None:
        return False
    header = read_transaction_header(tid, sealed)
    return bool(header.pages or header.info.records)
