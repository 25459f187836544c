"""A subscriber that copies the database by reading transactions and pack events, and reports its progress.

Packs wait for the subscriber, so it must see complete transactions unless it was silent for too long or disk space
ran low.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable

from raftstorage.client.errors import ClusterError
from raftstorage.client.routing import reads
from raftstorage.client.routing.leader import leader_flow
from raftstorage.client.routing.retry import Call
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, next_tid

from tests.simulation.client import LEADER_TIMEOUT_SECONDS, READ_TIMEOUT_SECONDS, Refused, SimClient
from tests.simulation.history import Committed
from tests.simulation.node import PACK_WAIT_SECONDS
from tests.simulation.pack_model import PackModel, to_committed
from tests.simulation.world import Violation


class Subscriber:
    """A subscriber that runs concurrently with a client's transactions.

    `strict` means that clocks are correct and disks have free space. `run` continues until `stopping` is set. Call
    `catch_up` and then `check` at the end.
    """

    def __init__(self, client: SimClient, rng: random.Random, *, strict: bool) -> None:
        self._client = client
        self._rng = rng
        self._strict = strict
        self._goes_silent = rng.random() < 0.2  # stops without unsubscribing
        self.transactions: list[Committed] = []
        self.packs: list[pb.PackEvent] = []
        self.tid = Z64
        self._reported_at = self._longest = 0.0
        self._reported_tid = b""
        self.stopping = self.finished = False

    async def run(self) -> None:
        """Read and report progress. Some subscribers go silent, and packs must then continue without them."""
        await self._client.open()
        await self._retry(self._report_progress)
        while not self.stopping:
            await asyncio.sleep(self._rng.expovariate(4.0))
            if self._goes_silent and self._strict and self._rng.random() < 0.1:
                self._client.world.log(f"the subscriber of {self._client.name} goes silent")
                self._strict = False
                break
            try:
                await (self._read() if self._rng.random() < 0.7 else self._report_progress())
            except (ClusterError, Refused):
                continue
        else:
            await self.catch_up()
            await self._retry(self._report_progress)
        self.finished = True

    async def catch_up(self) -> None:
        """Read all remaining transactions."""
        while await self._retry(self._read):
            pass

    async def _retry(self, work: Callable[[], Awaitable[bool]]) -> bool:
        while True:
            try:
                return await work()
            except (ClusterError, Refused):
                await asyncio.sleep(0.1)

    async def _report_progress(self) -> bool:
        request, world = pb.Subscribe(name="copy", tid=self.tid), self._client.world
        begun = world.now
        self._reported_at = self._reported_at or begun  # the first report may arrive even if its response is lost
        await self._client.run_flow(
            leader_flow(self._client.context, Call("subscribe", request), LEADER_TIMEOUT_SECONDS)
        )
        self._longest = max(self._longest, world.now - self._reported_at)
        if self.tid != self._reported_tid:  # packs do not wait for a subscriber that reports no progress
            self._reported_tid, self._reported_at = self.tid, begun
        return False

    async def _read(self) -> bool:
        """Read one page, and return whether there are more."""
        size = self._rng.choice((1, 300, 1 << 20))
        number, read = 0, self.tid
        if self.packs:  # resume as `TransactionReader` does
            number, read = self.packs[-1].number, max(read, self.packs[-1].after)
        request = pb.ReadTransactions(
            start=next_tid(read), at_least=self.tid, max_bytes=size, pack_events_after=number
        )
        # The final reads go to the leader, because a removed node does not have all transactions.
        reading = reads.read_flow(
            self._client.context,
            Call("read_transactions", request),
            self.tid,
            READ_TIMEOUT_SECONDS,
            leader_first=self.stopping,
        )
        page = (await self._client.run_flow(reading, reading=True))[0].transactions
        packs = list(page.pack_events)
        for each in to_committed(page.transactions):
            while packs and packs[0].after < each.tid:
                self._record_pack(packs.pop(0))
            if self.packs and each.tid <= self.packs[-1].after:
                self._client.world.errors.append(
                    f"a pack event arrived before transaction {each.tid.hex()}, which precedes it"
                )
            self.transactions.append(each)
            self.tid = each.tid
        for event in packs:
            self._record_pack(event)
        return page.more

    def _record_pack(self, event: pb.PackEvent) -> None:
        if event.after < self.tid:  # transaction `after` may be packed away if the pack did not wait
            self._client.world.errors.append(
                f"a pack that followed {event.after.hex()} arrived after {self.tid.hex()}"
            )
        self.packs.append(event)

    def check(self, replay: PackModel) -> None:
        """Raise Violation if the subscriber missed something although it reported its progress in time."""
        if replay.missed and self._strict and self._longest < PACK_WAIT_SECONDS:
            raise Violation(
                f"a pack to {replay.missed.hex()} did not wait for a subscriber that was making progress"
            )
        complete_after = max(replay.missed, replay.packed_unsubscribed)
        mine = [each for each in self.transactions if each.tid > complete_after]
        theirs = [each for each in replay.truth if each.tid > complete_after]
        if mine != theirs:
            raise Violation(f"the subscriber has {len(mine)} of {len(theirs)} transactions, or incomplete ones")
        packs = [(each.after, each.tid, tuple(each.oids)) for each in self.packs]
        if packs != replay.events:
            raise Violation(f"the subscriber received the packs {packs}, expected {replay.events}")
