"""Records a node's recent events, throughput and latencies for the `Status` call and the consoles.

The recorder samples existing counters and state once per second, so it adds no work to commits or loads.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence

from raftstorage.node.datadir.disk_space import SpaceLevel
from raftstorage.node.diagnostics.overview import LOAD, SYNC
from raftstorage.node.monitoring.metrics import FastHistogram, NodeMetrics, estimate_quantile
from raftstorage.node.raft.membership import Member, MemberRole
from raftstorage.node.raft.types import Role, RoleChange
from raftstorage.node.replica.state import DriverView
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.storage_pb2 import PackState
from raftstorage.proto.util.text import format_count

log = logging.getLogger(__name__)

#: How many seconds of throughput history, and how many events, are kept.
HISTORY_SECONDS = 600
MAX_EVENTS = 100
#: The windows over which the current rate and the current latencies are computed.
RATE_WINDOW_SECONDS = 5
LATENCY_WINDOW_SECONDS = 10
#: With fewer log syncs than this in the window, the sync latency says nothing about the disk.
MIN_SYNC_SAMPLES = 5
#: A follower whose oldest entry has waited this long to be applied is behind the cluster.
MAX_APPLY_SECONDS = 0.5
#: A period without a leader is reported only after this long. A normal election is shorter.
LEADERLESS_SECONDS = 3.0

_ROLE_TEXTS = {
    MemberRole.VOTER: "votes",
    MemberRole.LEARNER: "is a learner",
    MemberRole.LEAVING: "is about to stop voting",
}
_SNAPSHOT_TEXTS = {"served": "a snapshot was sent", "installed": "a snapshot was installed"}


class ActivityRecorder:
    """Samples a node's activity once per second. Must be used on the node's event loop.

    Args:
        driver: The source of the Raft state and the transaction count.
        metrics: The source of the latency histograms and snapshot counters.
        connected: Returns whether the stream to the peer with the given node id is up.
        space_level: Returns the level of free space on this node's disk.
        pack_state: Returns the state of the latest pack.
        clock: A monotonic clock, in seconds.
        wall_clock: Returns the Unix time.
    """

    def __init__(
        self,
        driver: DriverView,
        metrics: NodeMetrics,
        connected: Callable[[int], bool],
        space_level: Callable[[], SpaceLevel],
        pack_state: Callable[[], PackState],
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._driver = driver
        self._metrics = metrics
        self._connected = connected
        self._space_level = space_level
        self._pack_state = pack_state
        self._clock = clock
        self._wall_clock = wall_clock
        self._events: deque[pb.ActivityEvent] = deque(maxlen=MAX_EVENTS)
        self._commits = _RateHistory(lambda: driver.transactions)
        self._known_seconds: deque[bool] = deque(maxlen=HISTORY_SECONDS)  # one for each count of `_commits`
        self._was_current = False
        histogram, loads = metrics.latencies[LOAD]
        self._loads = _RateHistory(lambda: sum(histogram.bucket_counts(*loads)))
        self._latencies = [_LatencyWindow(name, spread, of) for name, (spread, of) in metrics.latencies.items()]
        self._last_sample = clock()
        # The state at the previous sample, used to detect changes.
        self._reset_baseline()
        self._connected_peers: set[int] = set()
        self._lost_peers: set[int] = set()
        self._had_space = True
        self._is_replaying = True
        self._was_behind = False
        self._snapshots = self._snapshot_counts()
        self._leaderless_since: float | None = None  # wall clock time; None once reported
        driver.on_role.append(self._on_role_changed)
        driver.on_installed.append(self._reset_baseline)
        self._record_event("start", f"node {driver.node_id} started")

    def _reset_baseline(self) -> None:
        """Take the state that comes from the log as the baseline, so that old entries cause no events."""
        self._members = {member.node_id: member for member in self._driver.membership.members}
        self._pack = self._pack_state()
        self._failing_jobs = {job.name for job in self._read_jobs() if job.failures}

    def end_replay(self) -> None:
        """Report what the log changes from now on. Call this when the node has caught up after its start."""
        self._reset_baseline()
        self._is_replaying = self._was_behind = False

    def _read_jobs(self) -> Sequence[pb.UpkeepJob]:
        return pb.UpkeepState.FromString(self._driver.databases.catalog.upkeep).jobs

    async def run(self) -> None:
        """Sample once per second until cancelled. An error only ends the sampling, as no data depends on it."""
        while True:
            await asyncio.sleep(max(0.0, self._last_sample + 1 - self._clock()))
            try:
                self.sample()
            except Exception:
                log.exception("activity sampling failed; the consoles will show no new activity for this node")
                return

    def record_earlier_starts(self, times: Sequence[float], number: int) -> None:
        """Add events for this node's earlier starts. `times` is oldest first. `number` is the current start's."""
        for before, at in enumerate(reversed(times), 1):
            text = f"node {self._driver.node_id} started"
            self._events.appendleft(pb.ActivityEvent(at=at, kind="start", text=text, number=number - before))

    def sync_seconds(self) -> float:
        """Return the median duration of recent log syncs, or 0 if there were too few syncs."""
        latency = next(each.summarize(MIN_SYNC_SAMPLES) for each in self._latencies if each.name == SYNC)
        return 0.0 if latency is None else latency.median

    def activity(self) -> pb.Activity:
        return pb.Activity(
            now=self._wall_clock(),
            events=self._events,
            commits=self._commits.seconds,
            unknown_commits=[position for position, is_known in enumerate(self._known_seconds) if not is_known],
            loads=self._loads.rate(),
            latencies=filter(None, (each.summarize() for each in self._latencies)),
        )

    def sample(self) -> None:
        """Sample the counters, and record an event for each change. Call this at most once per second."""
        elapsed = max(1, int(self._clock() - self._last_sample))
        self._last_sample += elapsed
        self._commits.sample(elapsed)
        self._mark_known_seconds(elapsed)
        self._loads.sample(elapsed)
        for latency in self._latencies:
            latency.sample()
        self._skip_old_entries()
        self._check_members()
        self._check_connections()
        self._check_pack()
        self._check_jobs()
        for event, count in self._snapshot_counts().items():
            if count > self._snapshots[event]:
                self._record_event("snapshot", _SNAPSHOT_TEXTS[event])
                self._snapshots[event] = count
        if (has_space := self._space_level() is SpaceLevel.AMPLE) is not self._had_space:
            self._had_space = has_space
            self._record_event(
                "disk",
                f"node {self._driver.node_id}: {'enough disk space again' if has_space else 'disk nearly full'}",
            )
        if self._leaderless_since is not None and self._wall_clock() - self._leaderless_since > LEADERLESS_SECONDS:
            self._record_event("leader", "no leader", at=self._leaderless_since)
            self._leaderless_since = None

    def _mark_known_seconds(self, elapsed: int) -> None:
        """A count is the cluster's only if this node was up to date at the start and at the end of its second."""
        driver = self._driver
        is_applying = driver.uncommitted_seconds < MAX_APPLY_SECONDS or driver.role is Role.LEADER
        is_current = elapsed == 1 and driver.has_leader_contact and is_applying
        self._known_seconds.extend([is_current and self._was_current] * min(elapsed, HISTORY_SECONDS))
        self._was_current = is_current

    def _skip_old_entries(self) -> None:
        """Leave events to the other nodes if this node was behind at the start or at the end of this second."""
        driver = self._driver
        is_following = driver.has_leader_contact and driver.uncommitted_seconds < MAX_APPLY_SECONDS
        is_behind = self._is_replaying or not (is_following or driver.role is Role.LEADER)
        if is_behind or self._was_behind:
            self._reset_baseline()
        self._was_behind = is_behind

    def _check_jobs(self) -> None:
        jobs = self._read_jobs()
        for job in jobs:
            if job.failures and job.name not in self._failing_jobs:
                self._record_event("job", f"the {job.name} job failed")
            elif not job.failures and job.name in self._failing_jobs and job.last_success > job.last_failure:
                self._record_event("job", f"the {job.name} job works again")
        self._failing_jobs = {job.name for job in jobs if job.failures}

    def _record_event(self, kind: str, text: str, number: int = 0, at: float | None = None) -> None:
        self._events.append(
            pb.ActivityEvent(at=self._wall_clock() if at is None else at, kind=kind, text=text, number=number)
        )

    def _on_role_changed(self, change: RoleChange) -> None:
        if change.leader:
            self._leaderless_since = None
            text = f"node {change.leader} leads, term {change.term}"
            newest = next((each.text for each in reversed(self._events) if each.kind == "leader"), "")
            if newest != text:  # a change of this node's role alone repeats the same leader and term
                self._record_event("leader", text, change.term)
        elif self._leaderless_since is None:
            self._leaderless_since = self._wall_clock()

    def _check_members(self) -> None:
        before, now = self._members, {member.node_id: member for member in self._driver.membership.members}
        self._members = now
        if not before:  # this node has just joined, so the existing members are not changes
            return
        for node in sorted(before.keys() | now.keys()):
            if text := _describe_member_change(before.get(node), now.get(node)):
                self._record_event("members", f"node {node} {text}", self._driver.membership_index)

    def _check_connections(self) -> None:
        members = self._members.keys() - {self._driver.node_id}
        up = {node for node in members if self._connected(node)}
        for node in sorted((self._connected_peers - up) & members):
            self._record_event("connection", f"no connection to node {node}")
        for node in sorted(self._lost_peers & up):
            self._record_event("connection", f"connected to node {node} again")
        self._lost_peers = (self._lost_peers | self._connected_peers) - up & members
        self._connected_peers = up

    def _check_pack(self) -> None:
        before, self._pack = self._pack, self._pack_state()
        pack = self._pack
        if pack.pack_id != before.pack_id:
            self._record_event("pack", "a pack began")
        elif pack.phase == before.phase:
            return
        if pack.phase == "done":
            self._record_event("pack", f"a pack ended: {format_count(pack.removed_records, 'record')} removed")

    def _snapshot_counts(self) -> dict[str, float]:
        samples = next(iter(self._metrics.snapshots.collect())).samples
        counted = {each.labels["event"]: each.value for each in samples if each.name.endswith("_total")}
        return {event: counted[event] for event in _SNAPSHOT_TEXTS}


