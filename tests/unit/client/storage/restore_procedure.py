"""A real client that copies transactions into the simulated cluster of a sweep. See `test_restore_sweep.py`."""

from __future__ import annotations

import io
from types import SimpleNamespace
from unittest import mock

from raftstorage.client import ClientStorage
from raftstorage.client.storage.commit import restore
from raftstorage.node.raft.types import NotLeader
from ZODB.BaseStorage import DataRecord, TransactionRecord
from ZODB.utils import p64

from tests.simulation.records import wrap
from tests.simulation.sites.programs import Programs
from tests.simulation.sweep.cluster import Procedure
from tests.simulation.sweep.model import Transaction, check_blobs, check_transactions, list_blobs
from tests.simulation.sweep.node import ADMIT, PROPOSE, SteppedNode
from tests.support.sweeps import Event

TRANSACTIONS = 8
PROGRAM = "copy"
INSIDE_RUN = f"{PROPOSE} a further entry of a run"


class SourceTransaction(TransactionRecord):
    """Writes an object of its own, and one that all transactions share. Every third transaction has a blob."""

    def __init__(self, number):
        super().__init__(p64(1000 + number), " ", b"", b"transaction %d" % number, {})
        self.transaction_id = self.description  # what the model calls it
        self.writes = {p64(0): b"shared %d" % number, p64(number): b"own %d" % number}
        self.blobs = {p64(number): b"blob %d" % number} if number % 3 == 0 else {}

    def __iter__(self):
        return (DataRecord(oid, self.tid, wrap(data), None) for oid, data in self.writes.items())


class Source:
    """A mock of the storage that is copied."""

    def __init__(self):
        history = self.history = [SourceTransaction(number) for number in range(1, TRANSACTIONS + 1)]
        self.transactions = [Transaction(each, each.writes, each.blobs) for each in history]
        self.blobs = list_blobs(self.transactions)

    def iterator(self):
        return self.history

    def blob_of(self, record):
        data = self.blobs.get((record.oid, record.tid))
        return data and io.BytesIO(data)


class EntryByEntryNode(SteppedNode):
    """Has a step before each entry of a run, so that a log can end inside the run."""

    def _propose(self, propose, data):
        index = super()._propose(propose, data[:1])
        for entry in data[1:]:
            self._begin_step(INSIDE_RUN, NotLeader("mock leadership transfer"))
            propose([entry])
        return index


class Restore(Procedure):
    node_type = EntryByEntryNode
    events = (Event.FAILURE, Event.RESTART, Event.NEW_LEADER, Event.DISCONNECT)
    window = 4

    def __init__(self, cluster):
        super().__init__(cluster)
        self._source = Source()
        self._site = SimpleNamespace(network=cluster.network, has=lambda address: True)
        self._programs = Programs(cluster.world, [self._site])
        cluster.enter_context(mock.patch.object(restore, "WINDOW_TRANSACTIONS", self.window))
        cluster.enter_context(self._programs.in_simulation())

    def start(self):
        self._program = self._programs.start(PROGRAM, self._site, self._copy)

    def _copy(self):
        storage = ClientStorage([node.address for node in self.cluster.nodes])
        storage.copyTransactionsFrom(self._source)
        assert storage.lastTransaction() == self._source.history[-1].tid

    def has_step(self, kind):
        return kind.partition(": ")[2].startswith((ADMIT, PROPOSE))

    def disconnect(self):
        for node in self.cluster.nodes:
            self.cluster.network.reset(node.name, PROGRAM)

    def is_finished(self):
        return self._program.status is not None

    def check_outcome(self):
        assert self._program.status == 0, self._program.output
        self.cluster.expire_uploads()
        check_transactions(self.cluster.nodes, self._source.transactions)
        check_blobs(self.cluster.nodes, self._source.blobs)


class PipelinedRestore(Restore):
    """The ordinary window holds all transactions. With fewer kinds of steps and events, the sample is denser."""

    events = (Event.FAILURE, Event.RESTART, Event.NEW_LEADER)
    window = restore.WINDOW_TRANSACTIONS

    def has_step(self, kind):
        return kind.partition(": ")[2].startswith((ADMIT, INSIDE_RUN))
