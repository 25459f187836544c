"""Decides which nodes a client must leave, because they were removed or replaced. There is no I/O here.

A node is identified by its id. A replaced node can keep running, and keep its connections, while its address
already names its successor. A client has one connection per address, so it would never reach that successor.

Only the latest reports of the nodes that respond now count, and no verdict is remembered. A removal that is lost
with its leader, or undone by a restore, therefore locks no member out.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from raftstorage.proto import storage_pb2 as pb


class MemberReport(NamedTuple):
    """What the node `sender_id` has last said about its cluster.

    Attributes:
        addresses: The members' advertised addresses, by node id. Empty if the node is only joining.
        timelines: The node's timeline ids, ending with the current id, which is "" if there is none yet.
        is_unconfirmed: The node may have transactions that a restore of the other nodes has discarded. Either it
            says so in `Leader.is_unconfirmed`, or it has known no leader since the client connected.
    """

    sender_id: int = 0
    term: int = 0
    leader_id: int = 0
    addresses: Mapping[int, str] = {}
    timelines: tuple[str, ...] = ("",)
    is_unconfirmed: bool = False

    @classmethod
    def from_message(cls, sender_id: int, leader: pb.Leader, previous: MemberReport | None = None) -> MemberReport:
        """Return the report in `leader`. `previous` is the same session's last report, or None in a handshake."""
        addresses = {member.node_id: member.address for member in leader.members}
        timelines = (*leader.past_timeline_ids, leader.timeline_id)
        was_unconfirmed = previous is None or previous.is_unconfirmed
        is_unconfirmed = leader.is_unconfirmed or (was_unconfirmed and not leader.node_id)
        return cls(sender_id, leader.term, leader.node_id, addresses, timelines, is_unconfirmed)


def is_former_member(own: MemberReport, reports: Iterable[MemberReport]) -> bool:
    """Return whether the sender of `own` was removed or replaced, given the `reports` of the responsive nodes.

    The latest term's reports decide, and among them the leader's report alone, if the client has it. A leader that
    removes itself stays a member until it steps down.
    """
    node = own.sender_id
    usable = [each for each in (own, *reports) if each.addresses and own.timelines[-1] in ("", *each.timelines)]
    term = max(each.term for each in (own, *usable))
    current = [each for each in usable if each.term == term]
    for each in current:
        if each.sender_id == each.leader_id:
            return node != each.leader_id and (node not in each.addresses or _is_replaced_by_leader(node, each))
    return any(_is_removed(node, each) or _is_replaced_by_leader(node, each) for each in current)


def _is_removed(node: int, report: MemberReport) -> bool:
    """Return whether a follower's report shows that `node` was removed.

    A follower may not know of a new member yet. But ids only grow, so a list with a higher id is recent enough.
    """
    return node not in report.addresses and (node == report.sender_id or node < max(report.addresses))


def _is_replaced_by_leader(node: int, report: MemberReport) -> bool:
    """Return whether the leader has taken over the address of `node`, whose removal is still to come."""
    address = report.addresses.get(node)
    return bool(address) and node < report.leader_id and address == report.addresses.get(report.leader_id)
