"""Diagnoses the packs, prunes, sweeps and backups that something holds back. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import cast

from raftstorage.proto.delays import ALL_JOBS, describe_delay, explain_delay
from raftstorage.proto.settings.upkeep import PACK
from raftstorage.proto.storage_pb2 import Delay

from .finding import Finding
from .refusals import list_databases
from .status import NodeStatus, find_current_reply


def check_delays(statuses: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Report each job that is held back, with the cause and the way out."""
    for database in list_databases(find_current_reply(statuses)):
        for held in database.held_jobs:
            delay = Delay(cause=cast(Delay.Cause, held.cause), seconds=held.seconds)
            if held.job == ALL_JOBS:
                subject = "every pack, prune and sweep"
            elif held.job == PACK:
                waits = f", which waits for {held.subscriber!r}," if held.subscriber else ""
                subject = f"the pack of the database {database.name}{waits}"
            else:
                subject = f"the {held.job} of {held.subscriber!r}"
            # A store with a retention period refuses deletions by design.
            is_advisory = delay.cause == Delay.DELETION_REFUSED
            yield Finding(describe_delay(subject, delay), explain_delay(delay)[1], advisory=is_advisory)
