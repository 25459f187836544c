"""Diagnoses the packs, prunes, sweeps and backups that something holds back. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import cast

from raftstorage.node.diagnostics.finding import Finding
from raftstorage.node.diagnostics.installation import Adviser
from raftstorage.node.diagnostics.refusals import list_databases
from raftstorage.node.diagnostics.status import NodeStatus, find_current_reply
from raftstorage.proto.delays import ALL_JOBS, describe_delay, explain_delay
from raftstorage.proto.settings.upkeep import PACK
from raftstorage.proto.storage_pb2 import Delay

#: The name of a backup's subscriber: the location, which is cut off at the start if it is long, and a short id.
_BACKUP_NAME = re.compile(r"(?=.{,99}$)(.+?)(/databases/[0-9a-f]{32})? [0-9a-f]{8}")


def check_delays(statuses: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Report each job that is held back, with the cause and the way out."""
    adviser = Adviser.from_statuses(statuses)
    for database in list_databases(find_current_reply(statuses)):
        cluster = adviser.locate(database.name if database.number else "")
        for delayed in database.delayed_jobs:
            delay = Delay(cause=cast(Delay.Cause, delayed.cause), seconds=delayed.seconds)
            if delayed.job == ALL_JOBS:
                subject = (
                    "any pack or prune that you run" if delayed.is_advisory else "every pack, prune and sweep"
                )
            elif delayed.job == PACK:
                waits = f", which waits for {delayed.subscriber!r}," if delayed.subscriber else ""
                subject = f"the pack of the database {database.name}{waits}"
            else:
                subject = f"the {delayed.job} of {delayed.subscriber!r}"
            # A store with a retention period refuses deletions by design.
            is_advisory = delayed.is_advisory or delay.cause == Delay.DELETION_REFUSED
            backup = _BACKUP_NAME.fullmatch(delayed.subscriber)
            _, advice = explain_delay(delay, delayed.subscriber, backup[1] if backup else "LOCATION", cluster)
            yield Finding(describe_delay(subject, delay), advice, advisory=is_advisory)
