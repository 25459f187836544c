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
    copy: pb.Copy


@dataclass(frozen=True, slots=True)
class CopySummary:
    """A backup or secondary site. `parts` begins with the subscriber that names it."""

    parts: Sequence[Part]

    @property
    def root(self) -> pb.Copy:
        return self.parts[0].copy

    @property
    def is_site(self) -> bool:
        return self.root.name.startswith(SITE_SUBSCRIBER_PREFIX)

    @property
    def has_state(self) -> bool:
        return all(has_state(copy, database.last_tid) for database, copy in self.parts)

    def merge(self) -> pb.Copy:
        """Return one subscriber that is as old, and as untested, as the worst of those that save data."""
        with_data = [copy for database, copy in self.parts if any(database.last_tid)] or [self.root]
        every = [copy for _, copy in self.parts]
        problem = next((each.problem for each in every if each.problem), "")
        return pb.Copy(
            name=self.root.name,
            complete=min(each.complete for each in with_data),
            tried=max(each.tried for each in every) if problem else min(each.tried for each in with_data),
            seconds=sum(each.seconds for each in with_data),
            problem=problem,
            awaited=max(each.awaited for each in every),
            missing=any(each.missing for each in every),
            image_time=self.root.image_time,
        )


def get_location(copy: pb.Copy) -> str:
    """Return the end of a backup's location, which precedes the backup's id in its subscriber's name."""
    return copy.name.rpartition(" ")[0]


def is_part_of(copy: pb.Copy, root: pb.Copy) -> bool:
    """Return whether a named database's subscriber has the name, or is inside the location, of `root`."""
    directory = _SET_DIRECTORY.search(get_location(copy))
    if directory is None:
        return copy.name == root.name
    return f"{get_location(root)}{directory[0]}".endswith(get_location(copy))


def summarize_copies(databases: Sequence[pb.DatabaseStatus]) -> list[CopySummary]:
    """Return the copies of the first database, with their parts in the others.

    If the first database is empty, the other databases' own copies follow.
    """
    first, *others = databases
    groups = [[Part(first, copy)] for copy in first.copies]
    own: list[list[Part]] = []
    for database in others:
        for copy in database.copies:
            fitting = [group for group in groups if is_part_of(copy, group[0].copy)]
            # A new backup can have the location of a missing one.
            fitting.sort(key=lambda group: group[0].copy.missing != copy.missing)
            if fitting:
                fitting[0].append(Part(database, copy))
            elif any(database.last_tid) and not any(first.last_tid):
                own.append([Part(database, copy)])
    return [CopySummary(parts) for parts in (*groups, *own)]
