"""Decides which jobs fail, from what they leave behind on this node and in the databases."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

from raftstorage.node.diagnostics.backups import is_saved_by_job
from raftstorage.node.diagnostics.installation import Adviser
from raftstorage.node.diagnostics.problems import format_problem
from raftstorage.node.engine.databases import Databases
from raftstorage.node.options import NodeOptions
from raftstorage.node.service.initial_restore import find_restore_refusal
from raftstorage.node.upkeep.facts import list_unpacked
from raftstorage.node.upkeep.job_timers import JobTimers
from raftstorage.proto.settings.upkeep import OFFLOAD, PACK, RESTORE, TEST_RESTORE, VERIFY, parse_separate_jobs
from raftstorage.proto.util.text import format_duration

#: How often the history is read for the metrics.
PACK_CHECK_SECONDS = 300.0


class JobMonitor:
    """Watches the offloader, verifications, the initial restore, and the separate pack and test restore.

    A verification leaves no record in the log, so each node keeps its own timer for that job. `now` returns
    the cluster's time. `is_failing` is thread-safe; everything else needs the event loop.
    """

    def __init__(
        self, options: NodeOptions, databases: Databases, now: Callable[[], float], is_leader: Callable[[], bool]
    ) -> None:
        self._ages = parse_separate_jobs(options.separate_job)
        self._options = options
        self._adviser = Adviser(options.helm_release)
        self._databases = databases
        self._now = now
        self._is_leader = is_leader
        self._timers = JobTimers(options.directory, self._ages.keys() & {VERIFY, TEST_RESTORE}, now)
        if set(self._list_test_restore_times()) != {0}:  # no backup is waiting for its first test restore
            self._timers.reset(TEST_RESTORE)
        self._unpacked: list[str] = []

    async def run(self) -> None:
        """Keep the pack's metric current on the leader. On other nodes, a snapshot may be replacing the store."""
        while PACK in self._ages:
            if self._is_leader():
                self.find_unpacked()
            else:
                self._unpacked = []
            await asyncio.sleep(PACK_CHECK_SECONDS)

    def find_unpacked(self) -> list[str]:
        """Return the names of the databases with history that the separate pack should have removed."""
        if age := self._ages.get(PACK):
            self._unpacked = list_unpacked(self._databases, self._now(), 0, age)
        return self._unpacked

    def record_verification(self) -> None:
        self._timers.reset(VERIFY)

    def is_failing(self, job: str) -> bool:
        offloading = self._databases.default.offloading.cluster_state
        has_failed = {
            OFFLOAD: offloading.problem and not offloading.halted,
            PACK: self._unpacked,
            RESTORE: self._find_restore_refusal(),
        }
        return bool(has_failed.get(job)) or self._is_late(job)

    def list_problems(self) -> Iterator[str]:
        """On the leader, describe a refused restore and the jobs that are late."""
        if refusal := self._find_restore_refusal():
            advice = self._adviser.choose(
                "restore into empty directories. To keep this data, restart the nodes with their earlier options, "
                "without --await-restore",
                chart="restore without the old volumes (docs/operations/kubernetes-operations.md, If the "
                "restore is refused). To keep this data, remove the value restore.from, and give backup.to and "
                "blobStore.url the values that they had with this data",
            )
            effect = "Applications get that data, and no backup starts in a new location"
            yield format_problem(f"the restore was refused, because {refusal}. {effect}", advice)
        for job in filter(self._is_late, (VERIFY, TEST_RESTORE) if self._is_leader() else ()):
            text = f"the {job} job has not finished for more than {format_duration(self._ages[job])}"
            advice = self._adviser.check_job_log(job)
            if job == VERIFY:
                advice = f"if this node has missed the last run, run the job again. Otherwise {advice}"
            yield format_problem(text, advice)

    def _find_restore_refusal(self) -> str:
        return find_restore_refusal(self._databases, self._options) if self._is_leader() else ""

    def _is_late(self, job: str) -> bool:
        if job not in (VERIFY, TEST_RESTORE) or job not in self._ages:
            return False
        if job == VERIFY:  # a follower may only have been down during the last run
            return self._is_leader() and self._timers.read_seconds(job) > self._ages[job]
        return self._find_test_restore_age() > self._ages[job]

    def _find_test_restore_age(self) -> float:
        """Return the seconds since the last test restore or else on its timer, or 0 if no backup has data."""
        if not (times := self._list_test_restore_times()):
            return 0.0
        return self._now() - max(times) if any(times) else self._timers.read_seconds(TEST_RESTORE)

    def _list_test_restore_times(self) -> list[float]:
        """Return the time of the last test restore, or 0, for each backup that has data."""
        return [
            each.tested_at / 1000
            for engine in list(self._databases.engines.values())
            for each in list(engine.subscriptions.by_name.values())
            if any(each.tid) and is_saved_by_job([each], engine.last_tid)
        ]
