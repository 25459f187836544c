"""The names of the upkeep jobs, and the reports that a job sends to the node that supervises it.

A report is one line on the pipe that REPORT_VARIABLE names: its kind, a space, and printable text. Reports have
their own pipe, because a command's output may quote whatever a tenant has stored.
"""

from collections.abc import Collection, Iterable, Mapping

from raftstorage.proto.databases import CHECK_DATABASES, DEFAULT_DATABASE
from raftstorage.proto.util.text import parse_duration

BACKUP, OFFLOAD, PACK, PRUNE, VERIFY, TEST_RESTORE = "backup", "offload", "pack", "prune", "verify", "backup-try"
#: The initial restore, which nodes never run themselves.
RESTORE = "restore"
#: The replicator of a secondary site. Unlike the other jobs, it runs on every node.
FOLLOW = "follow"

#: The state of a job on a secondary or fenced site.
IDLE_STATE = "idle on a read-only site"

#: Ends a directory's path in a node's settings while its symbolic links are unknown, because its mount hangs or
#: fails. Such a value differs from every resolved path, so a leader of any release deletes nothing under it.
UNRESOLVED = " (unresolved)"

#: Holds the id of the process with which `raftstorage.ops.child` dies.
PARENT_VARIABLE = "RAFTSTORAGE_PARENT_PID"
#: Is set by a program that starts a node at an address that no other cluster can expect a member at.
NO_FORMER_PEERS_VARIABLE = "RAFTSTORAGE_NO_FORMER_PEERS"
#: Holds the number of the file descriptor that receives the reports.
REPORT_VARIABLE = "RAFTSTORAGE_JOB_REPORT_FD"
#: Holds the latest time, in Unix seconds, that the node trusted when it started the job.
TRUSTED_TIME_VARIABLE = "RAFTSTORAGE_JOB_TRUSTED_TIME"
#: Holds the bytes that a job must leave free on the node's disk, a space, and the node's directory.
RESERVE_VARIABLE = "RAFTSTORAGE_JOB_DISK_RESERVE"
#: Unless a majority confirms the time, the trusted time advances by at most this many seconds per second.
MAX_TIME_RATE = 2.0
#: The job is not hung.
PROGRESS_REPORT = "progress"
#: A continuous job has been through all databases. The text is the first problem, if there was one.
PASS_REPORT = "pass"  # noqa: S105 - not a password
#: Something failed, as the text describes, and the job continues.
ERROR_REPORT = "error"
#: The job has left out optional work, as the text describes. That is no failure, so the job is not repeated.
NOTICE_REPORT = "notice"
#: Maximum length of the text of a report.
MAX_REPORT_CHARS = 500


#: The jobs that show their progress in the database.
CONTINUOUS_JOBS = (BACKUP, OFFLOAD, FOLLOW)


def is_option_relevant(option: str, *, is_learner: bool) -> bool:
    """Return whether a member's value of an upkeep option matters to the cluster.

    A learner never leads, so it runs no job. But it drops offloaded blobs like every node, and must then read them
    from the same store. A node reports its `blob-store` only together with `offload-after`.
    """
    return not is_learner or option in ("blob-store", "offload-after")


def select_collectable(names: Mapping[int, str], chosen: Collection[str], *, is_scoped: bool = False) -> set[str]:
    """Return the databases in which a scheduled pack may collect garbage, given all their `names` by number.

    Imported references between databases leave no keep-garbage mark. Unless the cluster has only its default
    database and those of checks, the operator must therefore have `chosen` a database by name, or all with "*".
    That also holds if the caller `is_scoped`, and so may not see every database.
    """
    counted = [number for number, name in names.items() if not number or name not in CHECK_DATABASES]
    allows_all = "*" in chosen or (counted == [0] and not is_scoped)
    return {
        name
        for number, name in names.items()
        if allows_all or name in chosen or (not number and DEFAULT_DATABASE in chosen)
    }


def parse_separate_jobs(values: Iterable[str]) -> dict[str, float]:
    """Return the jobs in `--separate-job`: periodic jobs with their age in seconds, others with 0.

    Raises ValueError for an unknown job.
    """
    jobs = {}
    for value in values:
        name, has_age, age = value.partition("=")
        jobs[name] = parse_duration(age, "d") if has_age else 0.0
        if not (name in (PACK, VERIFY, TEST_RESTORE) and jobs[name] if has_age else name in CONTINUOUS_JOBS):
            raise ValueError(
                f"invalid job {value!r}: name a continuous job ({', '.join(CONTINUOUS_JOBS)}), or a periodic job "
                "(pack, verify, backup-try) and the time after which it is overdue, as in pack=9d"
            )
    return jobs
