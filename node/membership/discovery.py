"""Leader discovery for a node that has no contact with a leader.

The node asks other nodes for the leader, for the members' addresses, and whether it is still a member.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from raftstorage.node.datadir.identity import DirectoryError, NodeIdentity
from raftstorage.node.membership.join import LeaderStatus, find_leaders, identify_nodes
from raftstorage.node.membership.members import MembershipManager
from raftstorage.node.options import NodeOptions
from raftstorage.node.raft.membership import Membership
from raftstorage.node.replica.driver import Driver

log = logging.getLogger(__name__)

#: Interval between discovery attempts. A leader that has lost its majority steps down within this time.
DISCOVERY_INTERVAL_SECONDS = 2.0


async def discover_leader(
    options: NodeOptions,
    identity: NodeIdentity,
    driver: Driver,
    members: MembershipManager,
    dial: Callable[[Mapping[int, str]], None],
) -> None:
    """Query the other nodes whenever this node has no contact with a leader. Runs until the node stops.

    This handles three situations:

    - The node was removed while it was down. No leader contacts it any more, so it would wait forever. It fails
      with DirectoryError once a leader has reported the removal twice. One report is not enough, because a leader
      that was suspended and has since been deposed may not know of this node.
    - This node, or all nodes, restarted at different addresses. `dial` receives the members' addresses from the
      leader or, without a leader, from the nodes themselves. The handshakes then give the other nodes this node's
      address.
    - The cluster was recovered from another node's directory. The node fails with DirectoryError immediately.
      Otherwise, abandoned nodes that come back together could elect their own leader, and clients would use it.

    A node that learned of its removal while running does not exit. Its log and status say that it can be stopped.
    """
    removal_reports, has_seen_leader, logged_reason, warned = 0, False, "", False
    while True:
        has_seen_leader = has_seen_leader or driver.leader != 0
        knows_removal = has_seen_leader and driver.was_removed
        if knows_removal and not warned:
            log.warning("this node was removed from the cluster: stop its process")
        warned = knows_removal
        if driver.has_leader_contact or knows_removal:
            removal_reports = 0
        else:
            others = [address for node, address in members.addresses().items() if node != identity.node_id]
            applied = driver.applied_index  # read before the query: the leader may commit more meanwhile
            found = await find_leaders(tuple({*options.others, *others} - {""}), identity.cluster_id)
            addresses: dict[int, str] = {}
            removed_by = None
            # With two leaders, one may lead a recovered copy. Prefer the leader that lists this node as a member.
            for leader in sorted(found, key=lambda leader: not _is_member(identity, driver.membership, leader)):
                reason = distrust_reason(identity, driver.membership, applied, leader)
                if reason and reason != logged_reason:
                    logged_reason = reason
                    log.warning("%s", reason)
                if reason:
                    continue
                addresses = {each.node_id: each.address for each in leader.members}
                removed_by = None if _is_member(identity, driver.membership, leader) else leader
                break
            removal_reports = removal_reports + 1 if removed_by is not None else 0
            if removed_by is not None and (removal_reports > 1 or was_abandoned(driver.membership, leader)):
                driver.fail(removal_error(options, identity, driver.membership, removed_by))
            dial(addresses or await _find_member_addresses(options, identity, driver))
        await asyncio.sleep(DISCOVERY_INTERVAL_SECONDS)


def was_abandoned(mine: Membership, leader: LeaderStatus) -> bool:
    """Return whether a recovery has abandoned this node's timeline.

    This happens when the leader's cluster was recovered from another node's directory.
    """
    return (mine.timeline_id or leader.status.cluster_id) in leader.status.abandoned_timeline_ids


def _is_ancestor_timeline(mine: Membership, leader: LeaderStatus) -> bool:
    """Return whether the leader's timeline continues this node's timeline under a new id.

    This happens, for example, after the cluster was started from a copy of a data directory.
    """
    return (mine.timeline_id or leader.status.cluster_id) in leader.status.past_timeline_ids


def _is_member(identity: NodeIdentity, mine: Membership, leader: LeaderStatus) -> bool:
    """Return whether the leader lists this node as a member.

    After a timeline change, the directory id must match too.
    """
    member = next((each for each in leader.members if each.node_id == identity.node_id), None)
    return member is not None and (not _is_ancestor_timeline(mine, leader) or member.instance == identity.instance)


def distrust_reason(identity: NodeIdentity, mine: Membership, applied: int, leader: LeaderStatus) -> str:
    """Return why this leader cannot be trusted to say that the node was removed, or an empty string if it can.

    A different database can run under the same cluster id if the cluster was bootstrapped again or restored from
    an old copy. Its leader does not know this node, and must not make it exit. `applied` is this node's applied
    index.
    """
    theirs = leader.status
    if was_abandoned(mine, leader):
        return ""  # Trust this leader: an operator has abandoned the other nodes, even if they have more data.
    if _is_ancestor_timeline(mine, leader) and _is_member(identity, mine, leader):
        return ""  # this node will receive the new timeline id through the log
    if mine.timeline_id and theirs.timeline_id and mine.timeline_id != theirs.timeline_id:
        return (
            f"ignoring the leader at {leader.address}: it has timeline {theirs.timeline_id} and this node "
            f"has {mine.timeline_id}, so it is a different database"
        )
    # The leader's cluster never assigned this node's id. Distrust the leader even if it has since committed more
    # entries than this node.
    if 0 < theirs.highest_id < identity.node_id:
        return (
            f"ignoring the leader at {leader.address}: it has never had a node {identity.node_id}, so "
            "its cluster was bootstrapped again or restored from an older copy"
        )
    if theirs.commit_index < applied:
        return (
            f"ignoring the leader at {leader.address}: it has committed {theirs.commit_index} entries "
            f"and this node has applied {applied}, so its cluster was bootstrapped again or restored "
            "from an older copy"
        )
    return ""


def removal_error(
    options: NodeOptions, identity: NodeIdentity, mine: Membership, leader: LeaderStatus
) -> DirectoryError:
    """Return the fatal error for a node that is no longer a member."""
    where = f"{options.directory} belongs to node {identity.node_id}"
    if was_abandoned(mine, leader):
        return DirectoryError(
            f"{where} on timeline {mine.timeline_id or leader.status.cluster_id}, but the cluster was "
            f"recovered without it as timeline {leader.status.timeline_id}, led by {leader.address}. Join "
            "with an empty directory, and keep the old directory until you are sure that its data is "
            "not needed"
        )
    return DirectoryError(
        f"{where}, which was removed from the cluster: the directory can be deleted. Use an "
        "empty directory to join as a new member"
    )


async def _find_member_addresses(options: NodeOptions, identity: NodeIdentity, driver: Driver) -> dict[int, str]:
    """Return the members' addresses according to the membership.

    If a member responds only at the address given in `options`, that address is used instead.
    """
    answers = await identify_nodes(tuple({*driver.membership.addresses.values(), *options.others} - {""}))
    addresses = driver.membership.addresses
    for address, node in answers.items():
        member = driver.membership.member(node.node_id)
        if member is None or node.cluster_id != identity.cluster_id or member.instance not in ("", node.instance):
            continue
        if answers.get(member.address) != node:
            addresses[member.node_id] = address
    return addresses
