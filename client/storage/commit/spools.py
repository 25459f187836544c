"""Closes the temporary files of large transactions as soon as no commit can need them.

Reference counts are not enough, because an exception that the application keeps refers to its transaction.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftstorage.client.errors import ClusterError, CommitOutcomeUnknown
from raftstorage.client.routing.payload import SpooledRecords
from raftstorage.client.zodb import POSException


class SharedSpool:
    """The spooled records of one transaction, and the number of transactions that may still send them."""

    def __init__(self, records: SpooledRecords) -> None:
        self.records = records
        self.users = 1


class Spools(list[SharedSpool]):
    """The spools that one transaction keeps open."""

    def release(self, *, may_be_sent: bool) -> None:
        """Close the spools that only this transaction, which has ended, was using.

        If the transaction may still be sent, its spools close when the last reference to its body is dropped.
        """
        spools = self.copy()
        self.clear()
        if may_be_sent:
            return
        for spool in spools:
            spool.users -= 1
            if not spool.users:
                spool.records.close()


def has_outcome(error: BaseException) -> bool:
    """Return whether a vote or commit that has raised `error` will never be sent again.

    Resolving CommitOutcomeUnknown resends the records. Only the storage's other errors prove that the call has
    ended. Any other exception may come from a signal handler, and the event loop continues an interrupted call.
    """
    return isinstance(error, ClusterError | POSException.POSError) and not isinstance(error, CommitOutcomeUnknown)


def share_spools(participants: Sequence[Spools]) -> None:
    """Make each participant of a joint commit keep all spools open, because any of them can resend all."""
    spools = [spool for each in participants for spool in each]
    for spool in spools:
        spool.users = len(participants)
    for each in participants:
        each[:] = spools
