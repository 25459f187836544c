"""Large transactions that merge conflicts beside editors, and clients that misuse their merge locks.

An operator ends the sessions of some holders, in any phase of their commits.

The leader's side and `leader_flow` are production code. The rounds of `client/storage/commit/tpc.py` are repeated
here as a coroutine. Every transaction appends to lists, so the history's checks notice a merge that is lost.
"""

from __future__ import annotations

import asyncio
import enum
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from unittest import mock

from raftstorage.client.errors import ClusterError
from raftstorage.client.routing.payload import LargeBody
from raftstorage.client.routing.retry import Call
from raftstorage.node.service.session import ClientSession
from raftstorage.node.transactions import pending
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.client import Refused, SimClient
from tests.simulation.node import LIMITS, SimNode
from tests.simulation.operations import Objects, Values
from tests.simulation.transaction import Transaction
from tests.simulation.world import Violation, World

#: The name of the scenario in `Plan.draw` and `--only`.
MERGE_SCENARIO = "merges"
#: A transaction of more objects takes the coarse lock. Large transactions have three to seven.
COARSE_THRESHOLD = 4
MAX_ROUNDS = 10
#: The manual's time limit of three leases. The size of a simulated transaction adds almost nothing.
TIME_LIMIT_SECONDS = 3 * LIMITS.lease_ms / 1000
#: Allows for the interval of the leader's ticks.
SLACK_SECONDS = 0.5
SAMPLE_SECONDS = 0.05
TRICKLE_SECONDS = 2 * TIME_LIMIT_SECONDS
#: The probability that the operator ends a holder's session at a sample.
END_PROBABILITY = 0.03


class Conduct(enum.Enum):
    """What a client does after the leader has reported conflicts under a merge lock."""

    MERGES = "merges"
    FREEZES = "freezes"
    DIES = "dies"
    TRICKLES = "trickles"
    FAILS = "fails to merge"


def lower_coarse_threshold() -> AbstractContextManager[object]:
    return mock.patch.object(pending, "COARSE_LOCK_THRESHOLD", COARSE_THRESHOLD)


