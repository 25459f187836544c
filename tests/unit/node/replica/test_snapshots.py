"""A node that needs a snapshot: where it fetches it from, how often it retries, and what it reports meanwhile."""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import pytest
from raftstorage.node.assembly import Settings
from raftstorage.node.engine.store.kv import KeyValueStore
from raftstorage.node.engine.types import EngineError, EngineWriteError
from raftstorage.node.node import Node
from raftstorage.node.options import NodeOptions
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import FetchSnapshot
from raftstorage.node.replica.snapshots import SnapshotInstaller, copy_after_flush
from raftstorage.node.snapshots.files import SystemSnapshotFiles
from raftstorage.node.snapshots.receiver import FetchedSnapshot
from raftstorage.node.snapshots.types import (
    NullSnapshotObserver,
    SnapshotRefused,
    SnapshotTooLarge,
    SnapshotUnavailable,
)
from raftstorage.ops.local import free_ports

from tests.support.engines import MemoryEngine
from tests.support.inline_worker import InlineWorker
from tests.unit.node.helpers import fatal, status
from tests.unit.node.replica.driver_cluster import COMMAND, run, until


async def nap() -> None:
    await asyncio.sleep(0.02)


@asynccontextmanager
async def running(options: NodeOptions) -> AsyncIterator[Node]:
    node = Node(options, fatal=fatal)
    await node.start()
    try:
        yield node
    finally:
        await node.stop()


@dataclass
class Pair:
    """A leader, and a learner that is not running."""

    leader: NodeOptions
    learner: NodeOptions
    applied: int = 0  # by the learner


async def left_behind(directory: Path) -> Pair:
    one, two = (f"127.0.0.1:{port}" for port in free_ports(2))
    pair = Pair(
        NodeOptions(0, directory / "1", alone=True, listen=one, log_keep_bytes=0, tick_ms=20),
        NodeOptions(0, directory / "2", join=(one,), listen=two, learner=True, tick_ms=20),
    )
    async with running(pair.leader) as leader:
        await leader.wait_until_leader(timeout=20)
        async with running(pair.learner) as learner:
            await until(lambda: learner.driver.applied_index and learner.driver.membership.member(2), nap)
            await until(lambda: all(each.instance for each in leader.driver.membership.members), nap)
            await until(lambda: learner.driver.applied_index == leader.driver.applied_index, nap)
            pair.applied = learner.driver.applied_index
    return pair


async def write_until_compacted(pair: Pair, leader: Node) -> None:
    """Write until the leader has compacted entries that the learner needs."""
    await leader.wait_until_leader(timeout=20)
    while leader.driver.first_index <= pair.applied + 1:
        leader.driver.propose(COMMAND)
        await nap()


@pytest.fixture(autouse=True)
def frequent_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftstorage.node.node.Settings", partial(Settings, compaction_interval_seconds=0.25))
    monkeypatch.setattr("raftstorage.node.replica.retention.MIN_RETENTION_SECONDS", 1.0)


@pytest.mark.integration
def test_the_snapshot_is_fetched_from_the_leaders_current_address(tmp_path: Path) -> None:
    """The learner's log only has the leader's old address."""

    async def work() -> None:
        pair = await left_behind(tmp_path)
        (port,) = free_ports(1)
        async with running(replace(pair.leader, listen=f"127.0.0.1:{port}")) as leader:
            await write_until_compacted(pair, leader)
            async with running(pair.learner) as learner:
                await until(lambda: learner.driver.applied_index == leader.driver.applied_index, nap)

    run(work())


@pytest.mark.integration
def test_a_node_without_disk_space_reports_it_and_retries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        pair = await left_behind(tmp_path)
        async with running(pair.leader) as leader:
            await write_until_compacted(pair, leader)
            with monkeypatch.context() as patch:
                patch.setattr(SystemSnapshotFiles, "free_bytes", lambda self, directory: 0)
                async with running(pair.learner) as learner:
                    await until(learner._problems, nap)
                    (problem,) = (await status(learner)).problems
                    assert problem.startswith("it needs a snapshot but cannot get one from node 1 (")
                    assert problem.endswith("free up space on its disk")
                    begin = time.monotonic()
                    await asyncio.sleep(0.5)  # about 25 heartbeats
                    failed = learner.metrics.registry.get_sample_value(
                        "raftstorage_node_snapshot_failures_total", {"event": "fetch"}
                    )
                    assert failed and failed <= 2 + time.monotonic() - begin
                    patch.undo()
                    await until(lambda: learner.driver.applied_index == leader.driver.applied_index, nap)
                    await until(lambda: not learner._problems(), nap)

    run(work())


