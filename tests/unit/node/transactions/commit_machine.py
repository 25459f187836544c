"""A Hypothesis state machine that drives the transaction coordinator."""

from __future__ import annotations

from struct import Struct
from typing import Any

from hypothesis import event
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from raftstorage.node.engine.types import Z64
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.errors import not_leader
from raftstorage.node.transactions.pending import CoordinatorLimits, PendingTransaction
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import MAX_CLIENT_TID

from tests.support.engines import MemoryEngine
from tests.support.fuzzing import Reply, Txn
from tests.unit.node.transactions.mock_replica import LEASE, MockReplica

#: A client that gets one of these failures abandons its transaction.
FINAL = {pb.CONFLICT, pb.READ_CONFLICT, pb.STALE_TID, pb.LEASE_EXPIRED}
#: After these failures the client retries with a Commit.
RETRYABLE = {pb.UNKNOWN_VOTE, pb.NOT_LEADER, pb.LEADERSHIP_LOST, pb.BUSY}

p64 = Struct(">Q").pack

numbers = st.integers(0, 3)
who = st.integers(0, 2)
picks = st.integers(0, 20)
#: The node that a client contacts: usually the leader, or a node that may believe that it is the leader.
whom = st.integers(0, 8)
#: A transaction: the node it reads from, its writes and checks, an optional tid after the last tid, its first
#: request, and the node that receives that request.
specs = st.tuples(
    whom,
    st.lists(numbers, min_size=1, max_size=3, unique=True),
    st.lists(numbers, max_size=2, unique=True),
    st.sampled_from([None] * 5 + [-1, 0, 1, 9]),
    st.sampled_from(["vote", "vote", "vote", "finish", "commit", "commit"]),
    whom,
)


