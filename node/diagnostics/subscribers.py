"""Summarizes each backup and secondary site over the databases that have data. Does no I/O.

A backup of all databases has one subscriber in each. The default database's subscriber names the whole backup.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from raftstorage.node.diagnostics.backups import has_state
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.sites import SITE_SUBSCRIBER_PREFIX

_SET_DIRECTORY = re.compile(r"/databases/[0-9a-f]{32}$")


class Part(NamedTuple):
    """One database's subscriber."""

    database: pb.DatabaseStatus
    subscriber: pb.SubscriberStatus


@dataclass(frozen=True, slots=True)
class SubscriberSummary:
    """A backup or secondary site. `parts` begins with the subscriber that names it."""

    parts: Sequence[Part]

    @property
    def root(self) -> pb.SubscriberStatus:
        return self.parts[0].subscriber

    @property
    def is_site(self) -> bool:
        return self.root.name.startswith(SITE_SUBSCRIBER_PREFIX)

    @property
    def has_state(self) -> bool:
        return all(has_state(subscriber, database.last_tid) for database, subscriber in self.parts)

    def merge(self) -> pb.SubscriberStatus:
        """Return one subscriber that is as old, and as untested, as the worst of those that save data."""
        with_data = [subscriber for database, subscriber in self.parts if any(database.last_tid)] or [self.root]
        every = [subscriber for _, subscriber in self.parts]
        problem = next((each.test_restore_problem for each in every if each.test_restore_problem), "")
        return pb.SubscriberStatus(
            name=self.root.name,
            caught_up_at=min(each.caught_up_at for each in with_data),
            tested_at=max(each.tested_at for each in every)
            if problem
            else min(each.tested_at for each in with_data),
            test_restore_seconds=sum(each.test_restore_seconds for each in with_data),
            test_restore_problem=problem,
            awaited_until=max(each.awaited_until for each in every),
            missing=any(each.missing for each in every),
            image_time=self.root.image_time,
        )


def get_location(subscriber: pb.SubscriberStatus) -> str:
    """Return the end of a backup's location, which precedes the backup's id in its subscriber's name."""
    return subscriber.name.rpartition(" ")[0]


def is_part_of(subscriber: pb.SubscriberStatus, root: pb.SubscriberStatus) -> bool:
    """Return whether a named database's subscriber has the name, or is inside the location, of `root`."""
    directory = _SET_DIRECTORY.search(get_location(subscriber))
    if directory is None:
        return subscriber.name == root.name
    return f"{get_location(root)}{directory[0]}".endswith(get_location(subscriber))


def summarize_subscribers(databases: Sequence[pb.DatabaseStatus]) -> list[SubscriberSummary]:
    """Return the subscribers of the first database, with their parts in the others.

    If the first database is empty, the other databases' own subscribers follow.
    """
    first, *others = databases
    groups = [[Part(first, subscriber)] for subscriber in first.subscribers]
    own: list[list[Part]] = []
    for database in others:
        for subscriber in database.subscribers:
            fitting = [group for group in groups if is_part_of(subscriber, group[0].subscriber)]
            # A new backup can have the location of a missing one.
            fitting.sort(key=lambda group: group[0].subscriber.missing != subscriber.missing)
            if fitting:
                fitting[0].append(Part(database, subscriber))
            elif any(database.last_tid) and not any(first.last_tid):
                own.append([Part(database, subscriber)])
    return [SubscriberSummary(parts) for parts in (*groups, *own)]