# ---- backoff -------------------------------------------------------------------------------------------------


class Source:
    """A fake driver and fetcher with a manual clock. Each fetch ends as `outcome` specifies."""

    def __init__(self, directory: Path, opened: Callable[[Path], KeyValueStore] | None = None) -> None:
        self.now = 0.0
        self.fetches: list[tuple[float, int]] = []
        self.outcome: Exception | FetchedSnapshot = SnapshotRefused("not now")
        self.applied_index = 0
        self.old_store = mock.Mock()
        self.is_snapshot_needed = True
        self.failures: list[BaseException] = []
        self.files = SystemSnapshotFiles()
        self.worker = InlineWorker()
        self.on_fetch: list[Callable[[FetchSnapshot], None]] = []
        self.membership = Membership.initial([1, 2, 3])
        self.in_writer: Callable[[Callable[[], None]], Awaitable[None]] = self._in_writer
        wal = SimpleNamespace(compact=lambda index: None, obsolete_segments=0)
        here = cast(Any, self)
        self.installer = SnapshotInstaller(
            here,
            directory,
            cast(Any, wal),
            here,
            self._connect,
            NullSnapshotObserver(),
            opened or self._open,
            lambda: self.now,
        )

    def _connect(self, node: int, address: str) -> Any:
        self.address = address
        return node

    def _open(self, directory: Path) -> KeyValueStore:
        return MemoryEngine().state.store

    async def _in_writer(self, work: Callable[[], None]) -> None:
        work()

    async def fetch(self, source: int, wanted: object, peer: int) -> FetchedSnapshot:
        self.fetches.append((self.now, source))
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome

    async def install_snapshot(self, store: KeyValueStore, base: object) -> KeyValueStore | None:
        return self.old_store if self.is_snapshot_needed else None

    def fail(self, error: BaseException) -> None:
        self.failures.append(error)

    async def heartbeats(self, until: float, node: int = 1) -> None:
        """Deliver heartbeats, each of which requests a snapshot."""
        while self.now < until:
            self.on_fetch[0](FetchSnapshot(node, 10, 1))
            for _ in range(5):
                await asyncio.sleep(0)
            self.now += 0.25


FAILURES = [SnapshotRefused("no"), SnapshotTooLarge("no"), SnapshotUnavailable("no")]


@pytest.mark.parametrize("failure", FAILURES, ids=lambda failure: type(failure).__name__)
def test_retries_with_the_same_leader_back_off(tmp_path: Path, failure: Exception) -> None:
    async def work() -> None:
        source = Source(tmp_path)
        source.outcome = failure
        await source.heartbeats(300)
        assert [at for at, _ in source.fetches] == [0, 1, 3, 7, 15, 31, 63, 113, 163, 213, 263]
        assert source.failures == []

    run(work())


def test_another_leader_is_tried_immediately(tmp_path: Path) -> None:
    async def work() -> None:
        source = Source(tmp_path)
        source.membership = Membership.initial({1: "a:1"})
        assert source.installer.problem() == ""
        await source.heartbeats(5)
        assert "cannot get one from node 1" in source.installer.problem() and source.address == "a:1"
        await source.heartbeats(8, node=2)
        assert source.fetches == [(0, 1), (1, 1), (3, 1), (5, 2), (6, 2)]
        assert "cannot get one from node 2" in source.installer.problem()

    run(work())


def test_success_resets_the_backoff_and_the_problem(tmp_path: Path) -> None:
    async def work() -> None:
        source = Source(tmp_path)
        await source.heartbeats(3)
        initial_membership = Membership.initial([1, 2, 3]).encode()
        source.outcome = FetchedSnapshot(
            tmp_path / "db-0-0", 0, 0, initial_membership
        )  # the position of an empty store
        await source.heartbeats(3.25)
        assert source.installer.problem() == "" and source.failures == [] and source.old_store.close.called
        source.outcome = SnapshotRefused("again")
        await source.heartbeats(5)
        assert source.fetches == [(0, 1), (1, 1), (3, 1), (3.25, 1), (4.25, 1)]
        assert "(again)" in source.installer.problem()
        source.applied_index = 10
        assert source.installer.problem() == "", "the problem must clear once the node catches up from the log"

    run(work())


