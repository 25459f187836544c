"""A transaction with exactly one defect is rejected, and leaves the database unchanged."""

from __future__ import annotations

import pytest
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.oids import NAMED_OID_LIMIT, RESERVED_RANGE_START

from tests.support.engine_commands import change, everything, feed, in_fragments, p64, run
from tests.support.engines import MemoryEngine
from tests.unit.node.engine.blob_commands import commit, upload, with_blob
from tests.unit.node.engine.catalog_commands import apply, create, enable_databases, to


def record(**fields) -> pb.Transaction:
    return pb.Transaction(records=[{"oid": p64(1), "base_serial": p64(10), **fields}])


BLOB = {"same_as": p64(10)}
CONTINUATION = record(base_serial=b"")
#: The commands of each transaction, and the text of its rejection.
DEFECTS = {
    "tid of the last commit": (in_fragments(bytes(16), 10, record()), "is not above"),
    "reserved tid": (
        in_fragments(bytes(16), RESERVED_RANGE_START, pb.Transaction(tid=p64(RESERVED_RANGE_START))),
        "too large",
    ),
    "reserved oid": (commit(20, change(RESERVED_RANGE_START)), "was not given out"),
    "short oid": (commit(20, record(oid=b"short")), "an oid has 8 bytes"),
    "short serial": (commit(20, record(data_tid=b"short")), "a serial has 8 bytes"),
    "long status": (commit(20, pb.Transaction(status=b"pp")), "a status has one byte"),
    "deletion with a blob": (commit(20, record(no_data=True, blob=BLOB)), "a bad blob"),
    "blob before the last piece": (commit(20, record(more=True, blob=BLOB), CONTINUATION), "a bad blob"),
    "unfinished last record": (commit(20, record(more=True)), "goes on where it cannot"),
    "continued deletion": (commit(20, record(more=True, no_data=True), CONTINUATION), "goes on where it cannot"),
    "continued by another object": (commit(20, record(more=True), change(2)), "breaks off"),
    "no first fragment": (commit(20, change(2), change(3), change(4))[1:2], "does not continue"),
    "fragment with a short id": (run(b"short", p64(20), [b""], b"")[:1], "invalid transaction id or tid"),
    "fragment with a short tid": (run(bytes(16), b"short", [b""], b"")[:1], "invalid transaction id or tid"),
}


@pytest.mark.parametrize("defect", DEFECTS)
def test_each_defect_alone_rejects_a_transaction(defect):
    commands, rejection = DEFECTS[defect]
    engine = MemoryEngine()
    feed(engine, *upload(b"blob"), *commit(10, with_blob(1, b"blob")))
    before = everything(engine)
    assert rejection in feed(engine, *commands)[-1].rejection
    assert everything(engine) == before


@pytest.mark.parametrize("oid", [NAMED_OID_LIMIT - 1, NAMED_OID_LIMIT])
def test_a_named_database_stores_only_oids_below_its_limit(oid):
    databases = enable_databases(MemoryEngine().databases)
    result = apply(databases, create("named"), *to(1, commit(10, change(oid))))[-1]
    assert result.tid if oid < NAMED_OID_LIMIT else "holds only oids below" in result.rejection
