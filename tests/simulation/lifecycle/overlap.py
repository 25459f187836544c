"""An import or a restore into a new site, during which that site is backed up, packed and promoted."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext, suppress
from types import SimpleNamespace

from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster.calls import admin
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.errors import RequestRefused
from raftstorage.ops.backups.backup_set import BackupSet, RestorePoint
from raftstorage.ops.backups.cluster_restore import restore_database, restore_databases
from raftstorage.ops.backups.set_job import BackupSetJob
from raftstorage.ops.sites.promote import force_promote, new_takeover_id, switch_over
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.proto.tids import Z64, next_tid

from tests.simulation.lifecycle.model import DatabaseModel
from tests.simulation.lifecycle.site import TIMEOUT_SECONDS, Site
from tests.simulation.world import Violation

#: The chance that something happens after a copied transaction.
OVERLAP = 0.4


class _Interrupted(Exception):
    """The copying process is killed."""


class OverlappedCopy:
    """One copy of all databases into a site from `start_site`, which has its backup at `location`."""

    def __init__(
        self,
        models: dict[str, DatabaseModel],
        start_site: Callable[[], Site],
        location: str,
        rng: random.Random,
        counts: Counter[str],
    ) -> None:
        self._models, self._start_site, self._location = models, start_site, location
        self._rng, self._counts = rng, counts
        self.target, self._secondary = start_site(), start_site()
        self._name = ""  # the database that is being copied

    def import_from(self, source: Site) -> None:
        for name in self._models:
            self._name = name
            self._repeat(lambda: self._continue_import(source))
        self._check_result()

    def _continue_import(self, source: Site) -> None:
        storage, engine = source.storage(self._name), self.target.engine(self._name)
        storage.cluster.invalidations.wait_for(source.engine(self._name).last_tid, TIMEOUT_SECONDS)
        rest = SimpleNamespace(
            iterator=lambda: storage.iterator(next_tid(engine.last_tid)),
            openCommittedBlobFile=storage.openCommittedBlobFile,
        )

        def is_last() -> bool:
            return engine.last_tid == source.engine(self._name).last_tid

        self.target.storage(self._name).copyTransactionsFrom(rest, progress=lambda *_: self._overlap(is_last()))

    def restore_from(self, sources: Sequence[RestorePoint]) -> None:
        def track(source: RestorePoint) -> nullcontext[Callable[[int, int], None]]:
            self._name = source.name
            return nullcontext(lambda *_: self._overlap())

        site = self.target
        connect = lambda name: nullcontext(site.cluster(name))  # noqa: E731
        self._repeat(lambda: restore_databases(sources, Catalog(site.address), connect, track))
        self._check_result()

    def _repeat(self, copy: Callable[[], object]) -> None:
        while True:
            try:
                copy()
                return
            except _Interrupted:
                self.target.stop()
                self.target.start()
                self._counts["interrupted copies"] += 1
                self._rng.choice((self._back_up, self._pack, self._promote))()

    def _overlap(self, is_last: bool = False) -> None:
        if self._rng.random() < OVERLAP:
            step = self._rng.choice((self._back_up, self._pack, self._pack, self._promote, None))
            if step is not None:
                step()
            elif not is_last:  # an empty `copyTransactionsFrom` does not take the last step
                raise _Interrupted

    # ---- what happens meanwhile ----------------------------------------------------------------------

    def _back_up(self) -> BackupSet:
        backups = BackupSet(open_store(self._location))
        with BackupSetJob(backups, self.target.address, TIMEOUT_SECONDS) as job:
            if errors := job.run().errors:
                raise Violation(f"the backup of a copy fails: {errors}")
        for each in backups.resolve(None):
            self._models[each.name].check_listed_points(each.archive)
            if each.point != Z64:
                self._models[each.name].check_backup(each.archive.store.name, each.point)
        self._counts["backups of copies"] += 1
        return backups

    def _pack(self) -> None:
        cluster = self.target.cluster(self._name)
        with suppress(RequestRefused):  # the copy's result shows whether the pack did harm
            admin.pack(cluster, cluster.read_point(), self._rng.random() < 0.7)
        self._counts["packs during copies"] += 1

    def _follow(self, name: str) -> None:
        with closing(self.target.connect(name)) as source:
            follower = Replicator(source, self._secondary.cluster(name), self.target.location(name))
            follower.begin()
            follower.catch_up(refresh=True)
        self._models[name].check_engine("the copy's secondary site", self._secondary.engine(name))

    def _promote(self) -> None:
        self._follow(self._name)
        self._counts["promotions during copies"] += 1
        with suppress(admin.SiteRoleRefused):
            self._switch(self._name, force=self._rng.random() < 0.5)
            raise Violation(f"a secondary site of {self._name} was promoted during a copy")

    def _switch(self, name: str, *, force: bool) -> None:
        new = self._secondary.cluster(name)
        if force:
            force_promote(new, new_takeover_id())
            return
        with closing(self.target.connect(name)) as old:
            switch_over(old, new, self.target.location(name), new_takeover_id())

    # ---- afterwards ----------------------------------------------------------------------------------

    def _check_result(self) -> None:
        """Check the copy, restore a point that its backup lists, and promote its secondary site."""
        for name, model in self._models.items():
            model.check_engine("the copy", self.target.engine(name), with_history=True)
        saved = self._rng.choice(self._back_up().resolve(None))
        if points := self._models[saved.name].list_points(saved.archive):
            site, source = self._start_site(), saved._replace(point=self._rng.choice(points))
            restore_database(source, site.cluster(saved.name), lambda _: nullcontext(lambda *_: None))
            self._models[saved.name].check_engine("a listed point", site.engine(saved.name), with_history=True)
            site.stop()
        for name, model in self._models.items():
            self._follow(name)
            self._switch(name, force=False)
            model.check_engine("the copy's promoted site", self._secondary.engine(name), with_history=True)
        self._secondary.stop()
