"""Decides which upkeep jobs run, and records their outcomes. Has no clock and does no I/O.

A continuous job runs all the time. Heavy jobs start at the configured time of day, one at a time. A heavy job's
next run follows from its last success, so any number of missed runs is made up by one run.

If the backup's store allows only one writer, the backup pauses for the prune. The prune stays a job of its own, so
that it still needs the voters' agreement, a successful backup and the trusted time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from raftstorage.node.upkeep.options import DAY_SECONDS, Settings, describe_overlap
from raftstorage.proto.admin_pb2 import UpkeepJob, UpkeepSettings, UpkeepState
from raftstorage.proto.settings.node_flags import NodeFlags
from raftstorage.proto.settings.upkeep import (
    BACKUP,
    IDLE_STATE,
    MAX_TIME_RATE,
    OFFLOAD,
    PACK,
    PRUNE,
    TEST_RESTORE,
    UNRESOLVED,
    VERIFY,
    is_option_relevant,
)

HOUR_SECONDS = 3600
#: The delay before a continuous job is restarted doubles up to this limit.
MAX_RESTART_SECONDS = 15
#: The delays before the retries of a heavy job. After these, it is tried once a day.
RETRY_SECONDS = (60, 600, 3600)
#: A recorded time that is further in the future came from a wrong clock.
MAX_CLOCK_SKEW_SECONDS = 600

#: A trusted time that lags by less than this catches up at SMALL_LAG_RATE seconds per second, so that a machine
#: that runs a few hours a day keeps up. A clock that is further ahead gets only MAX_TIME_RATE.
MAX_SMALL_LAG_SECONDS, SMALL_LAG_RATE = 5 * DAY_SECONDS, 8.0

RUNNING = "running"
#: The state of a continuous job that runs, but whose latest pass has failed.
FAILING = "failing"


class JobKind(NamedTuple):
    """The fixed properties of a job.

    Attributes:
        option: The option that enables the job.
        is_continuous: The job runs until it is stopped.
        has_interval: The value of `option` is the number of days between runs, which is otherwise 1.
        location_option: The option that names the job's store. A new store starts a new record.
        deletes_by: The options that decide what the job deletes. The members must agree on them, as far as
            `is_option_relevant` says.
        follows_backup: If a backup is configured, the job waits for its first pass.
        runs_at_any_site: The job concerns this cluster's own storage, so a secondary or fenced site runs it too.
        grace_seconds: How late a success may be before the job is overdue.
    """

    option: str
    is_continuous: bool = False
    has_interval: bool = False
    location_option: str = ""
    deletes_by: tuple[str, ...] = ()
    follows_backup: bool = False
    runs_at_any_site: bool = False
    grace_seconds: float = 12 * HOUR_SECONDS


#: Heavy jobs that are due together run in this order.
JOBS = {
    BACKUP: JobKind("backup", is_continuous=True, location_option="backup", grace_seconds=900),
    OFFLOAD: JobKind(
        "offload-after",
        is_continuous=True,
        location_option="blob-store",
        deletes_by=("offload-after", "blob-store"),
        runs_at_any_site=True,
    ),
    PACK: JobKind("pack-days", deletes_by=("pack-days", "pack-collect"), follows_backup=True),
    PRUNE: JobKind(
        "backup-keep", location_option="backup", deletes_by=("backup-keep", "backup"), follows_backup=True
    ),
    VERIFY: JobKind("verify-every", has_interval=True, runs_at_any_site=True),
    TEST_RESTORE: JobKind("backup-try-every", has_interval=True, location_option="backup", follows_backup=True),
}


@dataclass(frozen=True, slots=True)
class Observation:
    """What the leader knows about the cluster at one moment.

    Attributes:
        now: The cluster's time according to the leader, in Unix seconds.
        members: The settings of every member, or None for a member that has not responded to this leader.
        running: The jobs that run on this node.
        separate: The jobs that an operator runs separately, each with the time of its last success or 0.
        is_read_only: The cluster is a secondary or fenced site.
        is_time_confirmed: A majority of the voters has recently confirmed `now`.
        confirmed_at: When an operator last confirmed the time, or 0.
        monotonic: The leader's monotonic clock, in seconds.
        stopping: The jobs that were stopped on this node, and whose processes have not exited yet.
        is_single_writer, stores: See `UpkeepOptions`.
        learners: The `members` that have no vote.
        is_backup_untested: The backup that is now at the job's location has had no test restore.
    """

    now: float
    members: Mapping[int, Settings | None]
    running: Collection[str] = ()
    separate: Mapping[str, float] = field(default_factory=dict)
    is_read_only: bool = False
    is_time_confirmed: bool = False
    monotonic: float = 0.0
    confirmed_at: float = 0.0
    stopping: Collection[str] = ()
    is_single_writer: bool = False
    learners: Collection[int] = ()
    stores: Settings = field(default_factory=dict)
    is_backup_untested: bool = False

    def list_concerned(self, option: str) -> list[int]:
        """Return the members whose value of `option` matters."""
        return [node for node in self.members if is_option_relevant(option, is_learner=node in self.learners)]


def restart_delay(exits: int) -> float:
    """Return the seconds to wait before restarting a continuous job that has exited `exits` times in a row."""
    return min(MAX_RESTART_SECONDS, 1 << min(exits - 1, 8))


def list_unscheduled(settings: Settings, state: UpkeepState) -> list[str]:
    """Return the continuous jobs in `settings` that have no record in `state` for their current store."""
    recorded = {(job.name, job.location) for job in state.jobs}
    return [
        name
        for name, kind in JOBS.items()
        if kind.is_continuous
        and kind.option in settings
        and (name, settings[kind.location_option]) not in recorded
        and not settings[kind.location_option].endswith(UNRESOLVED)
    ]


def _find_store_obstacle(kind: JobKind, stores: Settings) -> str:
    """Return why a job must not use its store, or "". In a directory, it must first rule out an overlap.

    The backup job does not wait for the blob store's mount, because new commits would have no backup meanwhile. It
    deletes only manifests, segments and abandoned partial files, whose names no object of a blob store has.
    """
    own = stores.get(kind.location_option, "")
    for option in stores if own.startswith("/") and kind is not JOBS[BACKUP] else [kind.location_option]:
        if stores.get(option, "").endswith(UNRESOLVED):
            return f"paused: the {option} directory does not respond"
    return "paused: backup and blob-store overlap" if own and describe_overlap(stores) else ""


def _is_succeeding(job: UpkeepJob, now: float) -> bool:
    """Return whether a continuous job's latest pass was recent and successful."""
    return not job.failures and now - job.last_success <= JOBS[job.name].grace_seconds


