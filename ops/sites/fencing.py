"""Fencing: making a primary site refuse writes, in favour of exactly one successor.

The right to accept writes passes from site to site. A site that accepts writes is fenced by a
compare-and-set in its own Raft log, and the fence records which cluster it is for. Only that
cluster may then be promoted without force, and only once.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.calls.admin import SiteRoleRefused, get_site_role, set_site_role
from raftstorage.client.errors import ClusterError
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.addresses import join_database
from raftstorage.proto.databases import is_default_name
from raftstorage.proto.sites import is_backup

#: The prefix of a fence id that identifies the successor cluster. Older releases use 16 random bytes as the id.
_FENCE_ID_MARKER = b"for"
_CLUSTER_HASH_BYTES = 6


class NotPrimary(SiteRoleRefused):
    """A site cannot pass on the right to accept writes, because another site has it.

    `next_site` is the site that it replicates from or was fenced for. `is_trusted` is False if a tenant chose it.
    """

    def __init__(self, address: str, role: pb.SiteRole) -> None:
        relation = "was fenced for" if role.is_fenced else "replicates from"
        super().__init__(f"{address} {relation} {role.site}")
        self.next_site = role.site
        self.is_trusted = not role.tenant


def describe_distrust(cluster: Cluster, role: pb.SiteRole) -> str:
    """Return why a command must not open `role.site` unless the operator names it, or "" if it may.

    Any writer of a database can store a location, and the command would open it with the operator's credentials.
    """
    if role.tenant:
        return f"it was stored by {role.tenant!r}, whose roles are limited to single databases"
    if role.replication_id and not role.source_timeline_id and not is_default_name(cluster.limits.database):
        return "nothing was ever replicated from it"
    return ""


def require_switchover_source(site: Cluster, target: Cluster, address: str) -> pb.SiteRole:
    """Return the role of `site`. Raise NotPrimary unless it accepts writes or has an unused fence for `target`."""
    role = get_site_role(site)
    if role.replication_id:
        raise NotPrimary(address, role)
    if role.is_fenced:
        is_used = get_site_role(target).lineage.promoted_at > role.lineage.promoted_at
        if is_used or not is_fenced_for(role, target):
            raise NotPrimary(address, role)
    return role


def fence_after_failover(old: Cluster, new: Cluster, role: pb.SiteRole) -> None:
    """Fence `old` for `new`, which was promoted by force and has the given `role`."""
    fence = pb.Fence(
        takeover_id=fence_id(new, role.takeover_id), site=addresses_of(new), common_tid=role.common_tid
    )
    fence.promoted_at, fence.last_pack_event = role.lineage.promoted_at, role.last_pack_event
    set_site_role(old, pb.SiteRequest(fence=fence))


def is_fenced_for(role: pb.SiteRole, cluster: Cluster) -> bool:
    """Return whether the fenced site with this `role` was fenced for `cluster`."""
    if role.takeover_id.startswith(_FENCE_ID_MARKER):
        return role.takeover_id.startswith(_fence_id_prefix(cluster))
    return not set(role.site.split(",")).isdisjoint(addresses_of(cluster).split(","))


class FoundSite(NamedTuple):
    """A site, whether it confirmed that it accepts writes, and whether a command may open it unasked."""

    address: str
    is_confirmed: bool = False
    is_trusted: bool = True


def find_primary(address: str, connect: Callable[[str], Cluster]) -> FoundSite:
    """Follow fences and replication sources, starting at `address`, to the site that accepts writes.

    The path also ends at a backup, at an unreachable site, at a location that a tenant stored, and at a site whose
    promotion is incomplete.
    """
    visited: set[str] = set()  # cluster ids
    with suppress(ClusterError, ValueError):
        while not is_backup(address):
            cluster = connect(address)
            role = get_site_role(cluster)
            if not (role.replication_id or role.is_fenced):
                return FoundSite(address, is_confirmed=True)
            if cluster.database_id in visited:
                # A fenced site points to its successor, which still replicates from it.
                return FoundSite(role.site if role.is_fenced else address)
            if describe_distrust(cluster, role):
                return FoundSite(role.site, is_trusted=False)
            visited.add(cluster.database_id)
            address = role.site
    return FoundSite(address)


def addresses_of(cluster: Cluster) -> str:
    """Return the voters' addresses, comma-separated, or else the addresses used to connect to the cluster.

    For a named database, the result ends in /NAME.
    """
    voters = [each.address for each in cluster.limits.leader.members if not each.learner]
    return join_database(",".join(filter(None, voters)) or ",".join(cluster.addresses), cluster.limits.database)


def fence_id(cluster: Cluster, takeover_id: bytes) -> bytes:
    """Return the 16 bytes that a fenced site stores. They identify the successor even if its addresses change."""
    prefix = _fence_id_prefix(cluster)
    return prefix + takeover_id[len(prefix) :]


def _fence_id_prefix(cluster: Cluster) -> bytes:
    return _FENCE_ID_MARKER + hashlib.sha256(cluster.database_id.encode()).digest()[:_CLUSTER_HASH_BYTES]
