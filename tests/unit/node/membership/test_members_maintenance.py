"""The leader's periodic maintenance: cancellation and lag measurement."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from raftstorage.node.membership.members import LeaderMaintenance
from raftstorage.node.raft.types import Role, RoleChange
from raftstorage.node.replica.lag import Lag, LagMeter
from raftstorage.node.replica.state import PeerState


def test_cancellation_at_the_moment_of_election_is_not_lost() -> None:
    """Regression test: a node that was stopped just as it was elected never exited."""

    async def check() -> None:
        ready: list[Callable[[], object]] = []
        driver: Any = SimpleNamespace(on_ready=ready, on_role=[], on_installed=[], applied_index=0)
        driver.transactions = 0
        driver.role = Role.FOLLOWER
        leadership = LeaderMaintenance(driver, members=Any, meter=LagMeter(), observer=Any)  # type: ignore[arg-type]
        task = asyncio.create_task(leadership.run())
        await asyncio.sleep(0)
        await asyncio.sleep(0)  # the task is now waiting
        ready[0]()
        await asyncio.sleep(0)
        task.cancel()
        done, _ = await asyncio.wait([task], timeout=5)
        assert done, "the task ignored its cancellation"
        assert task.cancelled()

    asyncio.run(check())


def test_a_new_leader_knows_the_lag_of_its_followers() -> None:
    """The lag comes from what the node applied as a follower, and from the log for earlier entries."""

    async def check() -> None:
        driver: Any = SimpleNamespace(on_ready=[], on_role=[], on_installed=[], role=Role.FOLLOWER)
        driver.transactions = 0
        driver.applied_index, driver.missing_bytes = 1_000, lambda match: 50 * (1_500 - match)
        leadership = LeaderMaintenance(driver, members=Any, meter=LagMeter(), observer=Any)  # type: ignore[arg-type]
        task = asyncio.create_task(leadership.run())
        await asyncio.sleep(0)
        driver.on_ready[0]()  # measure now instead of in a second
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        driver.applied_index = 1_500
        driver.transactions = 2
        driver.role = Role.LEADER
        driver.on_role[0](RoleChange(Role.LEADER, 2, 1))
        assert leadership.lag(1_000)[:3] == (500, 2, 25_000)
        assert leadership.lag(10)[:3] == (1_490, 992, 74_500)
        assert leadership.lag(1_500) == Lag(0, 0, 0, 0.0)
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(check())


def test_a_follower_that_has_not_responded_yet_does_not_lag_by_the_whole_log() -> None:
    async def check() -> None:
        seen: asyncio.Future[dict[int, Lag]] = asyncio.get_running_loop().create_future()
        peers = [PeerState(2, 0, "probe"), PeerState(3, 0, "snapshot"), PeerState(4, 900, "probe")]
        driver: Any = SimpleNamespace(on_ready=[], on_role=[], on_installed=[], role=Role.LEADER, transactions=0)
        driver.applied_index, driver.missing_bytes = 1_000, lambda match: 0
        driver.peers = lambda: peers
        members: Any = SimpleNamespace(reconcile=lambda: asyncio.sleep(0))
        observer: Any = SimpleNamespace(lags=seen.set_result)
        task = asyncio.create_task(LeaderMaintenance(driver, members, LagMeter(), observer).run())
        await asyncio.sleep(0)
        driver.on_ready[0]()
        assert {node: lag.entries for node, lag in (await seen).items()} == {2: 0, 3: 1_000, 4: 100}
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(check())


def test_the_lag_of_a_peer_that_never_responds_counts_from_the_election() -> None:
    async def check() -> None:
        seen: asyncio.Queue[dict[int, Lag]] = asyncio.Queue()
        driver: Any = SimpleNamespace(on_ready=[], on_role=[], on_installed=[], role=Role.LEADER, transactions=0)
        driver.applied_index, driver.missing_bytes = 0, lambda match: 0
        driver.peers = lambda: [PeerState(2, 0, "probe")]
        members: Any = SimpleNamespace(reconcile=lambda: asyncio.sleep(0))
        observer: Any = SimpleNamespace(lags=seen.put_nowait)
        task = asyncio.create_task(LeaderMaintenance(driver, members, LagMeter(), observer).run())
        driver.applied_index = 1_000
        driver.on_role[0](RoleChange(Role.LEADER, 2, 1))
        for entries in (0, 5, 50):
            driver.applied_index = 1_000 + entries
            driver.on_ready[0]()
            assert (await seen.get())[2].entries == entries
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(check())