class Schedule:
    """The schedule during one leader's term. It has that leader's `settings`, and continues from `state`.

    If `state` is empty, the trusted time starts from `last_commit_at`, the time of the latest transaction or 0.

    Attributes:
        trusted_time: The latest time from which jobs may count back when they delete.
    """

    def __init__(self, settings: Settings, state: UpkeepState, last_commit_at: float = 0.0) -> None:
        self._settings = settings
        self._members: dict[int, Settings] = {node: dict(each.options) for node, each in state.members.items()}
        self._jobs = {job.name: job for job in state.jobs}
        # Older releases record no trusted time, but the jobs' times show when they last ran.
        times = (max(job.since, job.last_success) for job in state.jobs)
        self.trusted_time = state.trusted_time or max(times, default=last_commit_at)
        self._trusted_at: float | None = None  # the monotonic time of the last update
        # Failed exits since each job's last pass. A new leader retries immediately: it may not have the fault.
        self._exits: Counter[str] = Counter()
        hours, minutes = settings.get("upkeep-time", NodeFlags.upkeep_time).split(":")
        self._time_of_day = int(hours) * HOUR_SECONDS + int(minutes) * 60

    @property
    def state(self) -> UpkeepState:
        """A copy of the state for the next leader. It is empty once no member has a job."""
        members = {node: UpkeepSettings(options=each) for node, each in self._members.items()}
        state = UpkeepState(members=members, jobs=self._jobs.values(), trusted_time=self.trusted_time)
        return state if self._jobs else UpkeepState()

    def plan(self, seen: Observation) -> set[str]:
        """Update the state, and return the jobs that should be running. The caller stops all others."""
        self._update_trusted_time(seen)
        self._update_jobs(seen)
        wanted: set[str] = set()
        for name, job in self._jobs.items():
            if seen.is_read_only and not JOBS[name].runs_at_any_site:
                job.state, job.next_run, job.deadline, job.failures = IDLE_STATE, 0, 0, 0
                continue
            if job.state == IDLE_STATE:
                job.since, self._exits[name] = seen.now, 0
            if seen.separate.get(name, 0.0) > max(job.last_success, job.since):
                self.record_pass(name, seen.separate[name], "")
            self._update_times(job, seen.now)
            job.state = self._find_obstacle(job, seen, wanted) or RUNNING
            if job.state == RUNNING:
                wanted.add(name)
                job.notice = job.notice if name in seen.running else ""
            if job.state == RUNNING or name in seen.separate:
                job.next_run = 0
            if job.state == RUNNING and job.failures and JOBS[name].is_continuous:
                job.state = FAILING
        return self._keep_one_writer(wanted, seen) if seen.is_single_writer else wanted

    def _keep_one_writer(self, wanted: set[str], seen: Observation) -> set[str]:
        """Return `wanted` without the jobs that would write to the backup while another process does."""
        alive = {*seen.running, *seen.stopping}
        if BACKUP in wanted and PRUNE in wanted | alive:
            self._jobs[BACKUP].state, wanted = "waits for prune", wanted - {BACKUP}
        if PRUNE in wanted and BACKUP in alive:
            self._jobs[PRUNE].state, wanted = "waits for the backup to stop", wanted - {PRUNE}
        return wanted

    def record_pass(self, name: str, now: float, problem: str) -> None:
        """Record that a job has been through all databases. That is a success unless there was a `problem`."""
        job = self._jobs[name]
        job.has_finished_pass, self._exits[name] = True, 0
        if problem:
            self.record_failure(name, now, problem)
        else:
            job.last_success, job.failures = now, 0

    def record_failure(self, name: str, now: float, error: str) -> None:
        job = self._jobs[name]
        job.last_failure, job.last_error = now, error
        job.failures += 1

    def record_notice(self, name: str, notice: str) -> None:
        """Record what a running job has left out. The notice stays until the job's next run begins."""
        self._jobs[name].notice = notice

    def record_exit(self, name: str, now: float, error: str) -> None:
        """Record that a job has ended or could not start. `error` is empty if it succeeded."""
        if error or JOBS[name].is_continuous:
            self._exits[name] += 1
            self.record_failure(name, now, error or "it exited unexpectedly")
        else:
            self.record_pass(name, now, "")

    def _update_trusted_time(self, seen: Observation) -> None:
        """Follow a confirmed time immediately, and any other time at a bounded rate, and only forwards."""
        elapsed = 0.0 if self._trusted_at is None else seen.monotonic - self._trusted_at
        self._trusted_at = seen.monotonic
        if seen.is_time_confirmed or not self.trusted_time:
            self.trusted_time = seen.now
        elif seen.now > self.trusted_time:
            rate = SMALL_LAG_RATE if seen.now - self.trusted_time < MAX_SMALL_LAG_SECONDS else MAX_TIME_RATE
            self.trusted_time = min(seen.now, max(seen.confirmed_at, self.trusted_time + rate * elapsed))

    def _update_jobs(self, seen: Observation) -> None:
        """Keep a record of each job that any voter has, so that it becomes overdue under any leader."""
        known = self._members | {node: each for node, each in seen.members.items() if each is not None}
        self._members = {node: each for node, each in known.items() if node in seen.members}
        previous, self._jobs = self._jobs, {}
        for name, kind in JOBS.items():
            if self._is_set_anywhere(kind.option, seen):
                job, location = previous.get(name), self._settings.get(kind.location_option, "")
                if name == TEST_RESTORE and job is not None and job.last_success and seen.is_backup_untested:
                    job = UpkeepJob(name=name, location=job.location, since=seen.now)  # it tested another backup
                if job is None or not (location in ("", job.location) or location.endswith(UNRESOLVED)):
                    job = UpkeepJob(name=name, location=location, since=seen.now)
                self._jobs[name] = job

    def _is_set_anywhere(self, option: str, seen: Observation) -> bool:
        return any(option in self._members.get(node, ()) for node in seen.list_concerned(option))

    def _update_times(self, job: UpkeepJob, now: float) -> None:
        # A leader whose clock was far ahead must not postpone the job until that time.
        for name in ("since", "last_success", "last_failure"):
            if getattr(job, name) > now + MAX_CLOCK_SKEW_SECONDS:
                setattr(job, name, now)
        kind, exits = JOBS[job.name], self._exits[job.name]
        if kind.is_continuous:
            due = max(job.since, job.last_success)
            job.next_run = job.last_failure + restart_delay(exits) if exits else 0
        else:
            settings = next(each for each in (self._settings, *self._members.values()) if kind.option in each)
            days = int(settings[kind.option]) if kind.has_interval else 1
            job.next_run = due = max(self._slot_after(job.since), self._slot_after(job.last_success, days))
            if exits > len(RETRY_SECONDS):
                job.next_run = self._slot_after(job.last_failure)
            elif exits:
                job.next_run = job.last_failure + RETRY_SECONDS[exits - 1]
        job.deadline = due + kind.grace_seconds

    def _slot_after(self, at: float, days: int = 1) -> float:
        """Return the `days`-th occurrence of the configured time of day after the time `at`."""
        return ((at - self._time_of_day) // DAY_SECONDS + days) * DAY_SECONDS + self._time_of_day

    def _find_obstacle(self, job: UpkeepJob, seen: Observation, wanted: Collection[str]) -> str:
        """Return the state of a job that must not run now, or "" if it should run."""
        kind, is_running = JOBS[job.name], job.name in seen.running
        if job.name in seen.separate and (kind.is_continuous or not is_running):
            return "yields to a separate job"
        if kind.option not in self._settings:
            return "not configured on the leader"
        if reason := _find_store_obstacle(kind, seen.stores):
            return reason
        if kind.deletes_by and (reason := self._find_disagreement(kind, seen)):
            return reason
        is_encrypted = self._is_set_anywhere("backup-key-file", seen)
        if (
            job.name == BACKUP
            and is_encrypted
            and not (job.has_finished_pass or "backup-key-file" in self._settings)
        ):
            return "paused: the leader has no backup-key-file"
        if job.name == PRUNE and seen.is_single_writer and BACKUP in seen.separate:
            return "paused: without conditional PUT, only the separate backup job may prune"
        if is_running:
            return ""
        if seen.now < job.next_run:
            return "waits to retry" if job.failures else "scheduled"
        # A pack waits for a backup only in the databases to which the backup has subscribed.
        if kind.follows_backup and BACKUP in self._jobs and not self._jobs[BACKUP].has_finished_pass:
            return "waits for the first backup"
        # A prune does not contact the cluster. Only a successful run shows that the backup is still this site's.
        if job.name == PRUNE and not _is_succeeding(self._jobs[BACKUP], seen.now):
            return "waits for a successful backup"
        heavy = [name for name in (*seen.running, *wanted) if not JOBS[name].is_continuous]
        return f"waits for {heavy[0]}" if heavy and not kind.is_continuous else ""

    def _find_disagreement(self, kind: JobKind, seen: Observation) -> str:
        for option in kind.deletes_by:
            for node in seen.list_concerned(option):
                if node not in self._members:
                    return f"paused: the settings of node {node} are unknown"
                if self._members[node].get(option) != self._settings.get(option):
                    return f"paused: {option} differs on node {node}"
        return ""
