"""What can hold back a pack, prune, sweep or backup: the one table of causes, and of the way out of each."""

from __future__ import annotations

from raftstorage.proto.addresses import split_database
from raftstorage.proto.commands import ANY_ADDRESS, format_command
from raftstorage.proto.storage_pb2 import Delay
from raftstorage.proto.tids import tid_to_seconds
from raftstorage.proto.util.text import quote_argument

#: `status` and the alert report a job that is further behind its settings than this.
MAX_DELAY_SECONDS = 86_400.0
#: The name of the job in a delay that concerns all packs, prunes and sweeps.
ALL_JOBS = "all"

#: The causes that `confirm-time` ends.
CONFIRMABLE_CAUSES = (Delay.TRUSTED_TIME, Delay.WRONG_PERIOD, Delay.STORE_CLOCK)

_CONFIRM = "if the clock is right now, run {confirm}"
#: By cause: the reason, and the advice. `explain_delay` fills in the arguments of a command.
_CAUSES = {
    Delay.TRUSTED_TIME: (
        "no majority has confirmed the clock since the node was down or its clock jumped",
        f"correct the clock or, {_CONFIRM}",
    ),
    Delay.WRONG_PERIOD: (
        "a clock was wrong, so transactions may be younger than their timestamps",
        _CONFIRM,
    ),
    Delay.FUTURE_TIDS: (
        "transactions are dated in the future, so their age is unknown",
        "correct the clock. Until it reaches that date, only pack --days 0 and a new backup location shed history",
    ),
    Delay.STORE_CLOCK: (
        "the store's clock is behind the database's",
        "correct the wrong clock. If the database's clock is right, you can also run {confirm}",
    ),
    Delay.LOCAL_CLOCK: (
        "the pruning machine's clock, or the latest run that saved all databases, is behind the database's clock",
        "correct the wrong clock, and check that the backup succeeds for every database",
    ),
    Delay.DELETION_REFUSED: (
        "the store refuses to delete obsolete files",
        "give the backup's key permission to delete in {location} (s3:DeleteObject on S3), or wait until the "
        "store's retention period ends. The job logs the store's reason, and tries again daily",
    ),
    Delay.DAMAGE: (
        "files of the backup are missing or corrupt",
        "put the files back, or back up to a new location. To list them, run raftstorage backup verify {location}",
    ),
    Delay.FAILURE: ("the latest prune failed", "read the error in the log of the backup job"),
    Delay.PROTECTED_POINT: (
        "later points in time cannot be restored for all databases together",
        "check that every database is saved and replicated, and run raftstorage backup verify {location}",
    ),
    Delay.UNFINISHED_COPY: (
        "it has had no commit since an import or restore, which may be continued",
        "nothing else is needed once that copy has finished: packs resume after the first commit",
    ),
    Delay.SUBSCRIBER: (
        "this subscriber has not read the transactions yet",
        "let it catch up or, if it is obsolete, run {unsubscribe}",
    ),
    Delay.NEEDS_ADOPTION: (
        "this cluster was recovered or copied from the one that is backed up there",
        "back a test copy up to another location. If it replaces the original, run {adopt}",
    ),
    Delay.DIVERGED: (
        "the backup has another history than the database",
        "first check whether a clone of this cluster has written to the backup (docs/operations/clones.md). If "
        "not, and the database has lost commits that the backup has, stop the applications and restore the backup "
        "(docs/operations/restore.md). Otherwise keep that backup, back up to a new location, and run "
        "{unsubscribe}",
    ),
    Delay.OTHER_SOURCE: (
        "another copy of this cluster seems to be backing up there",
        "give a clone its own backup location (docs/operations/clones.md). If no other copy runs, the backup "
        "continues within five minutes",
    ),
    Delay.LOCATION_REFUSED: (
        "the job cannot use that location, and saves nothing",
        "read the job's log, and correct its location, key or permissions. If the job now has another location, "
        "or is obsolete, run {unsubscribe}",
    ),
}


def find_period_delay(requested: bytes, cutoff: bytes, last: bytes, now: float) -> Delay:
    """Return the delay of a job whose cutoff a period has moved. `last` is the latest transaction."""
    if cutoff >= min(requested, last):
        return Delay()
    is_ahead = tid_to_seconds(last) > now + MAX_DELAY_SECONDS
    seconds = tid_to_seconds(requested) - tid_to_seconds(cutoff) if any(cutoff) else 0.0
    return Delay(cause=Delay.FUTURE_TIDS if is_ahead else Delay.WRONG_PERIOD, seconds=seconds)


def explain_delay(
    delay: Delay, subscriber: str = "SUBSCRIBER", location: str = "LOCATION", cluster: str = ANY_ADDRESS
) -> tuple[str, str]:
    """Return why a job is held back, and what to do. A newer release may have reported an unknown cause."""
    reason, advice = _CAUSES.get(
        delay.cause, ("of a cause that this release does not know", "upgrade raftstorage")
    )
    return reason, advice.format(
        location=quote_argument(location),
        confirm=format_command("confirm-time", cluster=split_database(cluster)[0]),
        unsubscribe=format_command("unsubscribe", subscriber, cluster=cluster),
        adopt=format_command("backup adopt", location, cluster=cluster),
    )


def describe_delay(subject: str, delay: Delay) -> str:
    """Return the statement that `subject`, such as "the pack", is held back, with the size and the cause."""
    if delay.seconds >= MAX_DELAY_SECONDS:
        size = f" by {delay.seconds / 86_400:,.1f} days"
    else:
        size = f" by {delay.seconds / 60:,.0f} min" if delay.seconds else ""
    return f"{subject} is held back{size}, because {explain_delay(delay)[0]}"


def format_warning(subject: str, delay: Delay) -> str:
    """Return the warning that a command prints about its own delay."""
    advice = explain_delay(delay)[1]
    return f"warning: {describe_delay(subject, delay)}. {advice[0].upper()}{advice[1:]}"
