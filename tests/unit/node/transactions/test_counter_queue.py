"""Commits that the leader merges and votes take turns on a counter, so that neither starves the other."""

from raftstorage.node.transactions.pending import PendingTransaction
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.counter_records import read_counter, write_counter
from raftstorage.proto.tids import MAX_TID, Z64

from tests.unit.node.transactions.harness import NOW, CoordinatorNode, oid

COUNTER = oid(1)


class Leader(CoordinatorNode):
    def __init__(self):
        super().__init__()
        self.responses = {}
        self.commit(b"0" * 16, self.build(0, Z64))
        self.apply()

    def build(self, value, base):
        return pb.Transaction(records=[pb.NewRecord(oid=COUNTER, base_serial=base, data=write_counter(value))])

    def read(self):
        return read_counter(self.engine.reader.try_load(COUNTER, MAX_TID).data)

    def increment(self, name, *, is_vote):
        value, identity = self.read() + 1, name.encode().ljust(16)
        body = self.build(value, self.engine.reader.current_serial(COUNTER))
        reply = self.responses.setdefault(name, []).append
        txn = PendingTransaction(identity, identity, body, body.SerializeToString(), reply, is_vote)
        txn.wants_merge_lock = is_vote
        txn.counters = {} if is_vote else {COUNTER: value}
        self.coordinator.begin(txn, NOW)

    def abort(self, name):
        self.coordinator.abort(name.encode().ljust(16), NOW)

    def list_answered(self):
        return [name for name, responses in self.responses.items() if responses]


def test_merged_commits_pass_the_waiting_votes_once_for_each_vote():
    leader = Leader()
    for name in ("slow vote", "second vote", "third vote"):
        leader.increment(name, is_vote=True)
    for name in ("first commit", "second commit"):
        leader.increment(name, is_vote=False)
    assert leader.list_answered() == ["slow vote"]

    leader.abort("slow vote")
    leader.increment("later commit", is_vote=False)
    leader.apply()
    assert leader.read() == 2
    assert leader.list_answered() == ["slow vote", "second vote", "first commit", "second commit"]

    leader.abort("second vote")
    assert "third vote" not in leader.list_answered()
    leader.apply()
    assert leader.read() == 3 and len(leader.list_answered()) == 6
