"""Finds the databases that a forced `promote --all` has left at its source, and explains how to get them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from raftstorage.ops.output.terminal import echo
from raftstorage.ops.sites.pairing import SiteCatalog, SiteDatabase, pair_databases
from raftstorage.ops.sites.replicator import EXPECTED_ERRORS
from raftstorage.proto.addresses import join_database
from raftstorage.proto.commands import format_command
from raftstorage.proto.sites import BACKUP_PREFIX, is_backup


class MissingDatabaseCheck:
    """Compares a promoted site with its `sources`, which are a backup, a cluster or both.

    Create it before the promotion. The promoted site may continue the backup immediately, which then lists a
    missing database as dropped.
    """

    def __init__(self, sources: Sequence[str], open_source: Callable[[str], SiteCatalog]) -> None:
        self._problems = [] if sources else ["the default database has no source that this command may open"]
        self._expected: dict[SiteCatalog, list[SiteDatabase]] = {}
        for site in sources:
            with self._record_failure(site):
                source = open_source(site)
                self._expected[source] = [
                    each for each in source.list_databases() if each.id and not each.is_fenced
                ]

    @contextmanager
    def _record_failure(self, site: str) -> Iterator[None]:
        try:
            yield
        except EXPECTED_ERRORS as error:
            self._problems.append(f"cannot read {site}: {error}")

    def report(self, target: SiteCatalog) -> tuple[dict[str, str], bool]:
        """Warn of the databases that `target` lacks.

        Returns their locations by name, and whether all sources could be read.
        """
        found: dict[str, tuple[str, str]] = {}
        for source, expected in self._expected.items():
            with self._record_failure(source.site):
                for database, advice in _find_missing(source, expected, target):
                    found[database.name] = database.location, advice
        for name, (_, advice) in found.items():
            echo(f"warning: the source's database {name} is missing from this promotion. {advice}", err=True)
        for problem in self._problems:
            echo(
                f"warning: could not check whether a database is missing here ({problem}). Compare `raftstorage "
                "database list` with `raftstorage backup list LOCATION`",
                err=True,
            )
        return {name: location for name, (location, _) in found.items()}, not self._problems


def _find_missing(
    source: SiteCatalog, sources: Sequence[SiteDatabase], target: SiteCatalog
) -> Iterator[tuple[SiteDatabase, str]]:
    """Yield each of `sources` that has no promoted replica at `target`, with advice.

    A database of the same name is no proof: it may be another database, or may never have begun to replicate.
    """
    targets = target.list_databases()
    pairs = pair_databases(source, sources, target, targets)
    for database in sources:
        replica = pairs.get(database.id)
        if replica is None or (replica.is_empty and not target.read_timelines(replica)[1]):
            yield database, _describe_copy(database, target.site, targets)
        elif replica.is_following:
            yield database, "Its replica here is still read-only. Run this command again"


def _describe_copy(database: SiteDatabase, site: str, existing: Sequence[SiteDatabase]) -> str:
    """Return the steps that copy `database` to the cluster at `site`, without changing any data there."""
    holder = next((each for each in existing if each.name == database.name), None)
    # `restore` accepts any empty, writable database, but `follow` refuses a database that was promoted.
    is_taken = holder and not (holder.is_empty and holder.accepts_writes and is_backup(database.location))
    name = f"recovered-{database.id[:8]}" if is_taken else database.name
    location = join_database(site, name)
    create = format_command("database create --if-missing", name, cluster=site)
    if is_backup(database.location):
        # In later cuts, the name may mean another database. No prune changes this database's own location.
        copy = format_command(
            "restore --allow-empty", database.location.removeprefix(BACKUP_PREFIX), cluster=location
        )
    else:
        follow = format_command("follow", database.location, cluster=location)
        copy = f"{follow}`, and while that runs, `{format_command('promote', cluster=location)}"
    reason = "Another database has its name here, so rename the copy afterwards. " if is_taken else ""
    return f"{reason}Before its applications start, run `{create}`, then `{copy}`"