class MergeScenario:
    """Runs two clients with large transactions. The other `clients` are editors."""

    def __init__(
        self, world: World, nodes: Mapping[int, SimNode], clients: Sequence[SimClient], objects: Objects
    ) -> None:
        self._world = world
        self._nodes = nodes
        self._clients = clients
        self._objects = objects
        self._rng = world.random("merges")
        self._samples: Counter[tuple[int, int, bytes]] = Counter()  # by node, term and transaction
        self._aborted: set[tuple[int, int, bytes]] = set()  # likewise
        self._operator_rng = world.random("ends of holders")
        self._running = 0
        self._is_calm = False
        self._ends_at = 0.0

    def start(self, seconds: float) -> None:
        """Start transactions for `seconds`, during which there may be faults."""
        self._ends_at = self._world.now + seconds
        for position, client in enumerate(self._clients):
            self._running += 1
            client.loop.call_soon(client.loop.create_task, self._run_client(client, is_large=position < 2))
        self._sample_locks()

    def check_without_faults(self) -> None:
        """Check that every transaction commits, and that a large one needs two votes. No lock may remain."""
        self._world.run(self._world.now + TIME_LIMIT_SECONDS)  # the locks of lost sessions expire
        self._is_calm = True
        self.start(1.5)
        self.await_clients()
        self._world.run(self._world.now + SLACK_SECONDS)
        if any(node.up and any(node.service.shared.budgets.merge_locks.amount()) for node in self._nodes.values()):
            raise Violation("a merge lock remains after all transactions have ended")

    def await_clients(self) -> None:
        self._world.run(self._world.now + 60, lambda: not self._running)
        if self._running:
            raise Violation("a transaction that merges never ends")

    def _sample_locks(self) -> None:
        """Add up the time for which each transaction holds merge locks on a running node."""
        for node in self._nodes.values():
            if node.loop is None or node.loop.paused:
                continue
            for transaction_id, lock in node.service._coordinator._merge_locks.held.items():
                key = node.id, node.driver.term, transaction_id
                self._samples[key] += lock.is_for_parts
                self._world.counts["samples of coarse merge locks"] += lock.is_coarse
                if self._samples[key] * SAMPLE_SECONDS > TIME_LIMIT_SECONDS + SLACK_SECONDS:
                    self._world.errors.append(f"a merge lock on {node.name} outlasts its time limit")
                if key in self._aborted:
                    self._world.errors.append(f"an aborted transaction has a merge lock on {node.name} again")
            if any((node.id, node.driver.term, each) in self._aborted for each in node.service._coordinator.voted):
                self._world.errors.append(f"{node.name} has accepted the vote of an aborted transaction")
            if not self._is_calm and self._operator_rng.random() < END_PROBABILITY:
                node.loop.call_soon(self._end_holder, node)
        if self._running:
            self._world.after(SAMPLE_SECONDS, self._sample_locks)

    def _end_holder(self, node: SimNode) -> None:
        """Do what `raftstorage clients end` does, for the client of a commit in progress."""
        commits = node.service._coordinator.commits_in_progress()
        if not commits:
            return
        transaction_id, commit = self._operator_rng.choice(list(commits.items()))
        session = commit.holder.owner
        if not isinstance(session, ClientSession) or not node.service.clients.disconnect(session.client.id):
            return
        self._world.counts[f"holders ended in their {commit.phase}"] += 1
        if commit.is_abortable:
            self._aborted.add((node.id, node.driver.term, transaction_id))

    async def _run_client(self, client: SimClient, *, is_large: bool) -> None:
        await client.open()
        client.commit_timeout = 8.0
        while self._world.now < self._ends_at:
            await asyncio.sleep(self._rng.expovariate(5 if is_large else 10))
            try:
                await self._commit(client, is_large=is_large)
            except (ClusterError, Refused) as error:
                self._world.log(f"{client.name} {type(error).__name__}: {error}")
                if self._is_calm:
                    self._world.errors.append(f"a merge of {client.name} fails without faults: {error}")
        self._running -= 1

    async def _commit(self, client: SimClient, *, is_large: bool) -> None:
        rng, objects = self._rng, self._objects
        lists = rng.sample(objects.lists, rng.choice((2, 3)) if is_large else 1)
        registers = rng.sample(objects.registers, rng.choice((1, 4, 4))) if is_large else []

        def change(values: Values) -> dict[bytes, bytes]:
            token = objects.token()
            appended = {oid: ((values[oid] or [b""])[0] + b" " + token).strip() for oid in lists}
            return appended | {oid: objects.token() for oid in registers}

        client.begin()
        work = await client.build_transaction(change, [*lists, *registers])
        await asyncio.sleep(0.2 if is_large else 0.0)  # other commits arrive meanwhile
        await client.commit_transaction(work, one_phase=False, vote=partial(self._vote, client, is_large=is_large))

    async def _vote(self, client: SimClient, work: Transaction, *, is_large: bool) -> str:
        """Vote until no conflict remains, and return the leader's address."""
        for sent in range(1, MAX_ROUNDS + 1):
            asks_for_lock = is_large or sent > 1
            event, address = await client.send_vote(work, 0, asks_for_lock, client.invalidations.rollback_count)
            if not (conflicts := event.vote.conflicts):
                self._world.counts["large votes that merged"] += is_large and sent > 1
                if self._is_calm and sent > (2 if is_large else 3):
                    self._world.errors.append(f"{client.name} needs {sent} votes without faults")
                return address
            conduct = Conduct.MERGES
            if is_large and not self._is_calm and self._rng.random() < 0.4:
                conduct = self._rng.choice(list(Conduct))
                self._world.counts[f"holders: {conduct.value}"] += 1
            await self._hold_lock(client, work, address, conduct)
            if conduct is Conduct.FAILS or not work.resolve(conflicts):
                break
        client.abort(work)
        raise Refused(conflicts[0])

    async def _hold_lock(self, client: SimClient, work: Transaction, address: str, conduct: Conduct) -> None:
        connection = client.replicas.connections.get(address)
        if conduct is Conduct.FREEZES:
            await asyncio.sleep(self._rng.choice((0.5, 1.5, 4.0)))
        elif conduct is Conduct.DIES and connection is not None:
            connection.dialer.reset()
        elif conduct is Conduct.TRICKLES and connection is not None and isinstance(work.body, LargeBody):
            part = pb.Part(transaction_id=work.transaction_id, transaction=work.body.parts[0])
            until = self._world.now + TRICKLE_SECONDS
            while self._world.now < until:
                connection.send(Call("part", part), None)
                await asyncio.sleep(0.3)
