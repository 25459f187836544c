"""Commits in one request that share counters, while a mock proxy delays the first copy of some requests.

The leader's side and `commit_flow` are production code. The client's fallback to a vote is repeated here. A merged
commit writes a value that its client has not computed, so this scenario has its own checks instead of the
history's:

- A refused transaction is never committed, and an acknowledged one is committed once.
- Each committed transaction changes a counter by exactly its own amount, and its client is told the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from raftstorage.client.errors import ClusterError, CommitOutcomeUnknown
from raftstorage.client.routing import commits
from raftstorage.client.routing.retry import NO_EFFECT_REASONS, Call, Flow, StreamLost
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.client import Refused, SimClient
from tests.simulation.history import Committed
from tests.simulation.operations import Objects, Values
from tests.simulation.records import unwrap
from tests.simulation.transaction import Transaction
from tests.simulation.world import Violation, World

#: The name of the scenario in `Plan.draw` and `--only`.
COUNTER_SCENARIO = "counters"
#: The data of a counter, and of an object that has the same value in a form that no leader merges.
COUNTER, NO_COUNTER = b"#%d", b"!%d"
MAX_DELAY_SECONDS = 2.0


@dataclass
class Attempt:
    changes: dict[bytes, int]
    outcome: str = "unknown"
    reported: dict[bytes, bytes] = field(default_factory=dict)


def read_value(data: bytes) -> int:
    """Return a counter's value. An object's initial data counts as 0."""
    return int(data[1:]) if data[:1] in (b"#", b"!") else 0


class CounterScenario:
    def __init__(self, world: World, clients: Sequence[SimClient], objects: Objects) -> None:
        self._world = world
        self._clients = clients
        self._counters = objects.lists[:2]
        self._register = objects.registers[0]
        self._rng = world.random("counters")
        self._attempts: dict[bytes, Attempt] = {}
        self._running = 0
        self._ends_at = 0.0

    def start(self, seconds: float) -> None:
        self._ends_at = self._world.now + seconds
        for client in self._clients * 2:  # two threads each
            self._running += 1
            client.loop.call_soon(client.loop.create_task, self._run_thread(client))

    def await_clients(self) -> None:
        self._world.run(self._world.now + 60, lambda: not self._running)
        if self._running:
            raise Violation("a commit of a counter never ends")
        self._world.run(self._world.now + MAX_DELAY_SECONDS + 1)  # the delayed copies arrive

    def check(self, truth: Sequence[Committed]) -> None:
        values, seen = dict.fromkeys(self._counters, 0), set()
        for each in truth:
            if (attempt := self._attempts.get(each.transaction_id)) is None:
                values |= {oid: read_value(data) for oid, data in each.records.items() if oid in values}
                continue
            if attempt.outcome == "refused" or each.transaction_id in seen:
                raise Violation("a refused or repeated transaction has changed a counter")
            seen.add(each.transaction_id)
            for oid, change in attempt.changes.items():
                values[oid] += change
                if read_value(each.records[oid]) != values[oid]:
                    raise Violation("a change of a counter is lost")
                if attempt.reported.get(oid, each.records[oid]) != each.records[oid]:
                    raise Violation("a client is told a wrong value of a counter")
        if any(each.outcome == "acknowledged" and key not in seen for key, each in self._attempts.items()):
            raise Violation("an acknowledged change of a counter is missing")

    async def _run_thread(self, client: SimClient) -> None:
        await client.open()
        client.freeze_chance = 0.02
        while self._world.now < self._ends_at:
            await asyncio.sleep(self._rng.expovariate(15))
            try:
                await self._commit(client)
            except (ClusterError, Refused) as error:
                self._world.log(f"{client.name} {type(error).__name__}: {error}")
        self._running -= 1

    async def _commit(self, client: SimClient) -> None:
        rng = self._rng
        changes = {oid: rng.randint(-300, 1000) for oid in rng.sample(self._counters, rng.choice((1, 1, 2)))}
        form = NO_COUNTER if rng.random() < 0.08 else COUNTER
        # The log rejects an entry whose upload does not exist, and so every entry that was merged with it.
        blobs = {self._register: pb.Blob(upload_id=rng.randbytes(16), size=1)} if rng.random() < 0.15 else {}

        def change(values: Values) -> dict[bytes, bytes]:
            counted = {oid: form % (read_value((values[oid] or [b""])[0]) + by) for oid, by in changes.items()}
            return counted | dict.fromkeys(blobs, b"blob")

        client.begin()
        work = await client.build_transaction(change, [*changes, *blobs], blobs=blobs)
        attempt = self._attempts[work.transaction_id] = Attempt(changes)
        await asyncio.sleep(rng.choice((0.0, 0.0, 0.1)))  # other commits arrive meanwhile
        try:
            if rng.random() < 0.1 or not await self._commit_without_vote(client, work, attempt):
                await client.commit_transaction(work, one_phase=False)
        except CommitOutcomeUnknown:
            raise
        except (ClusterError, Refused):
            if attempt.outcome == "unknown" and not work.is_committed:
                attempt.outcome = "refused"
            raise
        attempt.outcome = "acknowledged"

    async def _commit_without_vote(self, client: SimClient, work: Transaction, attempt: Attempt) -> bool:
        """Return False if the transaction must vote."""
        replicas, queue, key = client.replicas, client.invalidations, work.transaction_id
        work.offer_counters(
            pb.Counters(
                oids=attempt.changes, host_cluster_id=replicas.limits.host_cluster_id, term=replicas.table.term
            )
        )
        first = commits.FirstAttempt(can_vote=True, lock_wait_seconds=0.1)
        request = commits.CommitRequest(key, work.body, client.commit_timeout, first=first)
        flow = commits.commit_flow(client.context, queue.latest, request)
        if self._rng.random() < 0.3:
            flow = self._delay_first_request(client, flow)
        queue.hold(key, list(work.writes))
        try:
            event, address = await client.run_flow(flow, rollback_count=queue.rollback_count)
        except BaseException as error:
            queue.release(key)
            reason = error.failure.reason if isinstance(error, Refused) else None
            # The vote may fail too.
            if reason not in NO_EFFECT_REASONS | {pb.CONFLICT} or self._rng.random() < 0.6:
                raise
            self._world.counts["commits that voted instead"] += 1
            work.offer_counters(None)
            return False
        attempt.reported = {each.oid: unwrap(each.data) for each in event.committed.counters}
        self._world.counts["merged counters"] += any(
            work.writes[oid] != data for oid, data in attempt.reported.items()
        )
        work.writes = {oid: attempt.reported.get(oid) for oid in work.writes}  # only known values are cached
        replicas.history.record_commit(
            key, event.committed, queue.rollback_count, replicas.table.replicas.get(address)
        )
        await client.deliver_commit(work, event.committed.tid)
        return True

    def _delay_first_request(self, client: SimClient, flow: Flow) -> Flow:
        """Report the first request as lost. It arrives later, at whichever node leads by then."""
        try:
            step = next(flow)
            if (send := step.send) is not None:
                client.loop.call_later(self._rng.uniform(0, MAX_DELAY_SECONDS), self._deliver, client, send.call)
                step = flow.send(StreamLost(send.address, send.attempt))
            while True:
                try:
                    outcome = yield step
                except ClusterError as error:
                    step = flow.throw(error)
                else:
                    step = flow.send(outcome)
        except StopIteration as end:
            return end.value

    def _deliver(self, client: SimClient, call: Call) -> None:
        leader = client.replicas.table.leader()
        if leader is not None and (connection := client.replicas.connections.get(leader.address)) is not None:
            self._world.counts["delayed copies"] += 1
            connection.send(call, None)
