"""Decides from the cluster's state what has become of a change that got no response. Performs no I/O.

Membership changes and leadership transfers have no request id. A second copy could therefore undo what another
operator did after the first copy took effect.
"""

from __future__ import annotations

import enum

from raftstorage.proto import admin_pb2 as pb

ChangeRequest = pb.ChangeMembersRequest | pb.TransferLeaderRequest


class Outcome(enum.Enum):
    #: The requested state holds, and is committed.
    DONE = enum.auto()
    #: A membership change has yet to be committed or to leave joint consensus.
    PENDING = enum.auto()
    #: An election has discarded the change, so it can be sent again.
    LOST = enum.auto()
    #: The change may have failed, may still be running, or may have been reverted. It must not be sent again.
    UNKNOWN = enum.auto()


def decide_outcome(
    request: ChangeRequest,
    before: pb.StatusReply,
    sent_term: int,
    leader: pb.StatusReply,
    members: pb.MembersReply,
) -> Outcome:
    """Return the outcome of `request`.

    Args:
        request: The change.
        before: The leader's status before the change was first sent.
        sent_term: The term in which the change was last sent.
        leader: The status of the present leader.
        members: That leader's membership, read after `leader` and a read barrier.
    """
    if isinstance(request, pb.TransferLeaderRequest):
        if is_transferred(request, before, leader):
            return Outcome.DONE
    elif members.joint or members.index > leader.commit_index:
        return Outcome.PENDING
    elif _is_applied(request, before, members):
        return Outcome.DONE
    elif members.index > before.commit_index:
        return Outcome.UNKNOWN
    return Outcome.LOST if leader.term > sent_term else Outcome.UNKNOWN


def is_transferred(request: pb.TransferLeaderRequest, before: pb.StatusReply, leader: pb.StatusReply) -> bool:
    """Return whether the requested node leads, or any other node than before if the request names none."""
    return leader.node_id == request.to_node if request.to_node else leader.node_id != before.node_id


def _is_applied(request: pb.ChangeMembersRequest, before: pb.StatusReply, members: pb.MembersReply) -> bool:
    earlier = {before.node_id, *(each.node_id for each in before.peers if each.member_role)}
    roles = {each.node_id: each.role for each in members.members}
    removed = earlier - roles.keys()
    match request.WhichOneof("change"):
        case "promote":
            return roles.get(request.promote) == "voter"
        case "demote":
            return roles.get(request.demote) == "learner"
        case "remove":
            return request.remove in removed
        case "replace":
            return request.replace.old in removed and roles.get(request.replace.by) == "voter"
    address = request.add or request.add_learner  # a lost member may have the same address
    return any(each.address == address and each.node_id not in earlier for each in members.members)
