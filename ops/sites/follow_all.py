"""`follow --all`: runs a follower for each database of a source site, and keeps up with its catalog."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.errors import ClusterError
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.sites.pairing import SiteCatalog, SiteDatabase, pair_databases
from raftstorage.ops.sites.replicator import EXPECTED_ERRORS, MAX_BACKOFF_SECONDS, Connector, reserve_as_secondary
from raftstorage.proto.addresses import join_database
from raftstorage.proto.databases import DEFAULT_DATABASE

log = logging.getLogger(__name__)

#: How often the databases of both sites are listed.
CATALOG_POLL_SECONDS = 2.0

#: Replicates from the first location to the second for as long as the function returns True.
FollowDatabase = Callable[[str, str, Callable[[], bool]], None]


class _Follower(NamedTuple):
    source: str
    target: str
    stop: threading.Event


class ClusterFollower:
    """Replicates all databases of `source` to `target`. It creates and renames databases, but never drops one.

    `connect` opens a database of the target, and `catalog` changes its databases.
    """

    def __init__(
        self,
        source: SiteCatalog,
        target: SiteCatalog,
        connect: Connector,
        catalog: Catalog,
        follow_database: FollowDatabase,
    ) -> None:
        self._source = source
        self._target = target
        self._connect = connect
        self._catalog = catalog
        self._follow_database = follow_database
        # Both dictionaries are keyed by the id of the source database.
        self._replica_ids: dict[str, str] = {}
        self._followers: dict[str, _Follower] = {}
        self._is_reserved = False
        #: Why a database of the source has no replica, or "". The default database reports this for `status`.
        self.problem = ""

    def run(self, should_continue: Callable[[], bool], *, waits: bool = False) -> None:
        """Replicate while `should_continue` returns True. Failures are logged and retried.

        Raises ClusterError if the target is unreachable at the start, and CommandError if it is a primary
        site with data. Nothing has been changed then. With `waits`, these errors are logged and retried too.
        """
        if not waits:
            self._reserve_target()
        rounds: Counter[str] = Counter()  # how many rounds in a row have had each problem
        try:
            while should_continue():
                try:
                    if not self._is_reserved:
                        self._reserve_target()
                    problems = self._update()
                except CommandError as error:
                    problems = [str(error)]
                except EXPECTED_ERRORS as error:
                    problems = [f"cannot list the databases, will retry: {error}"]
                rounds = Counter({problem: rounds[problem] + 1 for problem in problems})
                for problem, count in rounds.items():
                    if count == 2:  # a problem of one round may be a race with another node's follower
                        log.warning("%s", problem)
                time.sleep(CATALOG_POLL_SECONDS)
        finally:
            for follower in self._followers.values():
                follower.stop.set()

    def _reserve_target(self) -> None:
        """Check that the target can be a secondary site, and make its default database refuse writes."""
        databases = self._target.list_databases()
        # The default database decides for the site. A tenant can promote a named database, whose follower then
        # reports that it cannot replicate.
        for each in () if databases[0].is_following else databases:
            if each.accepts_writes and not (each.is_empty or each.has_unfenced_source):
                raise CommandError(
                    f"cannot replicate all databases into {self._target.site}: its database {each.name} has data "
                    "and accepts writes. Use an empty cluster, or replicate single databases with /NAME"
                )
        with self._connect(self._target.site) as default:
            reserve_as_secondary(default, self._source.site)
        self._is_reserved = True

    def _update(self) -> list[str]:
        """Start and stop followers to match the catalogs of both sites, and return the problems."""
        sources = self._source.list_databases()
        targets = {each.id: each for each in self._target.list_databases()}
        self._forget_dropped(sources, targets)
        self._pair_new(sources, targets)
        problems = []
        unreplicated = ""
        for source in sources:
            # After a promotion the followers only fence the old primary, whose catalog no longer counts.
            if not targets[""].accepts_writes and (problem := self._match_name(source, targets)):
                problems.append(problem)
                if source.id not in self._replica_ids:
                    unreplicated = problem
            if (replica := self._get_replica(source, targets)) is not None:
                self._start_or_stop_follower(source, replica, is_primary_site=targets[""].accepts_writes)
        self.problem = unreplicated
        return problems + [
            f"the database {each.name} does not exist at {self._source.site}. It stays here until you drop it"
            for each in targets.values()
            if each.is_following and each.id not in self._replica_ids.values()
        ]

    def _get_replica(self, source: SiteDatabase, targets: dict[str, SiteDatabase]) -> SiteDatabase | None:
        return targets[self._replica_ids[source.id]] if source.id in self._replica_ids else None

    def _forget_dropped(self, sources: Sequence[SiteDatabase], targets: dict[str, SiteDatabase]) -> None:
        """Forget each pair of which either database was dropped, and stop its follower."""
        source_ids = {each.id for each in sources}
        self._replica_ids = {
            key: replica for key, replica in self._replica_ids.items() if key in source_ids and replica in targets
        }
        for key in self._followers.keys() - self._replica_ids.keys():
            self._followers.pop(key).stop.set()

    def _pair_new(self, sources: Sequence[SiteDatabase], targets: dict[str, SiteDatabase]) -> None:
        """Find the existing replicas of the sources that have no pair yet."""
        if unpaired := [each for each in sources if each.id not in self._replica_ids]:
            free = [each for each in targets.values() if each.id not in self._replica_ids.values()]
            pairs = pair_databases(self._source, unpaired, self._target, free)
            self._replica_ids |= {key: replica.id for key, replica in pairs.items()}

    def _match_name(self, source: SiteDatabase, targets: dict[str, SiteDatabase]) -> str:
        """Give `source` a replica with its name, and update `targets`. Return the problem, if there is one."""
        replica = self._get_replica(source, targets)
        if replica is not None and replica.name == source.name:
            return ""
        try:
            self._free_name(source.name, targets)
            named = self._create_or_rename(source, replica)
        except ClusterError as error:
            action = "replicate" if replica is None else f"rename {replica.name} to"
            return (
                f"cannot {action} {source.name}: {error}. If another database has that name at "
                f"{self._target.site}, rename or drop it there"
            )
        targets[named.id] = named
        return ""

    def _start_or_stop_follower(
        self, source: SiteDatabase, replica: SiteDatabase, *, is_primary_site: bool
    ) -> None:
        # At a primary site, an empty database is a new database and not a replica that awaits its data.
        if not (is_primary_site and replica.accepts_writes) or replica.has_unfenced_source:
            self._start_follower(source, replica)
        elif source.id in self._followers:
            self._followers.pop(source.id).stop.set()

    def _free_name(self, name: str, targets: dict[str, SiteDatabase]) -> None:
        """Take `name` away from the replica of another database, as when two databases have swapped names."""
        for replica_id in self._replica_ids.values():
            if (replica := targets[replica_id]).name == name:
                targets[replica_id] = self._rename(replica, replica_id or DEFAULT_DATABASE)

    def _rename(self, replica: SiteDatabase, name: str) -> SiteDatabase:
        self._catalog.rename(replica.name, name)
        return replica._replace(name=name, location=join_database(self._target.site, name if replica.id else ""))

    def _create_or_rename(self, source: SiteDatabase, replica: SiteDatabase | None) -> SiteDatabase:
        if replica is not None:
            # The default database has the name DEFAULT_DATABASE in any case, so it may keep its second name.
            return replica if source.name == DEFAULT_DATABASE else self._rename(replica, source.name)
        created = next(each for each in self._catalog.create(source.name).databases if each.name == source.name)
        self._replica_ids[source.id] = created.id
        return SiteDatabase(created.id, created.name, join_database(self._target.site, created.name))

    def _start_follower(self, source: SiteDatabase, replica: SiteDatabase) -> None:
        """Start the follower of a database, or restart it if the database was renamed at either site."""
        running = self._followers.get(source.id)
        if running is not None:
            if (running.source, running.target) == (source.location, replica.location):
                return
            running.stop.set()
        follower = self._followers[source.id] = _Follower(source.location, replica.location, threading.Event())
        threading.Thread(target=self._follow, args=(follower,), name=f"follow {source.name}", daemon=True).start()

    def _follow(self, follower: _Follower) -> None:
        last_error = ""
        while not follower.stop.is_set():
            try:
                self._follow_database(follower.source, follower.target, lambda: not follower.stop.is_set())
            except Exception as error:
                if str(error) != last_error and not follower.stop.is_set():
                    is_bug = not isinstance(error, EXPECTED_ERRORS)
                    log.warning("cannot replicate %s, will retry: %s", follower.source, error, exc_info=is_bug)
                last_error = str(error)
                follower.stop.wait(MAX_BACKOFF_SECONDS)
