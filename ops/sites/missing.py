"""Finds the databases that a forced `promote --all` has left at its source, and explains how to get them."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from raftstorage.ops.sites.pairing import SiteCatalog, SiteDatabase, pair_databases
from raftstorage.proto.addresses import join_database
from raftstorage.proto.sites import BACKUP_PREFIX, is_backup


def find_missing_databases(source: SiteCatalog, target: SiteCatalog) -> Iterator[tuple[SiteDatabase, str]]:
    """Yield each named database of `source` that has no promoted replica at `target`, with advice.

    A database of the same name is no proof: it may be another database, or may never have begun to replicate.
    Raises the errors of `SiteCatalog`.
    """
    sources = [each for each in source.list_databases() if each.id and not each.is_fenced]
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
    create = _format_command(site, "database", "create", name, "--if-missing")
    if is_backup(database.location):
        # A prune can remove the cuts that record the database's name, but leaves its own location alone.
        copy = _format_command(location, "restore", database.location.removeprefix(BACKUP_PREFIX), "--allow-empty")
    else:
        follow = _format_command(location, "follow", database.location)
        copy = f"{follow}, and while that runs, {_format_command(location, 'promote')}"
    reason = "Another database has its name here, so rename the copy afterwards. " if is_taken else ""
    return f"{reason}Before its applications start, run {create}, then {copy}"


def _format_command(cluster: str, *words: str) -> str:
    return f"`{shlex.join(['raftstorage', *words, '--cluster', cluster])}`"
