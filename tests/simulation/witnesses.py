"""Clients whose read barriers use witnesses, and the faults that are most likely to make such a barrier stale."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import Any

from raftstorage.client.cluster.streams.direct import BARRIER_TIMEOUT_SECONDS
from raftstorage.client.routing.balancer import Replica
from raftstorage.client.routing.retry import Call, Response, Send
from raftstorage.client.routing.witnesses import WitnessedBarrier, rank_witnesses
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64

from tests.simulation.client import SimClient
from tests.simulation.faults import LEADER, MEMBERSHIP, Fault, draw_faults

#: The name of the scenario in `Plan.draw` and `--only`, and the share of the other runs that has such clients.
WITNESS_SCENARIO, WITNESS_SHARE = "witnesses", 0.4
#: The scenario in which such clients use a cluster that starts with one voter.
GROWTH_SCENARIO = "growth"
#: The share of the barriers whose witnesses are arbitrary nodes, as if the client's member list were outdated.
ARBITRARY_SHARE = 0.3
POLL_SECONDS = 0.04


def draw_witness_faults(rng: random.Random, nodes: Sequence[int], seconds: float) -> tuple[Fault, ...]:
    """Add a learner, and repeatedly depose a leader that keeps a minority of the voters, among other faults."""
    faults = [
        Fault(0.0, MEMBERSHIP, (LEADER,), 0.0, "let in", 1),
        Fault(0.1, "slow the disk of", (LEADER,), 0.4, number=0.2),
    ]
    for at in (rng.uniform(0.1, 0.3) * seconds, rng.uniform(0.6, 0.7) * seconds):
        clients = "".join(rng.sample(rng.choice(("1100", "1110")), 4))
        faults += [
            Fault(at, "slow the ticks of", (LEADER,), 1.5, number=5),
            Fault(at, rng.choice(("split", "split", "part")) + " a minority with", (LEADER,), 1.5, clients),
        ]
    others = draw_faults(rng, nodes, seconds, ("grow and cut", "membership", "hand over", "slow disk", "kill"))
    return (*faults, *others[: rng.choice((0, 4, 8))])


def draw_growth_faults(rng: random.Random) -> tuple[Fault, ...]:
    """Grow a cluster from one voter to three, and isolate its leader during or after the last promotion."""
    at = 1.6 + rng.choice((0.0, 0.005, 0.02, 0.3)) + rng.uniform(0, 0.01)
    return (
        *(Fault(start, MEMBERSHIP, (LEADER,), 0.0, "let in", 1) for start in (0.2, 0.5)),
        *(Fault(start, MEMBERSHIP, (LEADER,), 0.0, "promote", 0) for start in (1.2, 1.6)),
        Fault(at, "slow the ticks of", (LEADER,), 2.0, number=5),
        Fault(at, "split", (LEADER,), 2.0, "".join(rng.sample("1100", 4))),
    )


class WitnessClient(SimClient):
    """A client that runs its barriers as `DirectStreamPool.read_point` does, if it has direct streams.

    `applied_tid` returns the latest tid that any node has applied. No barrier may return an older tid.
    """

    def __init__(self, applied_tid: Callable[[], bytes], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._applied_tid = applied_tid
        self._witness_rng = self.world.random(f"witnesses {self.number}")

    async def read_point(self) -> bytes:
        return await self._read_point_direct() or await super().read_point()

    async def poll(self, seconds: float) -> None:
        """Run barriers as another thread would, even while a commit is waiting for a deposed leader."""
        until = self.world.now + seconds
        while self.world.now < until:
            await asyncio.sleep(self._witness_rng.expovariate(1 / POLL_SECONDS))
            await self._read_point_direct()

    async def _read_point_direct(self) -> bytes:
        leader, rollback_count = self.replicas.table.leader(), self.invalidations.accepted_rollback_count
        is_direct = self._direct is not None and self.invalidations.last != Z64
        if not is_direct or leader is None or not leader.connected or leader.suspect:
            return b""
        tid = await self._run_barrier(leader, self._choose_witnesses(leader))
        return tid if rollback_count == self.invalidations.accepted_rollback_count else b""

    def _choose_witnesses(self, leader: Replica) -> list[Replica]:
        rng, table = self._witness_rng, self.replicas.table
        if rng.random() < ARBITRARY_SHARE:
            return rng.choices(table.connected(), k=rng.randrange(1, 4))
        candidates, needed = rank_witnesses(table, leader)
        return candidates[:needed] if len(candidates) >= needed else []

    async def _run_barrier(self, leader: Replica, witnesses: Sequence[Replica]) -> bytes:
        applied, begun = self._applied_tid(), self.world.now
        barrier = WitnessedBarrier(witnesses, self.invalidations.latest)
        point, *responses = await asyncio.gather(
            self._ask(leader, barrier.request),
            *(self._ask(each, pb.ReadBarrier(term_only=True)) for each in witnesses),
        )
        for witness, theirs in zip(witnesses, responses, strict=True):
            barrier.record_witness(witness, theirs, point, self.world.now - begun)
        tid = barrier.confirm_tid(point)
        if b"" < tid < applied:
            self.world.errors.append(f"a stale read barrier: {self.name} gets {tid.hex()} after {applied.hex()}")
        if point.node_id:
            self.world.counts["barriers confirmed by witnesses" if tid else "barriers left unconfirmed"] += 1
        return tid

    async def _ask(self, replica: Replica, request: pb.ReadBarrier) -> pb.ReadPoint:
        assert self._direct is not None
        send = Send(replica.address, Call("read_barrier", request))
        outcome = await self._direct.call(send, BARRIER_TIMEOUT_SECONDS, needs_leader=not request.term_only)
        return outcome.event.read_point if isinstance(outcome, Response) else pb.ReadPoint()
