"""Diagnoses the problems of a cluster's databases, subscribers and sites. Does no I/O."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace

from raftstorage.proto import MAX_BACKUP_SITE_LAG_SECONDS, MAX_SITE_LAG_SECONDS
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.addresses import join_database
from raftstorage.proto.databases import is_default_name
from raftstorage.proto.sites import SITE_SUBSCRIBER_PREFIX, is_backup
from raftstorage.proto.tids import next_tid

from .backups import is_subscriber_overdue
from .finding import Finding
from .status import NodeStatus, cluster_time, leader_of


def check_databases(statuses: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Report the problems with the subscribers and sites of each database that the leader's response describes."""
    leader = leader_of(statuses)
    if leader is None or (reply := leader.reply) is None:
        return
    databases: list[tuple[str, pb.DatabaseStatus | pb.StatusReply]] = [
        (each.name if each.number else "", each) for each in reply.databases
    ]
    for name, database in databases or [(reply.database, reply)]:
        location = join_database(leader.address or "HOST:PORT", name)
        # Without the name, the command in the advice would act on the default database.
        option = "" if is_default_name(name) else f" --database {location}"
        for finding in (
            *check_subscribers(database.copies, cluster_time(reply), option),
            *check_site(database, cluster_time(reply), location, option),
            *check_filling(database, option),
        ):
            yield replace(finding, text=f"database {name}: {finding.text}") if option else finding


def check_filling(database: pb.DatabaseStatus | pb.StatusReply, option: str) -> Iterator[Finding]:
    if database.filled_to:
        is_incomplete = database.filled_to < database.last_tid
        yield Finding(
            "the database is being filled by an import or restore, and refuses garbage collection and promotion"
            + (". Its latest state may lack objects, and is not backed up or replicated" if is_incomplete else ""),
            "wait for the copy, or repeat its command if it was interrupted. If it has finished, or to keep an "
            f"abandoned copy as it is: raftstorage end-copy{option}",
        )


def check_site(
    database: pb.DatabaseStatus | pb.StatusReply, now: float, location: str, option: str
) -> Iterator[Finding]:
    """Report a secondary site that is not keeping up, and problems left over from a promotion."""
    if not database.HasField("followed"):
        return
    found = database.followed
    if found.untold:
        site = found.site
        how = f"raftstorage follow fences that site once it responds, and so does raftstorage promote{option}"
        if is_backup(site):
            site, how = f"the site of {site}", f"raftstorage promote{option} --site HOST:PORT fences that site"
        yield Finding(
            f"{site} may also accept writes, because this cluster was promoted, but could not fence it yet",
            f"make applications write only to this cluster. Running {how}. If it will never run again: "
            f"raftstorage promote{option} --gone",
            grave=True,
        )
    elif found.stopped:
        if database.last_tid > found.common:
            since = f"--since {next_tid(found.common).hex()}"
            yield Finding(
                f"the commits here after {found.common.hex()} are missing from {found.site}, which is "
                "now the primary site",
                f"list them with raftstorage log {since} -n 0 --database {location}, save them "
                f"with raftstorage export only.fs --blob-dir only.blobs {since} --from "
                f"{location}, and repeat the changes that you need on the primary site",
            )
    elif found.trouble:
        yield Finding(
            f"replication from {found.site} is failing ({found.trouble})", "check the log of raftstorage follow"
        )
    elif found.whole_from:
        yield Finding(
            f"this site cannot serve reads yet, because a pack at {found.site} removed transactions that had "
            "not been replicated",
            "wait until replication has caught up"
            + (", and find out why it was interrupted for so long" if found.complete else ""),
        )
    elif now - found.complete > (MAX_BACKUP_SITE_LAG_SECONDS if is_backup(found.site) else MAX_SITE_LAG_SECONDS):
        since = f"for {now - found.complete:.0f} s" if found.complete else "yet"
        yield Finding(
            f"this cluster has not caught up with {found.site} {since}",
            "check the log of raftstorage follow (or serve --follow), and the network between the sites",
        )


def check_subscribers(subscribers: Sequence[pb.Copy], now: float, option: str) -> Iterator[Finding]:
    """Report subscribers, such as backups, that are missing, outdated, incomplete, or failed a test restore."""
    for each in subscribers:
        is_named = bool(each.name.removeprefix(SITE_SUBSCRIBER_PREFIX))
        name = f"the subscriber {each.name!r}" if is_named else "a subscriber"
        word = (shlex.quote(each.name) if is_named else "SUBSCRIBER") + option
        age = now - each.complete
        if each.missing:
            yield Finding(
                f"{name} is missing from its location",
                f"mount its disk or put it back. If it was removed on purpose: raftstorage unsubscribe {word}",
            )
        elif is_subscriber_overdue(each, now):
            old = f"{age / 86_400:.1f} days" if age >= 86_400 else f"{age / 60:.0f} minutes"
            yield Finding(
                f"{name} is {old} old",
                f"find out why it is not being updated. If it is no longer needed: raftstorage unsubscribe {word}",
            )
        if each.problem:
            yield Finding(
                f"{name} could not be restored ({each.problem})",
                "check the log of the test restore, and make another backup until the cause is known",
            )
        if each.incomplete:
            yield Finding(
                f"{name} is missing history that a pack removed after it stopped waiting",
                "bring it up to date. There will be a gap in its history",
            )
