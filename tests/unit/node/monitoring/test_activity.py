"""A node's record of its recent activity."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest
from raftstorage.node.datadir.disk_space import SpaceLevel
from raftstorage.node.monitoring.activity import HISTORY_SECONDS, MAX_EVENTS, ActivityRecorder
from raftstorage.node.monitoring.metrics import NodeMetrics, estimate_quantile
from raftstorage.node.raft.membership import Member, MemberRole, Membership
from raftstorage.node.raft.types import Role, RoleChange
from raftstorage.proto.admin_pb2 import UpkeepJob, UpkeepState
from raftstorage.proto.storage_pb2 import PackState

VOTERS = tuple(Member(node, address=f"n{node}:1") for node in (1, 2, 3))


class Harness:
    """An activity recorder with a fake node and a manual clock."""

    def __init__(self, *, is_replaying: bool = False) -> None:
        self.now = 1000.0
        self.connected = {2, 3}
        self.space_level = SpaceLevel.AMPLE
        self.pack = PackState()
        self.metrics = NodeMetrics()
        self.driver = SimpleNamespace(
            node_id=1,
            transactions=0,
            membership=Membership(VOTERS),
            membership_index=0,
            role=Role.FOLLOWER,
            has_leader_contact=True,
            uncommitted_seconds=0.0,
            databases=SimpleNamespace(catalog=SimpleNamespace(upkeep=b"")),
            on_role=[],
            on_installed=[],
        )
        self.recorder = ActivityRecorder(
            cast("Any", self.driver),
            self.metrics,
            lambda node: node in self.connected,
            lambda: self.space_level,
            lambda: self.pack,
            clock=lambda: self.now,
            wall_clock=lambda: self.now,
        )
        if not is_replaying:
            self.recorder.end_replay()
        self.events_seen = 0
        assert self.new_events() == ["start: node 1 started"]
        self.advance()
        assert self.new_events() == []

    def advance(self, seconds: float = 1.0) -> None:
        self.now += seconds
        self.recorder.sample()

    def new_events(self) -> list[str]:
        """Return the events that were not returned before."""
        events = self.recorder.activity().events
        found = [f"{each.kind}: {each.text}" for each in events[self.events_seen :]]
        self.events_seen = len(events)
        return found

    def role(self, role: Role, term: int, leader: int) -> None:
        for listener in self.driver.on_role:
            listener(RoleChange(role, term, leader))


@pytest.mark.parametrize("cause", ["start", "partition", "slow apply"])
def test_old_entries_are_not_reported_as_new_events(cause: str) -> None:
    world = Harness(is_replaying=cause == "start")
    world.driver.has_leader_contact = cause != "partition"
    world.driver.uncommitted_seconds = 5.0 * (cause == "slow apply")

    def apply(failures: int) -> None:
        job = UpkeepJob(name="backup", failures=failures, last_success=1.0)
        world.driver.databases.catalog.upkeep = UpkeepState(jobs=[job]).SerializeToString()

    for failures in (1, 0, 1):
        apply(failures)
        world.pack = PackState(pack_id=bytes([failures]), phase="done")
        world.advance()
    world.driver.has_leader_contact, world.driver.uncommitted_seconds = True, 0.0
    apply(0)
    if cause == "start":
        world.recorder.end_replay()
    world.advance()
    assert world.new_events() == []
    apply(1)
    world.advance()
    assert world.new_events() == ["job: the backup job failed"]


def test_an_election_is_reported_once_and_a_missing_leader_after_a_delay() -> None:
    world = Harness()
    world.role(Role.FOLLOWER, 5, 2)
    world.role(Role.FOLLOWER, 5, 2)
    world.role(Role.PRE_CANDIDATE, 5, 0)
    world.advance()
    world.role(Role.LEADER, 6, 1)
    world.advance()
    assert world.new_events() == ["leader: node 2 leads, term 5", "leader: node 1 leads, term 6"]
    lost = world.now
    world.role(Role.FOLLOWER, 7, 0)
    world.advance(2)
    assert world.new_events() == []
    world.role(Role.CANDIDATE, 8, 0)
    world.advance(2)
    world.advance(2)
    assert world.new_events() == ["leader: no leader"]
    assert world.recorder.activity().events[-1].at == lost
    world.role(Role.FOLLOWER, 6, 1)
    world.advance()
    assert world.new_events() == ["leader: node 1 leads, term 6"], "the leader must be reported again after a gap"


def test_peers_members_the_disk_packs_and_snapshots() -> None:
    world = Harness()
    world.connected = {3}
    world.space_level = SpaceLevel.LOW
    world.advance()
    assert world.new_events() == ["connection: no connection to node 2", "disk: node 1: disk nearly full"]
    world.connected = {2, 3}
    world.space_level = SpaceLevel.AMPLE
    world.advance()
    assert world.new_events() == ["connection: connected to node 2 again", "disk: node 1: enough disk space again"]

    joined = Member(4, MemberRole.LEARNER, "n4:1")
    world.driver.membership = Membership((Member(1, address="n1:2"), VOTERS[1], joined))
    world.driver.membership_index = 77
    world.advance()
    assert world.new_events() == [
        "members: node 1 has another address",
        "members: node 3 was removed",
        "members: node 4 joined, and is a learner",
    ], "losing the connection to a former member must not be an event"
    assert {each.number for each in world.recorder.activity().events[-3:]} == {77}
    world.driver.membership = Membership((Member(1, address="n1:2"), VOTERS[1], Member(4, address="n4:1")))
    world.advance()
    assert world.new_events() == ["members: node 4 votes now"]

    world.pack = PackState(pack_id=b"1", phase="removing")
    world.advance()
    world.pack = PackState(pack_id=b"1", phase="done", removed_records=12345)
    world.advance()
    world.pack = PackState(pack_id=b"2", phase="done")
    world.advance()
    assert world.new_events() == [
        "pack: a pack began",
        "pack: a pack ended: 12,345 records removed",
        "pack: a pack began",
        "pack: a pack ended: 0 records removed",
    ]
    world.metrics.snapshot_done("made", 1.0)
    world.metrics.snapshot_done("served", 1.0)
    world.metrics.snapshot_done("installed", 1.0)
    world.advance()
    assert world.new_events() == ["snapshot: a snapshot was sent", "snapshot: a snapshot was installed"]


def test_a_node_that_has_just_joined_sees_the_existing_members() -> None:
    world = Harness()
    world.driver.membership = Membership()
    world.advance()
    world.new_events()
    world.driver.membership = Membership(VOTERS)
    world.advance()
    assert world.new_events() == []


def test_changes_installed_by_a_snapshot_are_not_new_events() -> None:
    world = Harness()
    world.pack = PackState(pack_id=b"1", phase="done")
    world.driver.membership = Membership(VOTERS[:2])
    for listener in world.driver.on_installed:
        listener()
    world.advance()
    assert world.new_events() == []


def test_a_sampling_error_is_logged_and_not_raised(caplog: pytest.LogCaptureFixture) -> None:
    world = Harness()
    world.now += 1
    del world.driver.membership
    asyncio.run(world.recorder.run())
    assert "activity sampling failed" in caplog.text


def test_work_is_attributed_to_the_right_second() -> None:
    world = Harness()
    world.driver.transactions += 7
    world.advance()
    world.driver.transactions += 8
    for _ in range(10):
        world.metrics.call_seconds.observe(0.001, "load_before")
    world.advance(3.4)  # the event loop was stalled
    world.advance(0.6)
    activity = world.recorder.activity()
    assert activity.commits == [0, 7, 0, 0, 8, 0]
    assert activity.loads == 2.0
    world.advance(10 * HISTORY_SECONDS)
    assert world.recorder.activity().commits == [0] * HISTORY_SECONDS


def test_latencies_cover_only_the_last_seconds() -> None:
    world = Harness()
    assert not world.recorder.activity().latencies
    for _ in range(100):
        world.metrics.synced(0.0015, 1)
    world.advance()
    (latency,) = world.recorder.activity().latencies
    assert latency.name == "sync"
    assert 0.001 < latency.median < latency.p99 <= 0.002
    for _ in range(11):
        world.advance()
    assert not world.recorder.activity().latencies


def test_the_history_is_bounded() -> None:
    world = Harness()
    for _ in range(MAX_EVENTS):
        world.connected ^= {2}
        world.advance()
    assert len(world.recorder.activity().events) == MAX_EVENTS


@pytest.mark.parametrize(
    ("counts", "share", "value"),
    [([0, 4, 0], 0.5, 1.5), ([4, 0, 0], 1.0, 1.0), ([1, 1, 2], 0.99, 2.0), ([2, 2, 0], 0.5, 1.0)],
)
def test_estimate_quantile(counts: list[int], share: float, value: float) -> None:
    assert estimate_quantile([1.0, 2.0], counts, share) == value


def test_starts_of_earlier_processes_are_reported() -> None:
    world = Harness()
    world.recorder.record_earlier_starts([900.0, 990.0], 7)
    found = [(each.at, each.text, each.number) for each in world.recorder.activity().events]
    assert found == [(900.0, "node 1 started", 5), (990.0, "node 1 started", 6), (1000.0, "node 1 started", 0)]


def test_the_sync_latency_is_the_median_of_enough_recent_syncs() -> None:
    world = Harness()
    for seconds in (0.4, 0.4, 0.001, 0.001):
        world.metrics.synced(seconds, 1)
    world.advance()
    assert world.recorder.sync_seconds() == 0, "too few samples must give no estimate"
    for _ in range(10):
        world.metrics.synced(0.4, 1)
    world.advance()
    assert 0.2 <= world.recorder.sync_seconds() <= 0.5
    for _ in range(20):
        world.advance()
    assert world.recorder.sync_seconds() == 0


@pytest.mark.parametrize("fault", [{"has_leader_contact": False}, {"uncommitted_seconds": 2.0}, {}])
def test_counts_are_unknown_from_a_fault_until_a_whole_second_without_one(fault) -> None:
    """Without another fault, the process is stalled."""
    world = Harness()
    world.advance()
    healthy = dict(vars(world.driver))
    vars(world.driver).update(fault)
    for seconds in [1, 1] if fault else [2]:
        world.advance(seconds)
    vars(world.driver).update(healthy)
    world.advance()
    world.advance()
    activity = world.recorder.activity()
    assert (len(activity.commits), activity.unknown_commits) == (6, [0, 2, 3, 4])


def test_a_job_has_one_event_when_it_begins_to_fail_and_one_when_it_recovers() -> None:
    world = Harness()
    for failures in (0, 1, 2, 0, 0):
        job = {"name": "backup", "failures": failures, "last_failure": 1, "last_success": 0 if failures else 2}
        world.driver.databases.catalog.upkeep = UpkeepState(jobs=[job]).SerializeToString()
        world.advance()
    assert world.new_events() == ["job: the backup job failed", "job: the backup job works again"]
