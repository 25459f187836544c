"""What applications and an operator do to a primary site with two databases, its backup and its secondary site.

After each step, every copy must hold a state that its source really had. A copy may refuse instead, but only if it
has a transaction that its source lacks, if a pack may have been lost, or if its database was replaced.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing, nullcontext, suppress
from pathlib import Path
from typing import Any

from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.client.backup.stores import BackupError, Unavailable
from raftstorage.client.cluster.calls import admin, gc_marker
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.errors import ClusterError
from raftstorage.client.zodb import POSException
from raftstorage.ops.backups.adoption import adopt_backups
from raftstorage.ops.backups.backup_set import BackupSet, RestorePoint
from raftstorage.ops.backups.cluster_restore import restore_database, restore_databases
from raftstorage.ops.backups.in_place import restore_in_place
from raftstorage.ops.backups.prune import Retention
from raftstorage.ops.backups.set_job import BackupSetJob
from raftstorage.ops.offloading.errors import OffloadError
from raftstorage.ops.offloading.offloader import Offloader, Settings
from raftstorage.ops.sites.promote import force_promote, new_takeover_id, switch_over
from raftstorage.ops.sites.replicator import Replicator, fence_old_primary
from raftstorage.ops.sites.sources import BackupSource
from raftstorage.proto.tids import Z64, tid_to_seconds
from ZODB.Connection import TransactionMetaData

from tests.simulation.lifecycle.model import BLOB, DatabaseModel, Objects, State, read_reachable
from tests.simulation.lifecycle.overlap import OverlappedCopy
from tests.simulation.lifecycle.site import TIMEOUT_SECONDS, Site
from tests.simulation.records import encode_reference, wrap
from tests.simulation.world import Violation, World

NAMED = "shop"
NAMES = ("1", NAMED)
FOREVER_SECONDS = 1e6


def _no_progress(source: RestorePoint) -> Any:
    return nullcontext(None)


class Steps:
    def __init__(self, world: World, sites: list[Site], directory: Path, counts: Counter[str]) -> None:
        self._world, self._sites, self._directory, self._counts = world, sites, directory, counts
        self._rng = world.random("operator")
        self._numbers = itertools.count(1)
        self._pack_wait_seconds = self._rng.choice((0.001, FOREVER_SECONDS))
        self._models = {name: DatabaseModel(name) for name in NAMES}
        self._primary = self._add_site()
        self._secondary: Site | None = None
        self._location = str(directory / "backup")
        self._followers: dict[str, Replicator] = {}  # they keep running while the primary is rolled back
        self._follower_connections = ExitStack()
        self._follows_backup = False
        self._volume: Any = None
        self._may_need_adoption = False  # the primary was recovered or copied since its promotion
        self._packs = 0
        self._excused: set[str] = set()  # the databases whose copies may refuse although no transaction was lost
        self._rolled_forward: set[str] = set()  # a pack can remove the only proof for these databases
        self.current = "start"

    def run(self, steps: Sequence[str]) -> None:
        self._start(self._primary)
        self._commit({name: self._change(name, new=3) for name in NAMES})
        for self.current in steps:
            self._world.log(f"-- {self.current}")
            getattr(self, self.current)()
            self._counts["steps"] += 1
            self._check_site("the primary", self._primary)

    def _add_site(self) -> Site:
        self._sites.append(Site(self._world, len(self._sites) + 1, self._directory, self._pack_wait_seconds))
        return self._sites[-1]

    def _start(self, site: Site) -> Site:
        site.start()
        Catalog(site.address).create(NAMED)
        return site

    def _last(self, name: str) -> bytes:
        return self._primary.engine(name).last_tid

    def _history(self, name: str) -> list[bytes]:
        return list(self._models[name].ancestors(self._last(name)))

    def _check_site(self, copy: str, site: Site) -> None:
        for name, model in self._models.items():
            if site.engine(name).sites.is_readable:
                model.check_engine(copy, site.engine(name), with_history=True)

    def _is_excused(self, name: str) -> bool:
        return name in self._excused or (
            name in self._rolled_forward and bool(self._primary.engine(name).packed_tid)
        )

    def _record_refusal(self, name: str, last: bytes, source: bytes, error: Exception) -> None:
        if not self._is_excused(name) and last in self._models[name].ancestors(source):
            raise Violation(f"a copy of {name} is refused without a reason: {error}")
        self._counts["refusals"] += 1

    # ---- applications --------------------------------------------------------------------------------

    def commit(self) -> None:
        names = self._rng.choice((NAMES, NAMES, NAMES[:1], NAMES[1:]))
        self._commit({name: self._change(name, new=self._rng.randrange(2)) for name in names})

    def delete(self) -> None:
        self._commit({name: {Z64: self._root(self._items(name)[1:])} for name in NAMES})

    def undo(self) -> None:
        with suppress(POSException.UndoError):  # the transaction is packed
            self._commit({name: None for name in NAMES if len(self._history(name)) > 2})

    def _items(self, name: str) -> list[bytes]:
        return [oid for oid in self._models[name].states[self._last(name)].objects if oid != Z64]

    def _root(self, items: Sequence[bytes]) -> bytes:
        return b"root %d " % next(self._numbers) + b"".join(map(encode_reference, items))

    def _change(self, name: str, new: int) -> Objects:
        items, model = self._items(name), self._models[name]
        added = [self._primary.storage(name).new_oid() for _ in range(new if items else 3)]
        if not model.issued.isdisjoint(added):
            raise Violation(f"{name} issues an oid again: {added}")
        model.issued.update(added)
        changed = self._rng.sample(items, min(1, len(items))) + added
        changes = {oid: b"%s %d" % (b"item" if oid[-1] % 3 else BLOB, next(self._numbers)) for oid in changed}
        return changes | ({Z64: self._root(items + added)} if added else {})

    def _commit(self, changes: dict[str, Objects | None]) -> None:
        """Commit in the given databases atomically. None undoes a database's last transaction."""
        extension, voted = {"number": next(self._numbers)}, []
        with ExitStack() as stack:
            for name, objects in changes.items():
                storage, work = self._primary.storage(name), TransactionMetaData(extension=extension)
                states, last = self._models[name].states, self._last(name)
                storage.cluster.invalidations.wait_for(last, TIMEOUT_SECONDS)
                storage.tpc_begin(work)
                stack.callback(storage.tpc_abort, work)
                if objects is None:
                    storage.undo(last, work)
                    expected = states[states[last].parent].objects
                else:
                    self._store(name, objects, work)
                    expected = read_reachable((states[last].objects | objects).__getitem__)
                storage.tpc_vote(work)
                voted.append((storage, work, states, State(last, expected)))
            tids = set()
            for storage, work, states, state in voted:
                tids.add(tid := storage.tpc_finish(work))
                states[tid] = state
        if len(tids) > 1:
            raise Violation("a joint commit has several tids")
        self._counts["undos" if None in changes.values() else "commits"] += len(tids)

    def _store(self, name: str, objects: Objects, work: TransactionMetaData) -> None:
        storage = self._primary.storage(name)
        for oid, data in objects.items():
            serial = self._primary.engine(name).reader.current_serial(oid) or Z64
            if data.startswith(BLOB):
                path = self._directory / "new.blob"
                path.write_bytes(data)
                storage.storeBlob(oid, serial, wrap(data), str(path), "", work)
            else:
                storage.store(oid, serial, wrap(data), "", work)

    # ---- upkeep --------------------------------------------------------------------------------------

    def pack(self) -> None:
        for name in NAMES:
            tid = self._last(name) if self._rng.random() < 0.8 else self._rng.choice(self._history(name)[:-1])
            admin.pack(self._primary.cluster(name), tid, self._rng.random() < 0.8)
        self._packs += 1
        self._counts["packs"] += 1

    def mark(self) -> None:
        gc_marker.store_mark(self._primary.cluster(self._rng.choice(NAMES)))

    def _has_mark(self, site: Site, name: str) -> bool:
        return site.engine(name).packs.keeps_garbage

    def _check_mark(self, copy: str, has_mark: bool | None, source_has_mark: bool | None) -> None:
        if source_has_mark and not has_mark:
            raise Violation(f"{copy} has lost the keep-garbage mark")

    def offload(self) -> None:
        site, settings = self._primary, Settings(0.0, 1, FOREVER_SECONDS, FOREVER_SECONDS)
        with suppress(OffloadError):  # after a rollback, the store has to be adopted first
            Offloader(
                site.cluster("1"), lambda name: nullcontext(site.cluster(name)), site.node.blob_store, settings
            ).run_once()
            self._counts["offloads"] += 1

    def restart(self) -> None:
        self._primary.stop()
        self._primary.start()

    def copy_volume(self) -> None:
        issued = {name: set(model.issued) for name, model in self._models.items()}
        packs = {name: self._primary.engine(name).pack for name in NAMES}
        self._volume = self._primary.node.image("kill"), issued, packs

    def roll_back(self) -> None:
        if self._volume is None:
            return
        (image, issued, packs), how = self._volume, self._rng.choice(("block device", "files", "recover"))
        self._excused.update(name for name in NAMES if self._primary.engine(name).pack != packs[name])
        self._primary.roll_back(image, is_detected=how == "files")
        if how == "recover":
            self._primary.recover()
        for name in NAMES if how == "block device" else ():  # no node can know of the oids that it has lost
            self._models[name].issued = set(issued[name])
        self._counts["recoveries" if how == "recover" else "rollbacks"] += 1
        self._may_need_adoption |= how != "block device"

    def replace_copies(self) -> None:
        """Start a new backup and a new secondary site, as the refusals advise."""
        self._stop_followers()
        if self._secondary is not None:
            self._secondary.stop()
        self._secondary, self._location = None, str(self._directory / f"backup-{next(self._numbers)}")
        self._excused.clear()

    # ---- backups -------------------------------------------------------------------------------------

    def _backups(self) -> BackupSet:
        return BackupSet(open_store(self._location))

    def back_up(self) -> None:
        if self._may_need_adoption:
            with suppress(BackupError):  # the run then refuses too
                adopt_backups(self._location, self._primary.address, TIMEOUT_SECONDS, dry_run=False)
        backups = self._backups()
        before = {name: backups.find_database(self._primary.cluster(name)) for name in NAMES}
        saved = {name: Z64 if each is None else each.manifest.last for name, each in before.items()}
        try:
            with BackupSetJob(backups, self._primary.address, TIMEOUT_SECONDS) as job:
                errors = job.run().errors
        except BackupError as error:
            self._record_refusal("1", saved["1"], self._last("1"), error)
            return
        for name, model in self._models.items():
            if name in errors:
                self._record_refusal(name, saved[name], self._last(name), errors[name])
                continue
            archive = backups.find_database(self._primary.cluster(name))
            assert archive is not None
            model.check_backup(archive.store.name, self._last(name))
            model.check_listed_points(archive)
            self._check_mark("the backup", archive.manifest.keeps_garbage, self._has_mark(self._primary, name))
            if saved[name] not in self._history(name):
                raise Violation(f"the backup of {name} continues after it has diverged")
            self._counts["backups"] += 1

    def prune(self) -> None:
        backups = self._backups()
        if (cut := backups.latest_cut()) is not None:
            now = tid_to_seconds(self._rng.choice(self._history(NAMED)[:-1])) + 1e-4
            for entry in cut.databases:
                backups.prune(cut, entry, Retention(), now)
            self._counts["prunes"] += 1

    def _choose_points(self) -> list[RestorePoint]:
        """Return the saved states at a random time that the backup accepts, or nothing if it has none."""
        backups = self._backups()
        times = sorted({tid for model in self._models.values() for tid in model.states} - {Z64})
        for at in [*self._rng.choices(times, k=2), None] if backups.latest_cut() else ():
            with suppress(NoSuchMoment):
                return backups.resolve(at)
        return []

    def _saved_tid(self, source: RestorePoint) -> bytes:
        """Return the last transaction of a saved state, according to the model."""
        saved = self._models[source.name].ancestors(source.archive.manifest.last)
        return next(tid for tid in saved if tid <= source.point)

    def _check_restored(self, source: RestorePoint, site: Site) -> None:
        model, engine = self._models[source.name], site.engine(source.name)
        model.check_engine("a restored copy", engine, with_history=True)
        if model.states[engine.last_tid].objects != model.states[self._saved_tid(source)].objects:
            raise Violation(f"{source.name} was restored to another time")
        self._check_mark("a restore", engine.packs.keeps_garbage, source.archive.manifest.keeps_garbage)
        if engine.state.next_oid.to_bytes(8, "big") in model.issued:
            raise Violation(f"the restored {source.name} issues an oid again")
        self._counts["restores"] += 1

    def restore_all(self) -> None:
        """Restore into a new cluster, which sometimes replaces the primary site."""
        if not (sources := self._choose_points()):
            return
        site = self._add_site()
        site.start()
        restore_databases(
            sources, Catalog(site.address), lambda name: nullcontext(site.cluster(name)), _no_progress
        )
        for source in sources:
            self._check_restored(source, site)
        if self._rng.random() < 0.5:
            self.replace_copies()
            site, self._primary, self._volume = self._primary, site, None
        site.stop()

    def restore_one(self) -> None:
        """Replace the named database with a restored one."""
        for source in self._choose_points()[1:]:
            self._stop_followers()
            self._primary.disconnect()
            Catalog(self._primary.address).drop(NAMED, force=True)
            Catalog(self._primary.address).create(NAMED)
            restore_database(source, self._primary.cluster(NAMED), _no_progress)
            self._check_restored(source, self._primary)
            self._volume = None
            self._excused.add(NAMED)

    def restore_onto_primary(self) -> None:
        """Resume a restore in databases that have data. This can succeed after a rollback."""
        self._primary.disconnect()
        for source in self._choose_points():
            with suppress(BackupError):
                restore_database(source, self._primary.cluster(source.name), _no_progress)
                self._check_restored(source, self._primary)
                self._rolled_forward.add(source.name)

    def restore_in_place(self) -> None:
        sources = self._choose_points()[self._rng.randrange(2) :]
        if not sources:
            return
        before = {name: self._last(name) for name in NAMES}
        is_ancestor = all(self._saved_tid(each) in self._history(each.name) for each in sources)
        try:
            restore_in_place([(each, self._primary.cluster(each.name)) for each in sources])
        except BackupError as error:
            if is_ancestor and not any(map(self._is_excused, NAMES)):
                raise Violation(f"an in-place restore is refused without a reason: {error}") from error
            return
        if not is_ancestor:
            raise Violation("a database was restored in place to a state that it never had")
        for each in sources:
            states = self._models[each.name].states
            restored = State(before[each.name], states[self._saved_tid(each)].objects)
            if states.setdefault(self._last(each.name), restored).objects != restored.objects:
                raise Violation(f"an in-place restore has left {each.name} unchanged")
        self._counts["in-place restores"] += 1

    # ---- copies that overlap with other steps --------------------------------------------------------

    def _start_copy(self) -> OverlappedCopy:
        location = str(self._directory / f"backup-{next(self._numbers)}")
        return OverlappedCopy(
            self._models, lambda: self._start(self._add_site()), location, self._rng, self._counts
        )

    def import_overlapped(self) -> None:
        copy = self._start_copy()
        copy.import_from(self._primary)
        for name, model in self._models.items():
            if model.states[copy.target.engine(name).last_tid].objects != model.states[self._last(name)].objects:
                raise Violation(f"the import of {name} is incomplete")
        copy.target.stop()

    def restore_overlapped(self) -> None:
        if self._backups().latest_cut() is None:
            return
        sources, copy = self._backups().resolve(None), self._start_copy()
        copy.restore_from(sources)
        for source in sources:
            self._check_restored(source, copy.target)
        copy.target.stop()

    # ---- the secondary site --------------------------------------------------------------------------

    def _stop_followers(self) -> None:
        self._followers.clear()
        self._follower_connections.close()

    def change_source(self) -> None:
        self._stop_followers()
        self._follows_backup = not self._follows_backup

    def follow(self) -> bool:
        """Let the secondary site catch up, and return whether it has."""
        self._secondary = self._secondary or self._start(self._add_site())
        results = [self._follow(name, self._secondary) for name in NAMES]
        self._check_site("the secondary site", self._secondary)
        return all(results)

    def _follow(self, name: str, secondary: Site) -> bool:
        archive = self._backups().find_database(self._primary.cluster(name)) if self._follows_backup else None
        before, source = secondary.engine(name).last_tid, archive.manifest.last if archive else self._last(name)
        try:
            self._catch_up(name, secondary, archive)
        except (admin.SiteRoleRefused, Unavailable) as error:
            # A backup receives a pack only with the next transaction, and may be from before a promotion.
            if not (archive and (self._packs or secondary.engine(name).site_role.is_fenced)):
                self._record_refusal(name, before, source, error)
            return False
        self._models[name].check_engine("the secondary site", secondary.engine(name))
        if before not in self._models[name].ancestors(source):
            raise Violation(f"the secondary site of {name} continues after it has diverged")
        if secondary.engine(name).last_tid != source:
            raise Violation(f"the secondary site of {name} has not caught up")
        is_marked = archive.manifest.keeps_garbage if archive else self._has_mark(self._primary, name)
        self._check_mark("the secondary site", self._has_mark(secondary, name), is_marked)
        self._counts["catch-ups"] += 1
        return True

    def _catch_up(self, name: str, secondary: Site, archive: Any) -> None:
        """Use the running follower. If there is none or it fails, start another, as a supervisor would."""
        if (follower := self._followers.pop(name, None)) and (archive is None) != self._follows_backup:
            with suppress(ClusterError, POSException.POSError):
                follower.catch_up(refresh=True)
                self._followers[name] = follower
                return
        if archive is None:
            source = self._follower_connections.enter_context(closing(self._primary.connect(name)))
            follower = Replicator(source, secondary.cluster(name), self._primary.location(name))
        else:
            follower = Replicator(BackupSource(archive.store), secondary.cluster(name), "backup:location")
        follower.begin()
        follower.catch_up(refresh=True)
        if (archive is None) != self._follows_backup:
            self._followers[name] = follower

    def switch_over(self) -> None:
        if self._follows_backup:
            self.change_source()
        if not self.follow():
            return
        self.commit()
        assert self._secondary is not None
        for name in NAMES:
            old, new = self._primary.cluster(name), self._secondary.cluster(name)
            switch_over(old, new, self._primary.location(name), new_takeover_id())
        self._swap_sites()
        self._counts["switchovers"] += 1

    def fail_over(self) -> None:
        if self._secondary is None or not all(
            self._secondary.engine(name).site_role.replication_id for name in NAMES
        ):
            return
        for name in NAMES:
            role = force_promote(self._secondary.cluster(name), new_takeover_id())
            try:
                fence_old_primary(self._primary.cluster(name), self._secondary.cluster(name), role)
            except admin.SiteRoleRefused as error:
                self._record_refusal(name, Z64, Z64, error)
        self._swap_sites()
        if self._packs:
            self._excused.update(NAMES)
        self._counts["failovers"] += 1

    def _swap_sites(self) -> None:
        assert self._secondary is not None
        self._stop_followers()
        self._primary, self._secondary, self._volume = self._secondary, self._primary, None
        self._may_need_adoption = False
        self._primary.disconnect()
        self._secondary.disconnect()
