"""Validation and dispatch of messages from peers. Invalid messages are dropped before they change any state."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstorage.node.raft import election, follower, leader, snapshots
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.read_index import Read
from raftstorage.node.raft.types import EntryKind, Message, MessageType, Role

if TYPE_CHECKING:
    from raftstorage.node.raft.core import RaftCore


#: Exclusive upper bound on terms and indexes, so that no message from a peer can make them overflow 64 bits.
TERM_AND_INDEX_LIMIT = 1 << 62
#: The largest term increase accepted from one message. No node misses this many elections while it is down.
#: Without a limit, a single message could exhaust the range of terms.
MAX_TERM_JUMP = 1 << 32

LEADER_MESSAGES = frozenset(
    {MessageType.APPEND, MessageType.HEARTBEAT, MessageType.TIMEOUT_NOW, MessageType.SNAPSHOT}
)
VOTE_REQUESTS = frozenset({MessageType.PRE_VOTE, MessageType.VOTE})
#: Messages that are accepted only from members. The other types may come from a node that is not yet, or no
#: longer, in this node's view of the membership.
REPLIES = frozenset(
    {
        MessageType.PRE_VOTE_REPLY,
        MessageType.VOTE_REPLY,
        MessageType.APPEND_REPLY,
        MessageType.HEARTBEAT_REPLY,
        MessageType.READ_INDEX,
    }
)

_NEEDS_TERM = LEADER_MESSAGES | VOTE_REQUESTS


def step(core: RaftCore, message: Message) -> None:
    """Process a message from a peer. Invalid messages are ignored. May raise RaftInvariantError.

    The local configuration may be stale, so the sender need not be a member (thesis 4.2.2). Only messages that
    count toward a quorum must come from a member.
    """
    if message.to_node != core.node_id or message.from_node == core.node_id or not is_well_formed(message):
        return
    if message.type in REPLIES and message.from_node not in core.members:
        _on_removed_peer_reply(core, message)
        return
    if message.term > core.term + MAX_TERM_JUMP:
        return
    if message.term > core.term:
        if message.type in VOTE_REQUESTS and core.has_live_leader and not message.transfer:
            if message.type is MessageType.PRE_VOTE:
                core.evidence.ignored_pre_vote = message
            return  # the leader is alive; the sender may have been partitioned or removed (thesis 4.2.3)
        # Pre-votes and granted pre-vote replies carry a future term, which must not be adopted. A rejection
        # carries the sender's actual term.
        if message.type is not MessageType.PRE_VOTE and (
            message.type is not MessageType.PRE_VOTE_REPLY or message.reject
        ):
            core.become_follower(message.term, message.from_node if message.type in LEADER_MESSAGES else 0)
    elif message.term < core.term:
        _reject_stale_term(core, message)
        return
    _step_current(core, message)


def _on_removed_peer_reply(core: RaftCore, message: Message) -> None:
    """Handle a reply from a non-member. The reply can only update the progress of a recently removed peer."""
    leaver = core.removed_peers.get(message.from_node)
    if leaver is None or message.term != core.term:
        return
    if message.type is MessageType.APPEND_REPLY:
        leader.on_append_reply(core, message, leaver.peer)
    elif message.type is MessageType.HEARTBEAT_REPLY:
        leader.on_heartbeat_reply(core, message, leaver.peer)


def _reject_stale_term(core: RaftCore, message: Message) -> None:
    """Reject a message from an earlier term, so that the sender learns the current term (Raft paper 5.1)."""
    to = message.from_node
    match message.type:
        case MessageType.APPEND | MessageType.HEARTBEAT | MessageType.SNAPSHOT:
            core.send_message(MessageType.APPEND_REPLY, to, durable=True, reject=True, log_index=message.log_index)
        case MessageType.PRE_VOTE:
            core.send_message(MessageType.PRE_VOTE_REPLY, to, durable=True, reject=True)
        case MessageType.VOTE:
            core.send_message(MessageType.VOTE_REPLY, to, durable=True, reject=True)
        case MessageType.READ_INDEX:
            core.send_message(MessageType.READ_INDEX_REPLY, to, durable=True, reject=True, context=message.context)


def _step_current(core: RaftCore, message: Message) -> None:
    """Dispatch a message from the current term, or a pre-vote message for a later term."""
    match message.type:
        case MessageType.APPEND:
            if follower.accept_leader(core, message):
                follower.on_append(core, message)
        case MessageType.APPEND_REPLY:
            if core.role is Role.LEADER:
                leader.on_append_reply(core, message, core.peers[message.from_node])
        case MessageType.HEARTBEAT:
            if follower.accept_leader(core, message):
                follower.on_heartbeat(core, message)
        case MessageType.HEARTBEAT_REPLY:
            if core.role is Role.LEADER:
                leader.on_heartbeat_reply(core, message, core.peers[message.from_node])
        case MessageType.SNAPSHOT:
            if follower.accept_leader(core, message):
                snapshots.on_offer(core, message)
        case MessageType.PRE_VOTE | MessageType.VOTE:
            election.on_request(core, message)
        case MessageType.PRE_VOTE_REPLY | MessageType.VOTE_REPLY:
            election.on_reply(core, message)
        case MessageType.READ_INDEX:
            read = Read(message.from_node, message.context, 0)
            if core.role is Role.LEADER:
                core.reads.add(read.node, read.request)
            else:
                core.resolve_read(read, None)
        case MessageType.READ_INDEX_REPLY:
            if message.from_node == core.leader:
                core.local_reads.resolve_forwarded(message.context, None if message.reject else message.log_index)
        case MessageType.TIMEOUT_NOW:
            if follower.accept_leader(core, message) and core.can_campaign:
                election.campaign(core, pre=False, transfer=True)


def is_well_formed(message: Message) -> bool:
    """Return whether a correct peer could have sent this message.

    Numbers must be in range, no term may exceed the sender's term, entries must be consecutive, and membership
    entries must decode.
    """
    kind, sender, _, term, index, log_term, entries, commit, _, hint_index, hint_term, _, _, _ = message
    if not (
        1 <= sender < TERM_AND_INDEX_LIMIT
        and (term or kind not in _NEEDS_TERM)
        and 0 <= log_term <= term < TERM_AND_INDEX_LIMIT
        and 0 <= index < TERM_AND_INDEX_LIMIT
        and 0 <= commit < TERM_AND_INDEX_LIMIT
        and (hint_index == 0 == hint_term or (0 < hint_index < TERM_AND_INDEX_LIMIT and 0 < hint_term <= term))
    ):
        return False
    if kind is not MessageType.APPEND:
        return not entries and (kind is not MessageType.SNAPSHOT or bool(index and log_term))
    if (index == 0) != (log_term == 0):
        return False
    for entry in entries:
        index += 1
        if entry.index != index or not (log_term or 1) <= entry.term <= term:
            return False
        if entry.kind is EntryKind.MEMBERSHIP and not _is_membership(entry.data):
            return False
        log_term = entry.term
    return True


def _is_membership(data: bytes) -> bool:
    try:
        return bool(Membership.decode(data).members)
    except ValueError:
        return False