@pytest.mark.parametrize(
    ("failure", "advice"),
    [(EngineError("bad"), "see the logs"), (EngineWriteError("full", errno.ENOSPC), "free up space")],
)
def test_a_snapshot_that_cannot_be_opened_is_not_refetched_immediately(
    tmp_path: Path, failure: EngineError, advice: str
) -> None:
    def opened(directory: Path) -> KeyValueStore:
        raise failure

    async def work() -> None:
        source = Source(tmp_path, opened)
        source.outcome = FetchedSnapshot(tmp_path / "db-10-1", 10, 1, Membership.initial([1]).encode())
        await source.heartbeats(4)
        assert [at for at, _ in source.fetches] == [0, 1, 3]
        assert (
            f"To fix this, {advice}" in source.installer.problem() and str(failure) in source.installer.problem()
        )

    run(work())


def test_an_unexpected_error_is_fatal_but_a_shutdown_is_not(tmp_path: Path) -> None:
    async def work() -> None:
        source = Source(tmp_path)
        source.on_fetch[0](FetchSnapshot(1, 10, 1))
        await source.installer.stop()
        await source.heartbeats(0.25)  # the driver stops later than the installer
        assert source.fetches == source.failures == []
        source = Source(tmp_path)
        source.outcome = OSError("mock failure")
        await source.heartbeats(0.25)
        assert source.failures == [source.outcome]

    run(work())


@pytest.mark.parametrize(
    ("index", "term", "is_needed"), [(1, 0, True), (0, 1, True), (0, 0, False)], ids=["index", "term", "obsolete"]
)
def test_a_mislabelled_or_obsolete_snapshot_is_closed_and_deleted(
    tmp_path: Path, index: int, term: int, is_needed: bool
) -> None:
    async def work() -> None:
        store = MemoryEngine().state.store  # at index 0 and term 0
        source = Source(tmp_path, lambda directory: store)
        source.is_snapshot_needed = is_needed
        (path := tmp_path / f"db-{index}-{term}").mkdir()
        source.outcome = FetchedSnapshot(path, index, term, Membership.initial([1]).encode())
        with mock.patch.object(store, "close") as close:
            await source.heartbeats(0.25)
        assert close.call_count == 1 and not path.exists() and source.failures == []
        assert ("was expected" in source.installer.problem()) == is_needed

    run(work())


def test_no_fetch_starts_during_another_fetch_or_a_repair_or_after_a_stop(tmp_path: Path) -> None:
    async def work() -> None:
        source = Source(tmp_path)
        source.on_fetch[0](FetchSnapshot(1, 10, 1))
        await source.heartbeats(1)
        async with source.installer.lock:
            await source.heartbeats(2)
        await asyncio.sleep(0)
        await source.installer.stop()
        await source.heartbeats(9)
        assert source.fetches == [(0, 1)]

    run(work())


def test_a_partial_snapshot_is_discarded_only_if_nothing_needs_it(tmp_path: Path) -> None:
    async def work() -> None:
        source: Any = Source(tmp_path)
        source.discard = mock.AsyncMock()
        async with source.installer.lock:
            await source.installer.discard_partial_snapshot()
        await source.heartbeats(1)
        for applied in (9, 10):
            source.applied_index = applied
            await source.installer.discard_partial_snapshot()
            assert source.discard.called == (applied == 10)

    run(work())


def test_a_copy_finds_everything_flushed_and_pauses_only_for_the_latest_entries() -> None:
    async def flush() -> None:
        is_paused = driver.pause_applying.called
        assert not is_paused or driver.unflushed == 1
        driver.unflushed = 0 if is_paused else 1

    driver = mock.MagicMock(flush=flush, unflushed=1000)
    assert asyncio.run(copy_after_flush(driver, lambda: driver.unflushed)) == 0
