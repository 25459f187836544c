"""The oracle: records every transaction of every site, even if packed away, and checks what each site contains."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.reads.reader import MAX_ID
from raftstorage.node.engine.types import Pack, PackedError, ScanPosition, append_page
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, next_tid

from tests.simulation.records import referenced_oids
from tests.simulation.world import Violation, World

ALL_BYTES = 1 << 20


class Revision(NamedTuple):
    """A revision of an object. `data` is None for a deletion."""

    serial: bytes
    data: bytes | None
    blob: bytes | None = None


@dataclass(eq=False)
class DatabaseState:
    """A transaction, and the state of the database after it. `previous` is None for the empty database."""

    tid: bytes = Z64
    previous: DatabaseState | None = None
    transaction_id: bytes = b""
    records: dict[bytes, Revision] = field(default_factory=dict)
    state: dict[bytes, Revision] = field(default_factory=dict)

    def ancestors(self) -> Iterator[DatabaseState]:
        """Yield this state and all earlier states, newest first."""
        db_state: DatabaseState | None = self
        while db_state is not None:
            yield db_state
            db_state = db_state.previous

    def descends_from(self, other: DatabaseState) -> bool:
        return next(each for each in self.ancestors() if each.tid <= other.tid) is other

    def reachable(self) -> list[bytes]:
        found = [Z64] if self.state else []
        for oid in found:
            found += [each for each in referenced_oids(self.state[oid].data or b"") if each not in found]
        return found


@dataclass
class SiteState:
    """A site's state as of its latest log entry. `promotions` has its last transaction at each promotion."""

    name: str
    last: DatabaseState
    role: pb.SiteRole = field(default_factory=pb.SiteRole)
    pack: Pack = field(default_factory=Pack)
    collected_after: DatabaseState | None = None  # its last transaction when a pack last removed garbage
    readable: bool = True
    missed: bool = False  # whether a pack at the source did not wait for this site
    promotions: list[DatabaseState] = field(default_factory=list)

    @property
    def packed(self) -> bytes:
        return self.pack.tid


