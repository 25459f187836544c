"""Decides when a client moves to its other site, and what it must give up there.

`routing/sites.py` has the rules. Use this module only on the event loop thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import NamedTuple

from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue
from raftstorage.client.cluster.streams.session import Connection
from raftstorage.client.cluster.streams.site_watcher import OtherSite, SiteWatcher
from raftstorage.client.routing.balancer import ReplicaTable
from raftstorage.client.routing.history import ClientHistory
from raftstorage.client.routing.sites import Site, is_successor, is_unrelated, preserves_history
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64

log = logging.getLogger(__name__)


class Promotion(NamedTuple):
    """The promoted site that the client must switch to: how to reach it, and what its nodes report."""

    other: OtherSite
    site: Site


class Loss(NamedTuple):
    """The new site has the client's transactions only up to `common`. See `ClientHistory.record_rollback`."""

    common: bytes
    has_ids: bool


class SiteSwitch:
    """Tracks the site that the client uses, and the other site if there is one.

    A switch has three steps: `find_promotion`, `adopt` and `arrive`. `Replicas` replaces its connections between
    them. `create_watcher` returns a watcher that is not started yet.

    Attributes:
        current: The client's site, or None until a node is connected.
        tid_at_arrival: The latest tid when the client started using that site.
    """

    def __init__(
        self,
        table: ReplicaTable,
        history: ClientHistory,
        invalidations: InvalidationQueue,
        other: OtherSite | None,
        create_watcher: Callable[[OtherSite], SiteWatcher],
    ) -> None:
        self.current: Site | None = None
        self.tid_at_arrival = Z64
        self._table = table
        self._history = history
        self._invalidations = invalidations
        self._create_watcher = create_watcher
        self._watcher = None if other is None else create_watcher(other)
        self._last_primary: Site | None = None  # the site's state when it last accepted writes and allocated oids
        self._has_warned = False

    def start_watching(self, known: Site | None) -> None:
        """Connect to the other site. See `SiteWatcher.start`."""
        if self._watcher is not None:
            self._watcher.start(known)

    @property
    def has_other_site(self) -> bool:
        return self._watcher is not None

    @property
    def other_connections(self) -> Sequence[Connection]:
        return () if self._watcher is None else self._watcher.connections

    @property
    def lacks_primary(self) -> bool:
        """Whether the client has two sites, and uses one that is fenced or secondary."""
        return self._watcher is not None and (site := self.current) is not None and not site.accepts_writes

    def is_other_site_probed(self) -> bool:
        """Return whether the other site has responded or is unreachable. True if no other site is configured."""
        return self._watcher is None or self._watcher.is_probed

    def describe_other_site(self) -> str:
        """Return a suffix for an error message that says why the client has not switched to the other site."""
        if self._watcher is None:
            return ""
        where = ",".join(self._watcher.other.addresses)
        return f"; the other site, {where}, " + ("was not promoted" if self._watcher.site else "does not respond")

    def record_report(self, leader: pb.Leader) -> None:
        """Record what a node of the client's site reports."""
        reported = Site(self._history.database_id, leader)
        self.current = reported if self.current is None else self.current.newer_of(reported)
        if self.current.accepts_writes:
            self._last_primary = self.current

    def find_promotion(self) -> Promotion | None:
        """Return the other site if the client must switch to it. Warn once if it holds another database."""
        watcher = self._watcher
        if watcher is None or watcher.site is None:
            return None
        # The client cannot know which site was promoted last until its own site has responded or is found
        # unreachable.
        if self.current is None and not all(each.last_error for each in self._table.replicas.values()):
            return None
        mine, theirs = self.current, watcher.site
        if is_successor(theirs, mine) or (
            self._is_empty_cluster() and theirs.accepts_writes and watcher.has_transactions
        ):
            return Promotion(watcher.other, theirs)
        if mine is not None and watcher.has_transactions and is_unrelated(theirs, mine) and not self._has_warned:
            self._has_warned = True
            log.warning(
                "other_site %s holds a different database; the client will not switch to it",
                ",".join(watcher.other.addresses),
            )
        return None

    def _is_empty_cluster(self) -> bool:
        """Return whether the client, while opening, has connected to an empty cluster.

        Such a cluster is a new or replacement site that is about to replicate from the other site.
        """
        if self.current is None or self.current.has_role or self._history.is_started:
            return False
        connected = self._table.connected()
        return bool(connected) and max(replica.applied_tid for replica in connected) == Z64

    def adopt(self, promotion: Promotion) -> Loss | None:
        """Take the new site's ids. Return None if everything that the client has seen is still valid there."""
        mine, theirs = self.current, promotion.site
        history = self._history
        # If the client never reached its own site, keep the cache file's timeline id, so that the nodes can check
        # it.
        if mine is not None:
            history.database_id = theirs.database_id
            history.timeline_id = theirs.leader.timeline_id
        where = ",".join(promotion.other.addresses)
        has_ids = theirs.lineage.ids_differ_until <= self.tid_at_arrival
        if (
            mine is None
            or not history.is_started
            or (has_ids and preserves_history(theirs, self._last_primary or mine))
        ):
            level = logging.WARNING if history.is_started else logging.INFO
            log.log(level, "switching to the primary site %s", where)
            return None
        seen = self._invalidations.latest
        # If the role reports no common tid, assume that nothing is missing: a primary site has every transaction
        # that its secondary site has served.
        common = theirs.role.common_tid or seen
        gone = ""
        if seen > common:
            gone = f"; later transactions that this client has seen, up to {seen.hex()}, are missing there"
        log.warning("switching to site %s, which was promoted at transaction %s%s", where, common.hex(), gone)
        return Loss(common, has_ids)

    def arrive(self, site: Site, left: OtherSite) -> None:
        """Make `site` the client's own, and the site that the client has `left` the other."""
        self.current = self._last_primary = site
        self._watcher = self._create_watcher(left)
        self.tid_at_arrival = self._invalidations.latest
