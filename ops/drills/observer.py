"""Derives events and faults from successive status responses and commit times. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from raftstorage.node.diagnostics.status import NodeStatus, can_commit, has_quorum, leader_of, list_replies
from raftstorage.ops.drills.checker import Ack
from raftstorage.ops.drills.results import Event, FaultRecord
from raftstorage.proto.sites import has_unfenced_source

#: A writer that has waited this long for a commit counts as paused.
MIN_PAUSE_SECONDS = 1.0
#: A change within this time of a recovery belongs to the same fault, as when a node hands over and then stops.
SAME_FAULT_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class SiteView:
    """One cluster at one moment.

    Attributes:
        leader: The leader's name, or "" if no leader with a quorum responds.
        term: That leader's term, or 0.
        down: The addresses of the nodes that do not respond, or that the leader cannot reach.
        starts: By node id, when each node last started.
    """

    leader: str
    term: int
    is_writable: bool
    down: frozenset[str]
    starts: Mapping[int, float]


UNKNOWN_SITE = SiteView("", 0, False, frozenset(), {})


def view_site(statuses: Sequence[NodeStatus], previous: SiteView = UNKNOWN_SITE) -> SiteView:
    """Summarize the responses of one cluster's nodes. A node whose query is pending keeps its `previous` state."""
    slow = {each.address for each in statuses if each.is_pending} - previous.down
    down = frozenset(each.address for each in statuses if each.reply is None) - slow
    starts = {
        **previous.starts,
        **{each.node_id: each.starts[-1] for each in list_replies(statuses) if each.starts},
    }
    leader = leader_of(statuses)
    if leader is None and slow:
        return replace(previous, down=down | previous.down, starts=starts)
    if leader is None or (reply := leader.reply) is None or not has_quorum(statuses):
        return SiteView("", 0, False, down, starts)
    down |= {peer.address for peer in reply.peers if not peer.connected}
    is_primary = not reply.HasField("followed") or has_unfenced_source(reply.followed)
    name = f"node {reply.node_id} at {leader.address}"
    return SiteView(name, reply.term, is_primary and can_commit(statuses), down, starts)


class FaultObserver:
    """Compares successive views of one or two sites, and records each change as an event.

    A fault lasts from the last view before a change until each site has a leader, exactly one site accepts writes,
    and the failed nodes are back. A node that was down from the start is no fault, and neither is its return.
    """

    def __init__(self, views: Sequence[SiteView], at: float, report: Callable[[Event], None]) -> None:
        self.faults: list[FaultRecord] = []
        self.views, self._viewed_at = views, at
        self._report = report
        self._down_from_start = {address for view in views for address in view.down}

    def observe(self, views: Sequence[SiteView], begun: float, ended: float) -> None:
        """Record the result of a poll that lasted from `begun` to `ended`."""
        causes = []
        for number, (old, new) in enumerate(zip(self.views, views, strict=True), 1):
            site = f"site {number}: " if len(views) > 1 else ""
            for address in sorted(old.down - new.down):
                self._report(Event(ended, f"{site}{address} is back"))
            causes += [site + text for text in _describe_changes(old, new)]
        for text in causes:
            self._report(Event(ended, text))
        down = {address for view in views for address in view.down}
        self._down_from_start &= down
        is_open = bool(self.faults) and not self.faults[-1].has_recovered
        is_recent = bool(self.faults) and self._viewed_at - self.faults[-1].recovered < SAME_FAULT_SECONDS
        if causes and not (is_open or is_recent):
            self.faults.append(FaultRecord((), causes[0], self._viewed_at, ended, ended, ""))
        if causes or is_open:
            primaries = [view.leader for view in views if view.is_writable]
            is_over = len(primaries) == 1 and down == self._down_from_start and all(view.leader for view in views)
            leader = primaries[0] if is_over else ""
            self.faults[-1] = replace(self.faults[-1], healed=ended, recovered=ended, leader=leader)
        self.views, self._viewed_at = views, begun


def _describe_changes(old: SiteView, new: SiteView) -> Iterator[str]:
    for address in sorted(new.down - old.down):
        yield f"{address} is unreachable"
    for node_id, started in new.starts.items():
        if old.starts.get(node_id, started) != started:
            yield f"node {node_id} has restarted"
    if old.term != new.term:
        yield f"the leader is now {new.leader}" if new.leader else "no leader responds"
    if new.leader and old.is_writable != new.is_writable:
        yield "the cluster accepts writes" if new.is_writable else "the cluster rejects writes"


class PauseObserver:
    """Reports when some writer stops getting its commits acknowledged, and when all writers have resumed."""

    def __init__(self, writers: int, at: float, report: Callable[[Event], None]) -> None:
        self._report = report
        self._last_commits = dict.fromkeys(range(writers), at)
        self._position = 0
        self._longest_wait = 0.0
        self._is_paused = False

    def observe(self, acks: Sequence[Ack], now: float) -> None:
        """Process the new items of `acks`, which has all commits so far."""
        for ack in acks[self._position :]:
            self._position += 1
            if (wait := ack.acknowledged - self._last_commits[ack.writer]) > 0:
                self._longest_wait = max(self._longest_wait, wait)
                self._last_commits[ack.writer] = ack.acknowledged
        was_paused, self._is_paused = self._is_paused, now - min(self._last_commits.values()) >= MIN_PAUSE_SECONDS
        if self._is_paused and not was_paused:
            self._report(Event(now, "commits have paused"))
        elif not self._is_paused and (was_paused or self._longest_wait >= MIN_PAUSE_SECONDS):
            self._report(Event(now, f"commits have resumed after {self._longest_wait:.2f} s"))
            self._longest_wait = 0.0