class Oracle:
    """Checks each log entry of every site, and adds violations to the world's errors."""

    def __init__(self, world: World, first: str, *others: str) -> None:
        self._world = world
        self.first = first
        self.states = {Z64: DatabaseState()}
        self.sites = {name: SiteState(name, self.states[Z64]) for name in (first, *others)}
        self.writing = {first}  # sites that accept writes; several only after a forced promotion
        self.forced: set[str] = set()  # sites at which an operator has run `promote --force`
        self.forced_at: list[
            DatabaseState
        ] = []  # states at forced promotions; later commits of the old primary may be lost
        self.collected: set[bytes] = set()  # oids collected at any site
        self.replicated = self.packs = 0
        self.on_commit: Callable[[DatabaseState], object] = lambda db_state: None
        self.on_stop: Callable[[], object] = lambda: None

    def applied(self, name: str, engine: Engine) -> None:
        site_state = self.sites[name]
        others = [each for each in self.sites.values() if each is not site_state]
        try:
            self._applied(site_state, others, engine)
        except Violation as violation:
            self._world.errors.append(f"site {name} {violation}")

    def _applied(self, site_state: SiteState, others: list[SiteState], engine: Engine) -> None:
        if engine.last_tid != site_state.last.tid:
            site_state.last = (
                self._check_replicated if site_state.role.replication_id else self._check_committed
            )(site_state, others, engine)
        elif engine.site_role == site_state.role and engine.pack == site_state.pack:
            return
        if site_state.role.replication_id and engine.packed_tid != site_state.packed:
            self.packs += 1
            if engine.packed_tid > max(each.packed for each in others):
                raise Violation(f"is packed to {engine.packed_tid.hex()}, further than the site that it follows")
        if site_state.role.replication_id and engine.sites.is_readable:
            self._check_state(site_state, engine)
            for db_state in () if site_state.readable else site_state.last.ancestors():
                _check_earlier(db_state, engine)
        if engine.site_role.is_fenced and engine.pack.collect and not engine.pack.is_collected:
            raise Violation("is fenced, but still collects garbage")
        if engine.pack.garbage_objects and engine.pack != site_state.pack:
            site_state.collected_after = site_state.last
            self.collected |= {oid for oid in site_state.last.state if engine.reader.current_serial(oid) is None}
        site_state.pack, site_state.readable = engine.pack, engine.sites.is_readable
        if engine.site_role != site_state.role:
            self._check_role_change(site_state, others, engine.site_role)

    def _check_committed(self, site_state: SiteState, others: list[SiteState], engine: Engine) -> DatabaseState:
        if site_state.name not in self.writing:
            raise Violation(f"commits {engine.last_tid.hex()}, but is not the primary site")
        found, records = _latest_transaction(engine)
        if any(each.transaction_id == found.description for each in site_state.last.ancestors()):
            raise Violation(f"commits {found.description!r} twice")
        db_state = DatabaseState(
            found.tid, site_state.last, found.description, records, site_state.last.state | records
        )
        for oid in db_state.reachable():
            if db_state.state[oid].data is not None and engine.reader.current_serial(oid) is None:
                if not b"" < found.user <= engine.packed_tid.hex().encode():  # else a pack has overtaken an undo
                    raise Violation(f"has lost {oid.hex()}, to which {found.tid.hex()} refers")
                db_state.state[oid] = Revision(found.tid, None)
        self.states[found.tid] = db_state
        self.on_commit(db_state)
        return db_state

    def _check_replicated(self, site_state: SiteState, others: list[SiteState], engine: Engine) -> DatabaseState:
        """Check a replicated transaction. It must be the source's next one, and complete, unless a missed pack was
        reported.
        """
        found, records = _latest_transaction(engine)
        db_state, tid = self.states.get(found.tid), found.tid.hex()
        is_known = db_state is not None and any(each.last.descends_from(db_state) for each in others)
        if db_state is None or not is_known or not db_state.descends_from(site_state.last):
            raise Violation(f"replicates {tid}, which is not in another site's history")
        assert db_state.previous is not None
        if db_state.previous is not site_state.last and db_state.previous.tid > site_state.role.readable_from:
            raise Violation(f"has {tid}, but is missing {db_state.previous.tid.hex()}")
        fits = (
            records.items() <= db_state.records.items()
            if found.tid <= site_state.role.readable_from
            else records == db_state.records
        )
        if not fits or (records and found.description != db_state.transaction_id):
            raise Violation(f"has a different version of {tid} than its source")
        self.replicated += 1
        return db_state

    def _check_state(self, site_state: SiteState, engine: Engine) -> None:
        """Check that only garbage is missing. Objects that a missed pack removed at the source may remain."""
        needed = set(site_state.last.reachable())
        for oid, expected in site_state.last.state.items():
            if site_state.missed and (oid not in needed or expected.data is None):
                continue
            try:
                found = engine.reader.load_before(oid, MAX_ID)
            except KeyError:
                found = None
            if found is None or found.data is None:
                if oid in needed and expected.data is not None:
                    raise Violation(f"refers to {oid.hex()} at {site_state.last.tid.hex()}, and does not have it")
            elif (found.serial, found.data) != expected[:2]:
                raise Violation(f"shows {oid.hex()} of {found.serial.hex()} at {site_state.last.tid.hex()}")

    def _check_role_change(self, site_state: SiteState, others: list[SiteState], now: pb.SiteRole) -> None:
        before, site_state.role = site_state.role, now
        site_state.missed |= bool(now.readable_from)
        if _role(now) != _role(before):
            self._world.log(f"-- site {site_state.name} {_role(now)} at {site_state.last.tid.hex()}")
        if now.is_fenced and not before.is_fenced:
            self.on_stop()
        if now.replication_id or now.is_fenced:
            self.writing.discard(site_state.name)
            return
        is_promotion = bool(before.replication_id or before.is_fenced)
        is_forced = bool(now.site) or (before.is_fenced and len(others) > 1)
        if is_promotion:
            self.writing.add(site_state.name)
            site_state.promotions.append(site_state.last)
            if is_forced:
                self.forced_at.append(site_state.last)
                if site_state.name not in self.forced:
                    raise Violation("is promoted without fencing the primary site, and nobody forced it")
        # After a forced promotion among three or more sites, a site may not know of every other primary.
        if now.site or (self.forced_at and len(others) > 1):
            return
        for other in others:
            if other.name in self.writing:
                raise Violation(f"accepts writes, and so does site {other.name}, without a forced promotion")
            if is_promotion and other.last is not site_state.last and other.last.descends_from(site_state.last):
                raise Violation(f"is promoted in a planned switchover, but is missing {other.last.tid.hex()}")


def _check_earlier(db_state: DatabaseState, engine: Engine) -> None:
    """Check the objects that are reachable in an earlier state, until one of them has been packed away."""
    for oid in db_state.reachable():
        try:
            found = engine.reader.load_before(oid, next_tid(db_state.tid))
        except (KeyError, PackedError):
            return
        if found is not None and db_state.state[oid].data and found.serial != db_state.state[oid].serial:
            raise Violation(f"shows {oid.hex()} of {found.serial.hex()} at the earlier {db_state.tid.hex()}")


def _role(site_role: pb.SiteRole) -> str:
    if site_role.replication_id or site_role.is_fenced:
        return "follows" if site_role.replication_id else "is fenced"
    return "accepts writes, and the old primary is not fenced" if site_role.site else "takes writes"


def _latest_transaction(engine: Engine) -> tuple[pb.CommittedTransaction, dict[bytes, Revision]]:
    """Return the engine's last transaction and its records."""
    tid, found = engine.last_tid, list[pb.CommittedTransaction]()
    at: ScanPosition | None = ScanPosition(tid)
    while at is not None:
        skip = at.skip
        page, at = engine.reader.transactions(tid, tid, ALL_BYTES, skip)
        append_page(found, page, skip)
    found.append(pb.CommittedTransaction(tid=tid))  # a pack may have removed the whole transaction
    records = {}
    for each in found[0].records:
        blob = engine.blobs.load_blob(each.oid, tid, 0, ALL_BYTES)[0] if each.HasField("blob") else None
        assert blob is None or isinstance(blob, bytes), "these sites offload no blobs"
        records[each.oid] = Revision(tid, None if each.no_data else each.data, blob)
    return found[0], records
