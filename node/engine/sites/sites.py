"""The replicated site role: whether this cluster is the primary site, a secondary site, or fenced.

A secondary site commits only the transactions replicated from the primary site, and replays the primary's packs.
Every command is validated against the replicated state alone, so a stale or lagging replication process cannot do
harm.
"""

from __future__ import annotations

from raftstorage.node.engine.copies.epochs import Epochs
from raftstorage.node.engine.copies.subscriptions import Subscriptions
from raftstorage.node.engine.filling import store_filling
from raftstorage.node.engine.packing.pack import Packs
from raftstorage.node.engine.schema import SITE_ROLE_KEY, seal, unseal
from raftstorage.node.engine.state import EngineState
from raftstorage.node.engine.store.kv import Change
from raftstorage.node.engine.types import Z64, ApplyResult
from raftstorage.proto import (
    GAPS_LEVEL,
    LINEAGE_LEVEL,
    MAX_SITE_ERROR_CHARS,
    OID_SKIP_LEVEL,
    SITES_LEVEL,
    SOURCE_SWITCH_LEVEL,
)
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.oids import skip_oids
from raftstorage.proto.site_role import SiteRole, get_readable_from, get_replication_error
from raftstorage.proto.sites import SITE_SUBSCRIBER_PREFIX, is_backup

#: Maximum length of a site's address list, in characters.
MAX_SITE_ADDRESS_LENGTH = 1000
#: The largest value that `Lineage.promoted` can hold.
MAX_PROMOTION_TIME = (1 << 64) - 1


