"""One run: create a history, restore its first state with one plan's interruptions, and check the promises."""

import itertools
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.stores import DirectoryStore
from raftstorage.client.errors import CommitOutcomeUnknown
from raftstorage.ops.backups.writer import back_up

from tests.simulation.sites import threads
from tests.simulation.sites.programs import Programs
from tests.simulation.world import Violation, World
from tests.support.sweeps import COMMON_EVENTS, Event, Step, StepRecorder, combine
from tests.unit.ops.backups.in_place_sweep.cluster import SimCluster
from tests.unit.ops.backups.in_place_sweep.model import SAVED, Application
from tests.unit.ops.backups.in_place_sweep.process import STORE_STEP, RestoreProcess

NAMED = "shop"
CHOICES = combine(COMMON_EVENTS)
#: A killed leader stays down for longer than an election.
DOWNTIME_SECONDS = 3.0
MAX_RUN_SECONDS = 120.0
#: Enough time for a request or a commit, unless a hold delays it.
SETTLE_SECONDS = 0.4
#: About the time of a commit. A process that dies within this time may do so before or after the commit.
MAX_KILL_DELAY_SECONDS = 0.01


class Scenario(NamedTuple):
    databases: tuple[str, ...]
    #: Whether a pack with garbage collection follows the interfering commit.
    packs: bool


def run_plan(scenario, seed, plan):
    """Run the scenario in a new simulation. The outcome is the set of the situations that have occurred."""
    world = World(f"in place {seed}")
    cluster = SimCluster(world)
    programs = Programs(world, [cluster])
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(mock.patch("os.fsync", lambda descriptor: None))
        stack.enter_context(world.running())
        stack.enter_context(programs.in_simulation())
        run = _Run(scenario, plan, programs, cluster, directory)
        program = programs.start("application", cluster, run.main)
        world.run(MAX_RUN_SECONDS, lambda: program.status is not None)
        _require(program.status == 0, program.output[-1] if program.status else "the run never ends")
        return run.recorder.finish(frozenset(run.situations))