class CommitMachine(RuleBasedStateMachine):
    engine = MemoryEngine

    @initialize(waiting=st.sampled_from([1, 100]), restores=st.booleans())
    def begin(self, waiting: int, restores: bool) -> None:
        limits = CoordinatorLimits(max_waiting=waiting, max_expired=waiting)
        self.restores = restores
        self.now, self.wall = 1000.0, 1.7e9
        self.term = 0
        self.committed: list[tuple[int, bytes]] = []
        self.truth = self.engine()
        self.txns: dict[bytes, Txn] = {}
        self.bodies: dict[bytes, set[bytes]] = {}
        self.tids: dict[bytes, bytes] = {}
        self.given: set[int] = set()
        self.restored = False
        self.travelling: list[tuple[MockReplica, Txn, str, int]] = []
        self.owners = [object() for _ in range(3)]
        self.nodes = [MockReplica(self, limits) for _ in range(3)]
        self.leader = self.nodes[0]
        self.elect(0, 0, 9)

    # ---- the cluster ---------------------------------------------------------------------------------

    @rule(number=who, keep=st.integers(0, 3), then=st.integers(0, 9))
    def elect(self, number: int, keep: int, then: int) -> None:
        """Elect a leader. `keep` is how much of the old leader's tail it received, if its own log could not have
        won.
        """
        node, done = self.nodes[number], len(self.committed)
        if node.log[:done] != self.committed:
            node.log = self.leader.log[: done + keep]
        if node.leads or node.open:
            node.step_down()
        self.term += 1
        self.leader = node
        node.term, node.leads, node.ready = self.term, True, False
        node.log = [*node.log, (self.term, b"")]
        node.begins = len(node.log)
        self.commit_and_apply(then if then < 3 else 9)

    @rule(count=st.sampled_from([1, 1, 2, 9]))
    def commit(self, count: int) -> None:
        """Replicate more of the leader's log to a majority."""
        done = len(self.committed)
        for term, data in self.leader.log[done : max(done + count, self.leader.begins)]:
            self.committed.append((term, data))
            kind = EntryKind.COMMAND if data else EntryKind.NOOP
            outcome = self.truth.apply(Entry(term, len(self.committed), kind, data))
            command = pb.Command.FromString(data)
            if outcome.rejection and command.HasField("commit"):
                given = pb.Transaction.FromString(command.commit.transaction).tid
                assert given, f"a tid that the leader chose was rejected: {outcome.rejection}"
            if outcome.tid is not None and not outcome.is_duplicate:
                txn = self.txns[outcome.transaction_id]
                assert txn.identity not in self.tids, "the transaction was committed twice"
                assert txn.asked, "the transaction was committed without a request"
                assert not txn.refused, f"the transaction was committed, but its client got {txn.refused}"
                assert self.body_of(command) in self.bodies[txn.identity]
                self.tids[txn.identity] = outcome.tid

    @rule(number=who, count=st.sampled_from([1, 1, 2, 9]))
    def apply(self, number: int, count: int) -> None:
        self.nodes[number].apply(count)

    @rule(count=st.sampled_from([1, 1, 2, 9]))
    def commit_and_apply(self, count: int) -> None:
        self.commit(count)
        self.leader.apply(count)

    @rule(number=who, busy=st.sampled_from([False, False, False, True]))
    def hear_of_the_new_leader(self, number: int, busy: bool) -> None:
        """Also models a leadership transfer, during which no proposals are accepted."""
        node = self.nodes[number]
        node.busy = busy
        if node.leads and node is not self.leader:
            node.step_down()

    @rule(seconds=st.sampled_from([0.1, 1.0, 5.0, 10.0, 31.0]), wall=st.sampled_from([-5.0, 1.7e9, 1.8e9, 1e12]))
    def time_passes(self, seconds: float, wall: float) -> None:
        self.now += seconds
        self.wall = wall
        for node in self.nodes:
            node.coordinator.tick(self.now)

    # ---- clients -------------------------------------------------------------------------------------

    @rule(several=st.lists(specs, min_size=1, max_size=4))
    def transact_more(self, several: list[Any]) -> None:
        for each in several:
            self.transact(*each)

    @rule(number=who, several=st.lists(specs, min_size=2, max_size=4))
    def behind_the_back(self, number: int, several: list[Any]) -> None:
        """Commit on a new leader, lose the responses, and retry on the old leader."""
        old = self.nodes.index(self.leader)
        self.elect(number, 0, 9)
        for _at, writes, checks, given, _then, _to in several:
            self.transact(8, writes, checks, given, "commit", 8)
            self.commit_and_apply(9)
        for txn in [each for each in self.txns.values() if each.state == "asking"]:
            self._send_request(txn, self.nodes[old], "commit", 1)

    def transact(self, at: int, writes: list[int], checks: list[int], given: Any, then: str, to: int) -> None:
        engine = self._node(at).engine
        transaction = pb.Transaction()
        for oid in map(p64, writes):
            transaction.records.add(oid=oid, base_serial=engine.reader.current_serial(oid) or Z64, data=b"data")
        for oid in map(p64, checks):
            transaction.checks.add(oid=oid, serial=engine.reader.current_serial(oid) or Z64)
        if given is not None and self.restores:
            number = max(1, int.from_bytes(engine.last_tid, "big") + given)
            transaction.tid = min(p64(number), MAX_CLIENT_TID)
            self.restored = True  # a restore takes no locks and ignores existing locks
        txn = Txn(b"%016d" % len(self.txns), transaction)
        self.txns[txn.identity] = txn
        self.bodies[txn.identity] = {transaction.SerializeToString()}
        if then in ("vote", "finish"):
            self._vote(txn, self._node(to))
            if then == "finish" and txn.state == "voted" and txn.voted_at is not None:
                self._send_request(txn, txn.voted_at, "finish", to)
        elif then == "commit":
            self._send_request(txn, self._node(to), "commit", to)

    def _node(self, number: int) -> MockReplica:
        if number < 3:
            return self.nodes[number]
        ready_leaders = [node for node in self.nodes if node.ready]
        return ready_leaders[number % len(ready_leaders)] if ready_leaders and number < 6 else self.leader

    def _pick(self, at: int, *states: str) -> Txn | None:
        some = [each for each in self.txns.values() if each.state in states]
        return some[at % len(some)] if some else None

    def _vote(self, txn: Txn, node: MockReplica) -> None:
        txn.state, txn.voted_at = "voting", node
        txn.attempt += 1
        body = txn.transaction.SerializeToString()
        reply = Reply(self, node, "vote", txn, self.owners[txn.attempt % 3])
        if node.ready:
            if not node.coordinator.respond_if_duplicate(txn.identity, reply, vote=True):
                self.submit_body(node.coordinator, True, reply, body)
        else:
            reply(not_leader())

    def _send_request(self, txn: Txn, node: MockReplica, kind: str, delay: int) -> None:
        txn.state, txn.asked = "asking", True
        txn.attempt += 1
        if delay % 3:
            self._arrive(node, txn, kind, txn.attempt, unheard=delay % 3 == 2)
        else:
            self.travelling.append((node, txn, kind, txn.attempt))

    @rule(at=picks, number=whom)
    def vote_again(self, at: int, number: int) -> None:
        """Vote again, after the vote was lost, rejected, or changed by conflict resolution."""
        txn = self._pick(at, "new", "voting", "voted", "conflict")
        if txn is None:
            return
        if txn.state == "conflict":
            for record in txn.transaction.records:
                record.base_serial = self.truth.reader.current_serial(record.oid) or Z64
            for check in txn.transaction.checks:
                check.serial = self.truth.reader.current_serial(check.oid) or Z64
            self.bodies[txn.identity].add(txn.transaction.SerializeToString())
        self._vote(txn, self._node(number))

    @rule(data=st.data(), delay=numbers)
    def finish(self, data: st.DataObject, delay: int) -> None:
        voted = [each for each in self.txns.values() if each.state == "voted"]
        for txn in data.draw(st.permutations(voted)) if voted else []:
            if txn.voted_at is not None:
                self._send_request(txn, txn.voted_at, "finish", delay)

    @rule(data=st.data(), number=whom)
    def commit_again(self, data: st.DataObject, number: int) -> None:
        """Once a client has sent a Finish or a Commit, it only retries with Commits."""
        for txn in list(self.txns.values()):
            if txn.state == "asking" and data.draw(st.booleans()):
                self._send_request(txn, self._node(number), "commit", number)

    @precondition(lambda self: self.travelling)
    @rule(at=st.integers(0, 99), loses=st.integers(0, 9))
    def deliver(self, at: int, loses: int) -> None:
        request = self.travelling.pop(at % len(self.travelling))
        if loses < 9:
            self._arrive(*request)

    def _arrive(self, node: MockReplica, txn: Txn, kind: str, attempt: int, unheard: bool = False) -> None:
        reply = Reply(self, node, kind, txn, self.owners[attempt % 3])
        reply.attempt, reply.unheard = attempt, unheard
        body = txn.transaction.SerializeToString()
        if not node.ready:
            reply(not_leader())
        elif kind == "finish":
            node.coordinator.finish(txn.identity, self.now, reply)
        elif not node.coordinator.respond_if_duplicate(txn.identity, reply):
            self.submit_body(node.coordinator, False, reply, body)

    def submit_body(self, coordinator: Coordinator, votes: bool, reply: Reply, body: bytes) -> None:
        """Deliver a vote or commit to a coordinator."""
        found = pb.Transaction.FromString(body)
        self.submit(coordinator, PendingTransaction(reply.owner, reply.txn.identity, found, body, reply, votes))

    def submit(self, coordinator: Coordinator, work: PendingTransaction) -> None:
        """Every second transaction claims to have merged, so that its conflicts take merge locks."""
        work.wants_merge_lock = work.is_vote and int(work.transaction_id) % 2 == 1
        coordinator.begin(work, self.now)

    def body_of(self, command: pb.Command) -> bytes:
        """Return the transaction that a log entry commits."""
        return command.commit.transaction

    @rule(at=picks)
    def abort(self, at: int) -> None:
        """A client only aborts transactions that it has never tried to commit."""
        txn = self._pick(at, "voting", "voted", "conflict", "new")
        if txn is not None:
            txn.state, txn.refused = "over", "its abort"
            if txn.voted_at is not None and txn.voted_at.ready:
                txn.voted_at.coordinator.abort(txn.identity, self.now)

    @rule(number=who, whose=who)
    def close_session(self, number: int, whose: int) -> None:
        node, owner = self.nodes[number], self.owners[whose]
        node.coordinator.on_session_closed(owner, self.now)
        node.open = [reply for reply in node.open if reply.owner is not owner]

    @rule(number=who, whose=who)
    def end_client(self, number: int, whose: int) -> None:
        """Disconnect a client as an operator would."""
        self.nodes[number].coordinator.abort_votes_of(self.owners[whose], self.now)
        self.close_session(number, whose)

    @rule(number=who, count=st.sampled_from([1, 100, 5000]))
    def allocate(self, number: int, count: int) -> None:
        def reply(response: pb.Event) -> None:
            if response.HasField("oids"):
                first = int.from_bytes(response.oids.first, "big")
                assert response.oids.count == count
                given = set(range(first, first + count))
                assert not given & self.given, "an oid was allocated twice"
                self.given |= given

        if self.nodes[number].ready:
            self.nodes[number].coordinator.oids.allocate(count, reply)

    def answered(self, reply: Reply, response: pb.Event) -> None:
        txn, kind, reason = reply.txn, response.WhichOneof("kind"), response.failure.reason
        event(f"{reply.kind}: {pb.Reason.Name(reason) if reason else kind}")
        is_latest = reply.attempt == txn.attempt
        if kind == "committed":
            assert (
                self.tids.get(txn.identity)
                == response.committed.tid
                == self.truth.reader.transaction_tid(txn.identity)
            )
            txn.state = txn.state if reply.unheard else "over"
        elif reply.kind == "vote":
            ended = reason == pb.CONFLICT and not response.failure.oid  # by an operator
            assert kind == "vote" or ended or reason in RETRYABLE | {pb.STALE_TID}
            if is_latest and txn.state == "voting":
                conflicts = bool(response.vote.conflicts)
                txn.state = "new" if kind == "failure" else "conflict" if conflicts else "voted"
        elif reason in FINAL:
            ended = reason == pb.CONFLICT and not response.failure.oid  # by an operator
            if reply.kind == "finish" and reason in (pb.CONFLICT, pb.READ_CONFLICT) and not ended:
                assert self.restored, "another transaction changed a locked object"
            # A vote that expired or was aborted by an operator says nothing about a Commit sent to another node
            # since. A client must ignore the response to a Finish that it has abandoned, as the real client does.
            if not (ended or reason == pb.LEASE_EXPIRED) or (is_latest and not reply.unheard):
                assert txn.identity not in self.tids, (
                    f"a committed transaction failed with {pb.Reason.Name(reason)}"
                )
                txn.state, txn.refused = "over", pb.Reason.Name(reason)
        else:
            assert reason in RETRYABLE, response

    # ---- invariants ----------------------------------------------------------------------------------

    @rule()
    def settle(self) -> None:
        """Once nothing is pending, no lock is held and every request has had a response."""
        node = self.leader
        node.busy = False
        state = node.coordinator
        for _ in range(200):
            self.commit(1 << 30)
            node.apply(1 << 30)
            while state.has_deferred_work:
                state.advance(self.now)
            if not (state.voted or state._waiting or state._proposals_by_id or state._merge_locks.held):
                break
            self.now += LEASE
            state.tick(self.now)
        assert not node.open
        held = state._locks
        assert not any(
            (state.voted, state._waiting, held.wait_queues, state._proposals_by_index, state._proposals_by_id)
        )
        assert not held.writers and not held.readers and held.coarse_holder is None
        assert not any(
            (state._checking, state._conflict_checks, state._proposed.bytes, state._merge_locks.usage.bytes)
        )
        assert not any(works.total.bytes for works in (state.voted, state._waiting, state._checking))
        fresh = pb.Transaction()
        for oid in map(p64, range(4)):
            fresh.records.add(oid=oid, base_serial=node.engine.reader.current_serial(oid) or Z64)
        responses: list[pb.Event] = []
        work = PendingTransaction(None, b"f" * 16, fresh, fresh.SerializeToString(), responses.append, True)
        state.begin(work, self.now)
        assert [each.HasField("vote") and not each.vote.conflicts for each in responses] == [True]
        state.abort(b"f" * 16, self.now)

    @invariant()
    def every_lock_has_an_owner(self) -> None:
        for node in getattr(self, "nodes", []):
            state = node.coordinator
            held, wide = state._locks, state._locks.coarse_holder
            merge_locks = (lock.transaction_id for lock in state._merge_locks.held.values())
            holders = {*state.voted, *state._proposals_by_id, *merge_locks}
            assert {*held.writers.values(), *(one for each in held.readers.values() for one in each)} <= holders
            assert wide is None or wide.transaction_id in holders
            assert all(
                oid in held.writers or oid in held.readers or (wide is not None and wide.accesses(oid))
                for oid in held.wait_queues.keys() - state._released_oids.keys()
            ), "an object has a wait queue but no lock holder"
            assert {work.transaction_id for queue in held.wait_queues.values() for work in queue} == set(
                state._waiting
            )
            assert not state.voted.keys() & state._waiting.keys()
            proposals = [*state._proposals_by_index.values(), *state.fragment_writer.queue]
            assert {each.txn.transaction_id for each in proposals} == set(state._proposals_by_id)

    def teardown(self) -> None:
        if hasattr(self, "nodes"):
            self.settle()