class Sites:
    """Applies the commands that change the role of this site, and decides whether the site accepts writes."""

    def __init__(self, state: EngineState, subscriptions: Subscriptions, packs: Packs, epochs: Epochs) -> None:
        self._state = state
        self._subscriptions = subscriptions
        self._packs = packs
        self._epochs = epochs
        #: Reads are possible only from this tid on. Copied from the site role, because every read needs it.
        self.readable_from = b""
        #: True if there is no other site. Derived from the site role, because every commit needs it.
        self.is_standalone = True

    def reload(self) -> None:
        """Load the site role from a newly opened store."""
        sealed = self._state.store.get("meta", SITE_ROLE_KEY)
        self._set_role(
            SiteRole() if sealed is None else SiteRole.FromString(unseal("meta", SITE_ROLE_KEY, sealed))
        )

    def _set_role(self, role: SiteRole) -> None:
        readable_from = get_readable_from(role)
        self._state.site_role, self.readable_from, self.is_standalone = role, readable_from, not role.site

    @property
    def is_readable(self) -> bool:
        """Whether this site has a consistent state to read.

        If the primary site packed data that this site had not replicated yet, this site is unreadable until it has
        replicated up to the tid of that pack. The same holds up to the end of a gap in the primary site's history.
        """
        return self.readable_from <= self._state.last_tid

    @property
    def is_unused(self) -> bool:
        """Whether the database has no transaction, role or secondary site. A replicator then makes it follow."""
        return (
            self._state.last_tid == Z64
            and not self._state.site_role.heard
            and not any(name.startswith(SITE_SUBSCRIBER_PREFIX) for name in self._subscriptions.by_name)
        )

    def write_rejection(self, transaction: pb.Transaction) -> str:
        """Return why the site role forbids committing `transaction`, or "" if the role allows it."""
        role, following = self._state.site_role, transaction.following
        if following == role.following and not role.stopped:
            return ""
        if role.stopped:
            return (
                f"this cluster is fenced and read-only: write to {role.site} instead. If that site also "
                "rejects writes, its promotion was interrupted: run `raftstorage promote` there again"
            )
        if not role.following:
            # Below SITES_LEVEL, members with older software would commit the transaction. All replicas must agree,
            # so this node must accept it too.
            is_enforced = self._state.supports_level(SITES_LEVEL)
            return (
                "cannot accept replicated data: the cluster is no longer a secondary site" if is_enforced else ""
            )
        if is_backup(role.site):
            # Tenants get this message too, so it omits the backup's location.
            return "this cluster replicates from a backup and is read-only: write to the cluster that is backed up"
        return f"this cluster is a secondary site and is read-only: write to {role.site}"

    def apply_missed_pack(self, index: int, changes: list[Change]) -> None:
        """Apply a pack that the primary site ran without waiting for this site.

        States before the pack are incomplete on this site, so they must become unreadable immediately.
        """
        if self._state.supports_level(LINEAGE_LEVEL) and not self._state.site_role.is_gap:
            pack_id = self._state.site_role.following[:8] + self.readable_from
            self._packs.apply_pack(index, pb.PackCommand(pack_id=pack_id, tid=self.readable_from), changes)

    def record_missing_id(self, tid: bytes, changes: list[Change]) -> None:
        if self._state.site_role.HasField("lineage"):
            role = SiteRole()
            role.CopyFrom(self._state.site_role)
            role.lineage.without_ids = tid
            self._store_role(role, changes)

    def apply_site_command(self, index: int, command: pb.StandCommand, changes: list[Change]) -> ApplyResult:
        request, role = command.stand, SiteRole()
        role.CopyFrom(self._state.site_role)
        outcome = ApplyResult(index, pack=self._state.pack)
        kind = request.WhichOneof("news")
        if kind is None:
            return ApplyResult(index, rejection="unknown site request type: this version does not support it")
        is_stale = request.following not in (b"", role.following) and (role.following or role.stopped)
        if is_stale and self._state.supports_level(LINEAGE_LEVEL):
            return ApplyResult(
                index, rejection="stale request: the cluster has since been fenced or has restarted replication"
            )
        if (
            kind == "follow"
            and role.following
            and not request.follow.history
            and self._state.supports_level(LINEAGE_LEVEL)
        ):
            return outcome
        if kind in ("follow", "open", "stop"):
            rejection = getattr(self, f"_{kind}")(getattr(request, kind), role)
            has_position = request.follow.HasField("position")  # removed by `parse_older_command` below its level
            if has_position:
                rejection = rejection or self._epochs.source_rejection(request.follow.position)
            if rejection:
                return ApplyResult(index, rejection=rejection)
            role.tenant = self._next_tenant(command, role)
            if kind == "open" and self._state.site_role.following:
                store_filling(self._state, False, changes)
            if role.following != self._state.site_role.following:
                self._epochs.end_epoch(changes)
            if has_position:
                self._epochs.adopt_source(request.follow.position, changes)
            if self._state.supports_level(LINEAGE_LEVEL):
                role.lineage.CopyFrom(self._next_lineage(command))
                if role.stopped or self._state.site_role.following not in (b"", role.following):
                    outcome = self._stop_gc(index, changes)
        elif kind == "told":
            if not role.site or role.following or role.stopped or request.told != role.takeover:
                return outcome
            role.site = role.tenant = ""
        elif not role.following:
            return ApplyResult(index, rejection="the cluster is not a secondary site")
        elif kind == "source":
            if rejection := self._epochs.source_rejection(request.source.position):
                return ApplyResult(index, rejection=rejection)
            self._epochs.adopt_source(request.source.position, changes)
            if request.source.has_packs:
                self._epochs.record_pack_steps(request.source.position.pack_steps, changes)
        elif kind == "pack":
            if not self._is_new_event(request.pack):
                return outcome
            role.packs = request.pack.number or role.packs
            self._epochs.record_pack_steps(request.pack.pack_steps, changes)
            outcome = self._apply_pack_event(index, request.pack, changes)
        else:
            role.complete = max(role.complete, request.reached.complete)
            role.behind = request.reached.behind
            readable_from, error = get_readable_from(request.reached), get_replication_error(request.reached)
            if readable_from > self._state.last_tid and self._state.supports_level(GAPS_LEVEL):
                has_pending_pack = not (self.is_readable or role.is_gap)
                role.is_gap = request.reached.is_gap and not has_pending_pack
            # The stored role has the protocol's names for these two fields.
            role.whole_from = max(role.whole_from, readable_from)
            role.trouble = error[:MAX_SITE_ERROR_CHARS] if self._state.supports_level(LINEAGE_LEVEL) else ""
        role.heard = command.stamp
        self._store_role(role, changes)
        return outcome

    def _store_role(self, role: SiteRole, changes: list[Change]) -> None:
        self._set_role(role)
        changes.append(("meta", SITE_ROLE_KEY, seal(role.SerializeToString(deterministic=True))))

    def _follow(self, request: pb.Follow, role: SiteRole) -> str:
        """Update `role` to replicate from another site. Returns the reason for a rejection, or "" on success."""
        if len(request.following) != 16 or not 0 < len(request.site) <= MAX_SITE_ADDRESS_LENGTH:
            return "invalid follow request: the replication id or the site address is missing or malformed"
        if request.expected_last_tid not in (b"", self._state.last_tid) and self._state.supports_level(
            SOURCE_SWITCH_LEVEL
        ):
            return f"cannot switch the source while {role.site} still delivers transactions: stop its follower"
        if not role.following and not role.stopped and self._state.last_tid != Z64:
            return "the cluster has transactions of its own: only an empty cluster can become a secondary site"
        if role.stopped and self._state.last_tid > role.common:
            return (
                f"the cluster has transactions after {role.common.hex()} that {role.site} does not "
                "have: use an empty cluster as the secondary site, and keep this cluster until those "
                "transactions are no longer needed"
            )
        if role.stopped and self._state.supports_level(LINEAGE_LEVEL):
            unreplicated_events = self._subscriptions.pack_events(role.common, role.packs)
            if any(event.oids for event in unreplicated_events):
                return (
                    f"a pack on this cluster removed garbage objects that {role.site} still has and may "
                    "refer to again: use an empty cluster as the secondary site"
                )
        # Start from a clean role, because nothing is known about the source's timeline yet.
        if not role.following:
            role.Clear()
            role.following = request.following
        elif role.history not in ("", request.history) and self._state.supports_level(SOURCE_SWITCH_LEVEL):
            # Each source site numbers its own pack events, so the count restarts. Changing the `following` id
            # rejects any requests that still replicate from the previous source.
            role.following, role.packs = request.following, 0
        role.site, role.history = request.site, request.history
        return ""

    def _open(self, request: pb.Open, role: SiteRole) -> str:
        """Update `role` to accept writes. Returns the reason for a rejection, or "" on success."""
        if not role.following and not role.stopped:
            return "" if request.takeover in (b"", role.takeover) else "the cluster already accepts writes"
        if not self.is_readable:
            return (
                "this site has no consistent state yet: the primary site packed data before it was replicated here"
            )
        # A source that is being filled refuses the fence of a switchover. Older commands leave the state set here.
        if role.following and self._state.is_filling and not request.told:
            return (
                "the database is being filled: an import or restore at its source has not finished. If the source "
                "is lost, run `raftstorage end-copy` here to keep what was replicated"
            )
        if role.following and len(request.takeover) != 16:
            return "invalid promotion request: the takeover id is missing or malformed"
        site = "" if role.stopped or request.told else role.site
        takeover = request.takeover or role.takeover
        common = role.common if role.stopped else self._state.last_tid
        packs = role.packs if site and self._state.supports_level(LINEAGE_LEVEL) else 0
        role.CopyFrom(SiteRole(site=site, takeover=takeover, common=common, packs=packs))
        return ""

    def _stop(self, request: pb.Stop, role: SiteRole) -> str:
        """Update `role` to fence this site. Returns the reason for a rejection, or "" on success."""
        if len(request.takeover) != 16 or not 0 < len(request.site) <= MAX_SITE_ADDRESS_LENGTH:
            return "invalid fence request: the takeover id or the site address is missing or malformed"
        common, has_lineage = request.common or self._state.last_tid, self._state.supports_level(LINEAGE_LEVEL)
        packs = request.packs if request.common else self._subscriptions.last_event_number or 0
        if has_lineage and 0 < request.promoted <= min(role.lineage.other, role.lineage.promoted):
            return "stale fence request: the cluster was promoted again after this takeover"
        is_rival = role.stopped and not request.common and request.site != role.site
        if is_rival and self._state.supports_level(
            SOURCE_SWITCH_LEVEL
        ):  # Older `promote` commands do not check this.
            return f"the cluster is already fenced for {role.site}, which is the primary site or becoming it"
        # The site may already be fenced, and the promotion that fenced it may have continued without receiving
        # this site's response.
        if role.stopped and has_lineage:
            common, packs = min(common, role.common), min(packs, role.packs)
        elif role.stopped and request.takeover == role.takeover:
            return ""
        elif role.following:
            return f"cannot fence the cluster: it is a secondary site of {role.site}"
        elif request.takeover == role.takeover:
            return "stale fence request: the cluster was reopened for writes after this takeover"
        elif self._state.is_filling and not request.common:  # the other site could not be promoted
            return "cannot fence the cluster: the database is being filled by an import or restore"
        stopped = SiteRole(site=request.site, stopped=True, takeover=request.takeover, common=common)
        stopped.packs = packs if has_lineage else 0
        role.CopyFrom(stopped)
        return ""

    def _next_tenant(self, command: pb.StandCommand, role: SiteRole) -> str:
        """Return `SiteRole.tenant` for the new `role`: the latest caller that named the other site decides."""
        if not role.site:
            return ""
        is_named = role.site in (command.stand.follow.site, command.stand.stop.site)
        return command.tenant if is_named else self._state.site_role.tenant

    def _next_lineage(self, command: pb.StandCommand) -> pb.Lineage:
        """Return the lineage after an accepted Follow, Open or Stop. Call this before the new role is stored."""
        request, before, lineage = command.stand, self._state.site_role, pb.Lineage()
        lineage.CopyFrom(before.lineage)
        # Replication began at a feature level that did not record a lineage.
        if before.following and not before.HasField("lineage"):
            lineage.origin, lineage.without_ids = before.history, self._state.last_tid
        if request.HasField("follow"):
            lineage.origin, lineage.other = (
                request.follow.origin or request.follow.history,
                request.follow.promoted,
            )
        elif request.HasField("stop"):
            lineage.other, lineage.oids = max(lineage.other, request.stop.promoted), self._state.next_oid
        elif before.following or before.stopped:
            lineage.promoted = min(max(command.stamp, lineage.promoted + 1, lineage.other + 1), MAX_PROMOTION_TIME)
            lineage.whole = bool(before.following and request.open.told and request.open.oids)
            if lineage.whole:
                self._state.next_oid = max(self._state.next_oid, request.open.oids)
            elif before.following and self._state.supports_level(OID_SKIP_LEVEL):
                self._state.next_oid = skip_oids(self._state.next_oid, request.open.takeover)
        return lineage

    def _stop_gc(self, index: int, changes: list[Change]) -> ApplyResult:
        """End garbage collection when the site role changes, and leave the remaining garbage to the next pack.

        From now on, the primary site may create new references to the remaining garbage objects without the other
        site's knowledge.
        """
        self._packs.apply_collect(index, pb.CollectCommand(pack_id=self._state.pack.pack_id, last=True), changes)
        return ApplyResult(index, pack=self._state.pack)

    def apply_local_pack(self, index: int, command: pb.PackCommand, changes: list[Change]) -> ApplyResult:
        """Apply a pack requested on this site, unless the site was made read-only after the leader accepted it."""
        if (reason := self.write_rejection(pb.Transaction())) and self._state.supports_level(LINEAGE_LEVEL):
            return ApplyResult(index, rejection=reason, is_read_only=True)
        return self._packs.apply_pack(index, command, changes)

    def _is_new_event(self, event: pb.PackEvent) -> bool:
        """Return whether a replicated pack event has yet to be applied on this site."""
        if event.number or not self._state.supports_level(LINEAGE_LEVEL):
            return event.number > self._state.site_role.packs
        return event.after == self._state.last_tid

    def _apply_pack_event(self, index: int, event: pb.PackEvent, changes: list[Change]) -> ApplyResult:
        """Replay a pack event from the primary site: the start of a pack, or a batch of collected garbage."""
        if not event.oids and event.last != event.collect:
            pack_id = self._state.site_role.following[:8] + (
                event.number.to_bytes(8, "big") if event.number else event.tid
            )
            return self._packs.apply_pack(
                index, pb.PackCommand(pack_id=pack_id, tid=event.tid, collect=event.collect), changes
            )
        garbage = b"".join(sorted(event.oids))
        found = pb.CollectCommand(pack_id=self._state.pack.pack_id, oids=garbage, last=event.last)
        return self._packs.apply_collect(index, found, changes)._replace(rejection="", pack=self._state.pack)
