"""Leader election, with pre-vote (Raft paper 5.2 and 5.4.1; thesis 4.2.3 and 9.6)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstorage.node.raft import evidence
from raftstorage.node.raft.quorum import has_quorum, is_vote_lost
from raftstorage.node.raft.types import HardState, Message, MessageType, Role

if TYPE_CHECKING:
    from raftstorage.node.raft.core import RaftCore


def campaign(core: RaftCore, *, pre: bool, transfer: bool = False) -> None:
    """Start an election, or a pre-vote if `pre` is true. `transfer` marks a leadership transfer."""
    core.become(Role.PRE_CANDIDATE if pre else Role.CANDIDATE, core.term if pre else core.term + 1)
    if not pre:
        core.vote = core.node_id
    core.votes[core.node_id] = True
    for node in sorted(core.members):
        if any(node in voters for voters in core.voters):
            core.send_message(
                MessageType.PRE_VOTE if pre else MessageType.VOTE,
                node,
                durable=not pre,  # request votes only after our own vote is durable
                term=core.term + 1 if pre else core.term,
                log_index=core.log.last_index,
                log_term=core.log.last_term,
                transfer=transfer,
            )
    count_votes(core)


def count_votes(core: RaftCore) -> None:
    """Win the election or pre-vote if a quorum granted it. Become a follower if a quorum is no longer possible."""
    granted = {node for node, vote in core.votes.items() if vote}
    # Our own vote counts only once it is durable. A single-node cluster need not wait: no other node sees the
    # term, and the vote is written before the term's first entry, in the same sync.
    if core.role is Role.CANDIDATE and core.members and core.outbox.durable != HardState(core.term, core.node_id):
        granted.discard(core.node_id)
    if has_quorum(core.voters, granted):
        if core.role is Role.PRE_CANDIDATE:
            campaign(core, pre=False)
        else:
            core.become_leader()
    elif is_vote_lost(core.voters, {node for node, vote in core.votes.items() if not vote}):
        core.become_follower(core.term, 0)


def on_request(core: RaftCore, message: Message) -> None:
    """Reply to a VOTE for the current term, or a PRE_VOTE for the current or a later term.

    A PRE_VOTE changes neither this node's term nor its vote. A premature PRE_VOTE gets no reply; see `evidence`.
    """
    pre = message.type is MessageType.PRE_VOTE
    grant = (message.log_term, message.log_index) >= (core.log.last_term, core.log.last_index)
    if pre:
        grant = grant and message.term > core.term
        if grant:
            if evidence.is_pre_vote_premature(core, message.from_node):
                return
            evidence.on_pre_vote_granted(core, message.from_node)
    else:
        # A repeated request from the same candidate gets the same reply.
        grant = grant and core.vote in (0, message.from_node) and core.leader in (0, message.from_node)
        if grant:
            core.vote = message.from_node
            core.elapsed = 0
    core.send_message(
        MessageType.PRE_VOTE_REPLY if pre else MessageType.VOTE_REPLY,
        message.from_node,
        durable=True,
        term=message.term if grant else core.term,
        reject=not grant,
    )


def on_reply(core: RaftCore, message: Message) -> None:
    """Count a PRE_VOTE_REPLY or VOTE_REPLY. The caller has already dropped replies from earlier terms."""
    pre = message.type is MessageType.PRE_VOTE_REPLY
    if core.role is not (Role.PRE_CANDIDATE if pre else Role.CANDIDATE):
        return
    if pre and not message.reject and message.term != core.term + 1:
        return  # a reply to an earlier pre-vote
    core.votes.setdefault(message.from_node, not message.reject)
    count_votes(core)