class _Run:
    """`main` is the application's main thread, which also acts as the operator and injects the events."""

    def __init__(self, scenario, plan, programs, cluster, directory):
        self._scenario, self._programs, self._cluster = scenario, programs, cluster
        self._rng = programs.world.random(str([each.number for each in plan[:1]]))
        self._directory = directory
        self._backups = {name: directory / f"backup-{name}" for name in scenario.databases}
        self._interferences = []  # each is set when its commit has ended
        self._may_fail = False
        self._restored_after = None  # the last tid before an unfinished restore that has committed
        self.recorder, self.situations = StepRecorder(plan), set()

    def main(self):
        self._program = self._programs.current
        self._cluster.start([NAMED])
        self._app = Application({name: self._cluster.locate(name) for name in self._backups}, self._directory)
        self._create_history()
        for attempt in itertools.count(1):
            self._run_restore(attempt)
            if self.restore.tid is not None:
                break
            self._check_unfinished()
        self._check_finished(self.restore)
        self._app.commit("afterwards", "changed")  # fails if a hold is left

    def _run_restore(self, attempt):
        def on_step(kind):
            return self.recorder.begin_step(
                Step(kind if attempt == 1 else f"{kind}, in a repeated restore", CHOICES)
            )

        self._may_fail = False
        confirm = self._confirm if attempt == 1 else lambda plans: True
        self.restore = RestoreProcess(
            f"restore {attempt}", self._programs, self._cluster, self._backups, confirm, on_step
        )
        while interruption := self.restore.wait_for_events():
            self._interrupt(*interruption)
        self._cluster.network.heal()
        for interference in self._interferences:
            interference.wait()

    # ---- the application -----------------------------------------------------------------------------

    def _create_history(self):
        app = self._app
        for name, directory in self._backups.items():
            back_up(Archive(DirectoryStore(directory)), app.storages[name].cluster)
        links = [name for name in (*SAVED, "created later") if name != "unlinked"]
        app.commit("later", "changed back", "blob changed before a pack", "created later", links=links)
        if NAMED in self._backups:
            app.pack(NAMED)
        app.commit("later", "changed", "blob changed after a pack")
        app.commit("saved", "changed back")

    def _confirm(self, plans):
        """Commit while the operator reads the preview, so that every restore has to catch up."""
        _require("confirmed" not in self.situations, "the operator is asked twice")
        self.situations.add("confirmed")
        return self._start_thread(lambda: self._app.commit("later", "changed during the preview")).wait()

    def _start_thread(self, work):
        """Run `work` in the application's process, and return an event that is set afterwards."""
        ended = threads.Event()
        self._program.start_thread(lambda: (work(), ended.set()))
        return ended

    # ---- the events ----------------------------------------------------------------------------------

    def _interrupt(self, kind, events):
        """Inject events while the restore is frozen at a step."""
        inject = {
            Event.COMMIT: self._commit,
            Event.FAILURE: lambda: self._fail_step(kind, is_lasting=events[-1] is Event.FAILURE),
            Event.RESTART: self._kill_restore,
            Event.NEW_LEADER: self._kill_leader,
        }
        for event in events:
            inject[event]()
        self.restore.resume()

    def _commit(self):
        if not all(each.is_set() for each in self._interferences):
            return  # the application is still waiting for its previous commit
        self._interferences.append(ended := self._start_thread(self._app.interfere))
        self.situations.add("commit passes" if ended.wait(SETTLE_SECONDS) else "commit is held")
        for name in self._backups if self._scenario.packs else ():
            self._app.pack(name)

    def _fail_step(self, kind, is_lasting):
        """Fail a store's call, or lose a response with the connections and their hold.

        If the failure is lasting, the nodes stay unreachable until the restore has ended.
        """
        if kind.startswith(STORE_STEP):
            self.restore.fails_store_call = self._may_fail = True
            return
        self._cluster.drop_responses(self.restore.name)
        threads.sleep(SETTLE_SECONDS)
        self._cluster.reset_connections(self.restore.name)
        if is_lasting:
            self._may_fail = True
        else:
            self._cluster.network.heal()

    def _kill_restore(self):
        self._wait_briefly()
        self.restore.kill()
        self._may_fail = True

    def _kill_leader(self):
        self._wait_briefly()
        (leader := self._cluster.wait_for_leader()).kill()
        self._programs.world.after(DOWNTIME_SECONDS, leader.start)
        self.situations.add("leader dies")

    def _wait_briefly(self):
        threads.sleep(self._rng.uniform(0.0, MAX_KILL_DELAY_SECONDS))

    # ---- the promises --------------------------------------------------------------------------------

    def _check_finished(self, restore):
        """Every database has its saved state as of the restore's tid, and that transaction was the only one."""
        _require(restore.tid is not None, f"the {restore.name} has not committed: {restore.error!r}")
        found, expected = self._app.read(), self._app.predict(restored_after=restore.tid)
        _require(found == expected, f"after the {restore.name}: {_compare(found, expected)}")
        last_tids = {storage.lastTransaction() for storage in self._app.storages.values()}
        _require(last_tids == {max(restore.tid, *self._app.commits)}, f"the {restore.name} has committed again")

    def _check_unfinished(self):
        """An error means that nothing has changed. With an unknown outcome, all databases are restored or none."""
        error = self.restore.error
        _require(self._may_fail, f"the restore gives up without a reason: {error!r}")
        threads.sleep(SETTLE_SECONDS)  # a commit may be on its way
        found, unchanged = self._app.read(), self._app.predict(self._restored_after)
        ending = "killed" if error is None else "unknown" if isinstance(error, CommitOutcomeUnknown) else "failed"
        self.situations.add(f"{ending} and {'unchanged' if found == unchanged else 'restored'}")
        if found != unchanged:
            candidates = [] if ending == "failed" else sorted(self._app.commits)[-2:]
            self._restored_after = next((tid for tid in candidates if found == self._app.predict(tid)), None)
            _require(self._restored_after, f"after {error!r}: {_compare(found, unchanged)}")


def _require(condition, problem):
    if not condition:
        raise Violation(problem)


def _compare(found, expected):
    found, expected = (
        {data for objects in each.values() for data in objects.values()} for each in (found, expected)
    )
    return f"found {sorted(found - expected)} instead of {sorted(expected - found)}"
