"""Decides which of two sites a client should use, based on what their nodes report. Performs no I/O."""

from __future__ import annotations

from typing import NamedTuple

from raftstorage.proto import storage_pb2 as pb


class Site(NamedTuple):
    """A cluster, as described by one of its nodes."""

    database_id: str
    leader: pb.Leader

    @property
    def role(self) -> pb.SiteRole:
        return self.leader.site_role

    @property
    def has_role(self) -> bool:
        """Whether the node reported a site role: the cluster has another site, or took part in a takeover."""
        return self.leader.HasField("site_role")

    @property
    def lineage(self) -> pb.Lineage:
        return self.role.lineage

    @property
    def origin(self) -> str:
        """The timeline id of the database's first site, which all sites of the database share."""
        return self.lineage.origin or self.leader.timeline_id

    @property
    def names(self) -> set[str]:
        """All current and earlier ids by which this site knows the database."""
        return {self.lineage.origin, self.leader.timeline_id, *self.leader.past_timeline_ids} - {""}

    @property
    def timeline_ids(self) -> set[str]:
        """The current and earlier timeline ids of this cluster. Other sites of the database have their own."""
        return {self.leader.timeline_id, *self.leader.past_timeline_ids} - {""}

    @property
    def generation(self) -> int:
        """The promotion time of the primary site whose transactions this site has. 0 for the first primary."""
        return self.lineage.other_promoted_at if self.role.replication_id else self.lineage.promoted_at

    @property
    def accepts_writes(self) -> bool:
        return not (self.role.replication_id or self.role.is_fenced)

    def newer_of(self, reported: Site) -> Site:
        """Return `reported`, unless it describes this same cluster and comes from a lagging node."""
        is_lagging = self.database_id == reported.database_id and reported._freshness() < self._freshness()
        return self if is_lagging else reported

    def _freshness(self) -> tuple[int, bool, set[str]]:
        """Return a value that only increases as a site changes its role or its timeline.

        A site accepts writes, is then fenced or becomes a secondary, and accepts writes again only after a later
        promotion. A node that is joining or lagging knows only a subset of the timelines, and sets compare by
        inclusion.
        """
        return (
            max(self.lineage.promoted_at, self.lineage.other_promoted_at),
            not self.accepts_writes,
            self.timeline_ids,
        )


def is_successor(theirs: Site, mine: Site | None) -> bool:
    """Return whether a client should switch from the site `mine` to `theirs`.

    `mine` is None if the client has never reached its own site. Only a promotion makes a client switch, because an
    unresponsive site may still accept writes from other clients.
    """
    if not theirs.accepts_writes:
        return False
    if mine is None:
        return theirs.lineage.promoted_at > 0
    if theirs.database_id == mine.database_id or not theirs.names & mine.names:
        return False
    if mine.role.replication_id:
        return theirs.lineage.promoted_at >= mine.lineage.other_promoted_at
    return theirs.lineage.promoted_at > mine.lineage.promoted_at


def is_unrelated(theirs: Site, mine: Site) -> bool:
    """Return whether the two sites are known to hold different databases."""
    is_known = bool(mine.lineage.origin if mine.role.replication_id else mine.names)
    return is_known and bool(theirs.names) and not theirs.names & mine.names


def preserves_history(theirs: Site, mine: Site) -> bool:
    """Return whether everything that a client received from `mine`, including oids, is still valid on `theirs`.

    `theirs` must be a successor of `mine` (see `is_successor`).
    """
    if mine.role.replication_id and theirs.lineage.promoted_at == mine.lineage.other_promoted_at:
        return True
    return theirs.lineage.is_lossless and theirs.lineage.other_promoted_at == mine.generation
