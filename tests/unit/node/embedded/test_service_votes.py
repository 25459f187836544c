"""An embedded node reports each conflict at the vote, while the transaction's other databases can still abort."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from raftstorage.proto.tids import Z64
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ConflictError

from tests.support.commits import commit

pytestmark = pytest.mark.integration

RECORD = b"\x80\x03cpersistent.list\nPersistentList\nq\x00.\x80\x03N."


@pytest.mark.parametrize("changed", ["nothing", "written", "read"])
def test_a_vote_checks_both_the_written_and_the_read_objects(embedded, changed):
    oids = {"written": embedded.new_oid(), "read": embedded.new_oid()}
    tid = commit(embedded, dict.fromkeys(oids.values(), (Z64, RECORD)))
    if changed in oids:
        commit(embedded, {oids[changed]: (tid, RECORD)})
    embedded.tpc_begin(transaction := TransactionMetaData())
    try:
        with pytest.raises(ConflictError) if changed in oids else nullcontext():
            embedded.store(oids["written"], tid, RECORD, "", transaction)
            embedded.checkCurrentSerialInTransaction(oids["read"], tid, transaction)
            embedded.tpc_vote(transaction)
    finally:
        embedded.tpc_abort(transaction)