def _describe_member_change(before: Member | None, now: Member | None) -> str:
    if now is None:
        return "was removed"
    if before is None:
        return f"joined, and {_ROLE_TEXTS[now.role]}"
    if before.role is not now.role:
        return f"{_ROLE_TEXTS[now.role]} now"
    return "has another address" if before.address and before.address != now.address else ""


class _RateHistory:
    """The per-second increase of a counter over the last HISTORY_SECONDS."""

    def __init__(self, count: Callable[[], int]) -> None:
        self._count = count
        self._before = count()
        self.seconds: deque[int] = deque(maxlen=HISTORY_SECONDS)

    def sample(self, elapsed: int) -> None:
        """Record the counter's increase after `elapsed` seconds.

        `elapsed` is more than 1 if the process was stalled. The skipped seconds are recorded as 0.
        """
        before, self._before = self._before, self._count()
        self.seconds.extend([0] * min(elapsed - 1, HISTORY_SECONDS))
        self.seconds.append(self._before - before)

    def rate(self) -> float:
        newest = list(self.seconds)[-RATE_WINDOW_SECONDS:]
        return sum(newest) / max(1, len(newest))


class _LatencyWindow:
    """A sliding window over the last LATENCY_WINDOW_SECONDS of a latency histogram."""

    def __init__(self, name: str, histogram: FastHistogram, label_values: Sequence[str]) -> None:
        self.name = name
        self._histogram = histogram
        self._label_values = label_values
        self._samples: deque[list[int]] = deque(
            [histogram.bucket_counts(*label_values)], maxlen=LATENCY_WINDOW_SECONDS + 1
        )

    def sample(self) -> None:
        self._samples.append(self._histogram.bucket_counts(*self._label_values))

    def summarize(self, min_samples: int = 1) -> pb.Latency | None:
        """Return the median and 99th percentile, or None if the window has fewer than `min_samples` values."""
        counts = [new - old for new, old in zip(self._samples[-1], self._samples[0], strict=True)]
        if sum(counts) < min_samples:
            return None
        bounds = self._histogram.bounds
        return pb.Latency(
            name=self.name,
            median=estimate_quantile(bounds, counts, 0.5),
            p99=estimate_quantile(bounds, counts, 0.99),
        )
