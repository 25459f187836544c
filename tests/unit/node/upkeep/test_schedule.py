"""The upkeep schedule, on a simulated clock and with mock jobs."""

import random
from calendar import monthrange
from collections import defaultdict
from datetime import UTC, datetime

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.stores import DirectoryStore
from raftstorage.node.diagnostics.upkeep import is_overdue
from raftstorage.node.upkeep.schedule import JOBS, Observation, Schedule
from raftstorage.ops.backups.prune import prune
from raftstorage.ops.backups.writer import back_up
from raftstorage.proto.admin_pb2 import UpkeepState
from raftstorage.proto.settings.retention import parse_retention
from raftstorage.proto.settings.upkeep import UNRESOLVED

from tests.unit.node.upkeep.helpers import upkeep
from tests.unit.ops.backups.simulated_time import DAY, SimulatedTime

HOUR = 3600
START = datetime(2025, 1, 1, tzinfo=UTC).timestamp()
SETTINGS = upkeep(
    backup="/b", backup_keep="7d,4w,12m", pack_days="7", blob_store="/s", offload_after="1d"
).settings


class MockCluster:
    """Three members whose jobs take one step. `errors` has the jobs that fail, and `runs` the start times."""

    def __init__(self, settings=SETTINGS):
        self.now, self.members = START, dict.fromkeys((1, 2, 3), settings)
        self.schedule = Schedule(settings, UpkeepState())
        self.running, self.errors, self.runs = set(), {}, defaultdict(list)

    def elect(self, node=1):
        state = UpkeepState.FromString(self.schedule.state.SerializeToString())
        self.schedule, self.running = Schedule(self.members[node], state), set()

    def step(self, seconds=HOUR, **seen):
        """Advance the clock, and return the jobs that have done their work."""
        self.now += seconds
        done = set(self.running)
        for name in done:
            self.runs[name].append(self.now - seconds)
            if JOBS[name].is_continuous and name not in self.errors:
                self.schedule.record_pass(name, self.now, "")
            else:
                self.schedule.record_exit(name, self.now, self.errors.get(name, ""))
                self.running.remove(name)
        self.running = self.schedule.plan(Observation(self.now, self.members, self.running, **seen))
        assert sum(not JOBS[name].is_continuous for name in self.running) <= 1
        return done

    def run_day(self, **seen):
        return set().union(*(self.step(**seen) for _ in range(24)))

    def overdue(self):
        return {job.name for job in self.schedule.state.jobs if is_overdue(job, self.now)}

    def days(self, name):
        return [(at - START) // DAY for at in self.runs[name]]


@pytest.mark.parametrize(
    ("node", "backup", "blob_store", "stopped"),
    [
        (1, "/b", "/s", ""),
        (1, "/b?", "/s", "backup prune backup-try offload"),
        (1, "/b", "/s?", "prune backup-try offload"),
        (1, "/b?", "s3://s", "backup prune backup-try"),
        (1, "s3://b", "/s?", "offload"),
        (1, "/b", "/b/s", "backup prune backup-try offload"),
        (2, "/b?", "/s", "prune"),
        (2, "/b", "/s?", "offload"),
    ],
)
def test_nothing_is_deleted_in_a_directory_whose_links_are_unknown(node, backup, blob_store, stopped):
    """`node` restarts, and cannot resolve the paths that end in a question mark. Node 1 is the leader."""
    stores = {"backup": backup, "blob-store": blob_store}
    resolved = {option: each.rstrip("?") for option, each in stores.items()}
    cluster = MockCluster(SETTINGS | resolved | {"verify-every": "1", "backup-try-every": "1"})
    assert cluster.run_day() == set(JOBS)
    stores = {option: each.replace("?", UNRESOLVED) for option, each in stores.items()}
    cluster.members[node] = cluster.members[node] | stores
    cluster.elect()
    assert set(JOBS) - cluster.run_day(stores=stores if node == 1 else resolved) == set(stopped.split())
    assert all(job.has_finished_pass for job in cluster.schedule.state.jobs), "the jobs' records must be kept"


def test_a_year_with_leader_changes_and_an_outage(seed):
    cluster, chance = MockCluster(), random.Random(seed)
    while cluster.now < START + 365 * DAY:
        if cluster.now == START + 100 * DAY:
            cluster.now += 20.5 * DAY
            cluster.elect()
        elif chance.random() < 0.02:
            cluster.elect(chance.choice((1, 2, 3)))
        cluster.step()
        if not 120 <= (cluster.now - START) / DAY < 121:
            assert cluster.overdue() <= {"backup"}  # a step is longer than the backup's grace period
    assert cluster.days("pack") == cluster.days("prune") == [*range(100), *range(120, 365)]
    assert cluster.days("verify") == cluster.days("backup-try") == [*range(0, 100, 7), *range(120, 365, 7)]
    hours = sorted(at % DAY / HOUR for at in cluster.runs["pack"])
    assert hours[0] == hours[len(hours) * 9 // 10] == 3


@pytest.mark.integration
@pytest.mark.parametrize("days", [40, pytest.param(365, marks=pytest.mark.thorough)])
def test_scheduled_packs_and_prunes_keep_what_retention_promises(tmp_path, monkeypatch, days):
    """The schedule drives a real database and backup, with one commit each day until the end of 2025."""
    cluster, clock, backup = MockCluster(), SimulatedTime(monkeypatch, "2025-01-01"), tmp_path / "backup"
    cluster.now += (365 - days) * DAY
    clock.set(cluster.now)
    archive = Archive(DirectoryStore(backup))
    with open_database(f"embedded:{tmp_path}/data") as db:
        while cluster.now < START + 365 * DAY:
            done = cluster.step()
            clock.set(cluster.now)
            if cluster.now % DAY == 2 * HOUR:
                with db.transaction() as connection:
                    connection.root["day"] = clock.today()
                back_up(archive, db.storage.cluster)
            if "pack" in done:
                db.pack(days=float(SETTINGS["pack-days"]))
            if "prune" in done:
                prune(archive, parse_retention(SETTINGS["backup-keep"]))
                clock.date_files(backup)
        assert len(db.storage.history(bytes(8), 100)) == 8
    month_ends = [f"{month:02}-{monthrange(2025, month)[1]}" for month in range(1, 12)]
    older = [*month_ends[-(days // 31) :], "12-07", "12-14", "12-21"]
    for day in [*older, *(f"12-{number}" for number in range(24, 31))]:
        with open_database(f"backup:{backup}?at=2025-{day}T12:00Z") as db, db.connect() as connection:
            assert connection.root["day"] == f"2025-{day}"
    assert len(list(archive.spans())) == len(older) + 1


def test_a_new_backup_at_the_same_location_is_tested_at_the_next_time_of_day():
    cluster = MockCluster()
    cluster.run_day()
    assert "backup-try" not in cluster.run_day()
    cluster.step(is_backup_untested=True)
    assert [job.last_success for job in cluster.schedule.state.jobs if job.name == "backup-try"] == [0]
    assert "backup-try" in cluster.run_day()


def test_nothing_heavy_runs_before_the_time_of_day():
    cluster = MockCluster(SETTINGS | {"upkeep-time": "22:00"})
    cluster.run_day()
    assert cluster.runs["pack"] == [START + 22 * HOUR]


def test_a_failing_job_is_retried_three_times_and_then_daily():
    cluster = MockCluster(upkeep(pack_days="7").settings)
    cluster.errors["pack"] = "refused"
    for _ in range(2 * 24 * 60):
        cluster.step(60)
    assert [(at - START) / 60 - 180 for at in cluster.runs["pack"]] == [0, 2, 13, 74, 24 * 60]
    assert cluster.overdue() == {"pack"}
    cluster.errors.clear()
    cluster.elect()
    cluster.step(1), cluster.step(1)
    assert not cluster.overdue() and cluster.schedule.state.jobs[0].last_error == "refused"


def test_a_crashing_backup_is_restarted_with_a_delay_and_holds_back_the_first_pack():
    cluster = MockCluster()
    cluster.errors["backup"] = "no credentials"
    for _ in range(60):
        cluster.step(1)
    assert [at - START for at in cluster.runs["backup"]] == [1, 3, 6, 11, 20, 36, 52]
    assert cluster.run_day() == {"backup", "offload", "verify"}
    cluster.schedule.record_pass("backup", cluster.now, "the database of one tenant failed")
    assert "pack" in cluster.run_day()


@pytest.mark.parametrize(
    ("option", "job"),
    [("pack-days", "pack"), ("pack-collect", "pack"), ("backup-keep", "prune"), ("blob-store", "offload")],
)
def test_nothing_is_deleted_under_an_option_that_differs_on_a_node_that_is_down(option, job):
    cluster = MockCluster()
    cluster.members[3] = SETTINGS | {option: "30"}
    cluster.step()
    cluster.members[3] = None
    cluster.elect(2)
    assert cluster.run_day() == JOBS.keys() - {job} and cluster.overdue() == {job}
    del cluster.members[3]
    assert job in cluster.run_day()


@pytest.mark.parametrize(
    ("settings", "paused_as_learner", "paused_as_voter"),
    [
        (SETTINGS, "", ""),
        (None, "offload", "offload pack prune"),
        ({}, "offload", "offload pack prune"),
        (upkeep(blob_store="/s", offload_after="1d").settings, "", "pack prune"),
        (SETTINGS | {"pack-days": "30"}, "", "pack"),
        (SETTINGS | {"blob-store": "/other"}, "offload", "offload"),
    ],
)
def test_a_learner_can_pause_only_the_offloader_until_its_promotion(settings, paused_as_learner, paused_as_voter):
    cluster = MockCluster()
    cluster.members[4] = settings
    assert JOBS.keys() - cluster.run_day(learners=[4]) == set(paused_as_learner.split())
    cluster.step()
    assert {"offload", "pack", "prune"} - cluster.run_day() == set(paused_as_voter.split())


def test_a_job_that_only_a_learner_has_is_never_overdue():
    cluster = MockCluster(upkeep(backup="/b").settings)
    cluster.members[4] = upkeep(backup="/b", pack_days="7").settings
    assert "pack" not in cluster.run_day(learners=[4]) and not cluster.overdue()


def test_a_node_that_is_down_blocks_deletions_only_if_its_settings_are_unknown():
    cluster = MockCluster()
    cluster.members[3] = None
    assert cluster.run_day() == {"backup", "verify", "backup-try"}
    cluster.members[3] = SETTINGS
    cluster.step()
    cluster.members[3] = None
    cluster.elect(2)
    assert cluster.run_day() >= {"pack", "prune", "offload"}


def test_a_backup_that_the_cluster_cannot_continue_is_not_pruned():
    """It may belong to another site, with another retention policy."""
    cluster = MockCluster()
    cluster.run_day()
    cluster.errors["backup"] = "the timelines have diverged"
    assert "prune" not in cluster.run_day()
    cluster.errors.clear()
    assert "prune" in cluster.run_day()


def test_a_leader_without_the_key_starts_no_plain_backup():
    cluster = MockCluster()
    cluster.members[3] = SETTINGS | {"backup-key-file": "key 1234"}
    assert "backup" not in cluster.run_day()


def test_jobs_become_overdue_under_a_leader_without_options_and_end_with_the_last_option():
    cluster = MockCluster()
    cluster.run_day()
    cluster.members[1] = {}
    cluster.elect(1)
    assert not cluster.run_day() and cluster.overdue() == {"backup", "offload", "pack", "prune"}
    cluster.members |= {2: {}, 3: {}}
    cluster.step()
    assert cluster.schedule.state == UpkeepState()


def test_a_read_only_site_offloads_and_verifies_and_starts_the_rest_after_a_promotion():
    cluster = MockCluster()
    assert cluster.run_day(is_read_only=True) == {"offload", "verify"} and not cluster.overdue()
    cluster.step()
    assert cluster.running == {"backup", "offload"} and not cluster.overdue()
    assert cluster.run_day() == JOBS.keys() - {"verify"}


def test_a_separate_job_replaces_the_nodes_job_and_counts_for_its_health():
    cluster = MockCluster()
    for _ in range(24):
        cluster.step(separate={"backup": cluster.now + HOUR, "offload": 0.0})
    assert cluster.runs.keys() == JOBS.keys() - {"backup", "offload"} and cluster.overdue() == {"offload"}


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(
    ("jump_days", "is_confirmed", "trusted_days"),
    [(0, False, 1), (400, False, 2), (-400, False, 0), (400, True, 401), (-400, True, -399), (0.5, False, 1.5)],
)
def test_the_trusted_time_after_a_jump_and_a_day(jump_days, is_confirmed, trusted_days, is_restarted):
    cluster = MockCluster()
    cluster.step(0)
    cluster.now += jump_days * DAY
    if is_restarted:
        cluster.elect()
    for hour in range(25):
        cluster.step(HOUR if hour else 0, monotonic=hour * HOUR, is_time_confirmed=is_confirmed)
    assert cluster.schedule.state.trusted_time == START + trusted_days * DAY


def test_the_trusted_time_starts_from_the_jobs_of_an_older_release():
    cluster = MockCluster()
    cluster.step(0)
    state = cluster.schedule.state
    state.ClearField("trusted_time")
    schedule = Schedule(SETTINGS, state)
    schedule.plan(Observation(START + 400 * DAY, cluster.members))
    assert schedule.trusted_time == START


def test_the_first_trusted_time_is_that_of_the_last_commit():
    schedule = Schedule(SETTINGS, UpkeepState(), last_commit_at=START)
    schedule.plan(Observation(START + 400 * DAY, MockCluster().members))
    assert schedule.trusted_time == START


def test_a_clock_that_was_a_year_ahead_postpones_nothing_for_long():
    cluster = MockCluster(SETTINGS | {"verify-every": "1"})
    cluster.now += 365 * DAY
    cluster.run_day()
    cluster.now = START
    assert cluster.run_day() >= {"pack", "prune", "verify"}


@pytest.mark.parametrize("is_single_writer", [False, True])
def test_without_conditional_put_the_backup_and_the_prune_never_overlap(seed, is_single_writer):
    """The oracle is the set of live processes. A stopped process takes a random time to exit."""
    chance, schedule, overlaps, prunes = random.Random(seed), Schedule(SETTINGS, UpkeepState()), 0, 0
    running, stopping = set(), set()
    for now in range(int(START), int(START) + 10 * DAY, 300):
        stopping = {name for name in sorted(stopping) if chance.random() < 0.5}
        for name in sorted(running):
            if JOBS[name].is_continuous:
                schedule.record_pass(name, now, "")
            elif chance.random() < 0.2:
                schedule.record_exit(name, now, "")
                running.remove(name)
                prunes += name == "prune"
        members = {1: SETTINGS, 2: SETTINGS | ({"backup-keep": "1d"} if chance.random() < 0.1 else {})}
        seen = Observation(now, members, running, stopping=stopping, is_single_writer=is_single_writer)
        wanted = schedule.plan(seen)
        assert "prune" not in wanted or members[2] == SETTINGS
        assert {"backup", "prune"} & (wanted | running | stopping), "the backup pauses without a reason"
        running, stopping = wanted - stopping, stopping | (running - wanted)
        overlaps += {"backup", "prune"} <= running | stopping
    assert (prunes, not overlaps) == (10, is_single_writer)


@pytest.mark.parametrize("is_single_writer", [False, True])
def test_without_conditional_put_nothing_prunes_beside_a_separate_backup(is_single_writer):
    cluster = MockCluster()
    for _ in range(24):
        cluster.step(separate={"backup": cluster.now + HOUR}, is_single_writer=is_single_writer)
    assert bool(cluster.runs["prune"]) != is_single_writer


def test_a_continuous_job_whose_passes_fail_is_failing_and_keeps_running():
    cluster = MockCluster()
    cluster.step()
    for problem, state in [("no space", "failing"), ("", "running")]:
        cluster.schedule.record_pass("backup", cluster.now, problem)
        assert "backup" in cluster.schedule.plan(Observation(cluster.now, cluster.members, running=["backup"]))
        assert cluster.schedule.state.jobs[0].state == state
