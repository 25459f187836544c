"""What evidence about the leader, other than a complete message, does to a follower's election timer.

    Evidence                       Effect on the timer      Ends
    The leader's process is gone.  It expires early.        With the leader's next bytes, or in the next term.
    A message is still arriving.   It is reset.             When an entry has waited too long for its commit.

Evidence changes only timers. False evidence therefore acts like a fast or a slow clock, on which no safety
property depends. It cannot depose a leader either, unless a majority has it: the other voters ignore a pre-vote
while they have a live leader.

After a crash, the voters campaign in the *successor order*: by penalty, and then by id. The order can delay a
pre-vote but never decides a vote, so the last voter still wins if it alone can. Voters that disagree on the order,
such as those of different releases, at worst wait for the ordinary timeout.

Arriving bytes must not keep a leader in office whose own link only trickles. A follower cannot tell whose link is
slow, so it limits the harm instead: the time from the first bytes of an entry until the news of its commit. That
news waits in the same queue as every new entry, so the limit covers a long queue as well as one long message.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftstorage.node.raft.types import Message, MessageType

if TYPE_CHECKING:
    from raftstorage.node.raft.core import RaftCore

#: Ticks between the campaigns of voters whose leader is gone. With 2, they are at least one full tick apart.
STAGGER_TICKS = 2
#: For this many election timeouts after the leader is gone, a voter repeats its pre-vote in every tick. The other
#: voters ignore it until they have the same evidence, or until their own election timeout has passed.
MAX_GONE_TIMEOUTS = 2
#: Arriving bytes count for this many election timeouts per awaited commit. With the default timeout that is 6 s,
#: which leaves time for an election within the 10 s of the availability rule.
MAX_ARRIVAL_TIMEOUTS = 12


@dataclass(slots=True)
class Evidence:
    """A follower's evidence about the leader of the current term. It outlasts a pre-vote, but not the term.

    Attributes:
        gone_ticks: Ticks since the leader's process was reported gone, or None if the report no longer counts.
        penalties: How unfit each voter was to lead at that report. A voter that is not listed has 0, the best.
        awaited_index: The index of the entry that was presumably arriving when bytes began to count, or 0.
        awaited_ticks: Ticks since `awaited_index` was set.
        ignored_pre_vote: The latest pre-vote that was ignored in this tick, because the leader seemed alive.
    """

    gone_ticks: int | None = None
    penalties: Mapping[int, int] = field(default_factory=dict)
    awaited_index: int = 0
    awaited_ticks: int = 0
    ignored_pre_vote: Message | None = None

    def tick(self) -> None:
        self.ignored_pre_vote = None
        if self.gone_ticks is not None:
            self.gone_ticks += 1
        if self.awaited_index:
            self.awaited_ticks += 1


def on_peer_gone(core: RaftCore, node: int, penalties: Mapping[int, int]) -> bool:
    """If `node` is the leader, stop treating it as live. Return whether the report is new."""
    if not _is_followed(core, node) or core.evidence.gone_ticks is not None:
        return False
    core.evidence.gone_ticks = 0
    core.evidence.penalties = penalties
    return True


def is_campaign_due(core: RaftCore) -> bool:
    """Return whether to start a pre-vote because the leader is gone. Voters begin in the successor order.

    The first successor does not wait for a tick, which would be the largest part of a failover.
    """
    ticks = core.evidence.gone_ticks
    if ticks is None or ticks > MAX_GONE_TIMEOUTS * core.config.election_ticks:
        return False
    rank = sum(_is_earlier_successor(core, node) and node != core.leader for node in core.membership.voters)
    return core.leader == 0 or rank == 0 or ticks > STAGGER_TICKS * rank


def is_pre_vote_premature(core: RaftCore, node: int) -> bool:
    """Return whether to ignore a pre-vote of `node`, because this node is fitter and its crash report is new.

    Otherwise an unfit voter that detects the crash sooner would win. If that voter alone can win, a later
    pre-vote succeeds.
    """
    ticks, penalties = core.evidence.gone_ticks, core.evidence.penalties
    return ticks is not None and ticks < STAGGER_TICKS and penalties.get(node, 0) > penalties.get(core.node_id, 0)


def on_pre_vote_granted(core: RaftCore, node: int) -> None:
    """Leave the early election to `node` if it is an earlier successor, and return to the ordinary timeout.

    Between distant voters, a pre-vote takes longer than STAGGER_TICKS. Both would win theirs, and split the vote.
    """
    if core.evidence.gone_ticks is not None and _is_earlier_successor(core, node):
        core.become_follower(core.term, 0)
        core.evidence.gone_ticks = None


def on_partial_message(core: RaftCore, node: int) -> None:
    """If `node` is the leader, reset the election timer, and reply so that check-quorum counts this node.

    The reply rejects index 0, which every release counts as a response and otherwise ignores. It confirms no read
    and no entry. A HEARTBEAT_REPLY would make a probing leader send the same entries again.
    """
    evidence = core.evidence
    if not _is_followed(core, node) or evidence.awaited_ticks >= MAX_ARRIVAL_TIMEOUTS * core.config.election_ticks:
        return
    evidence.awaited_index = evidence.awaited_index or core.log.last_index + 1
    reset_timer(core)
    core.send_message(MessageType.APPEND_REPLY, node, reject=True)


def on_leader_commit(core: RaftCore) -> None:
    """Stop waiting if the awaited entry is committed, or if the message that was arriving brought no entry."""
    evidence = core.evidence
    if evidence.awaited_index and core.commit_index >= min(evidence.awaited_index, core.log.last_index):
        evidence.awaited_index = evidence.awaited_ticks = 0


def reset_timer(core: RaftCore) -> None:
    """Restart the election timer, because the leader was heard."""
    core.elapsed = 0
    core.evidence.gone_ticks = None


def _is_earlier_successor(core: RaftCore, node: int) -> bool:
    """Return whether `node` comes before this node in the successor order."""
    penalties = core.evidence.penalties
    return (penalties.get(node, 0), node) < (penalties.get(core.node_id, 0), core.node_id)


def _is_followed(core: RaftCore, node: int) -> bool:
    return node == core.leader and node not in (0, core.node_id)
