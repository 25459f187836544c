"""One run: create a history, restore its first state with one plan's interruptions, and check the promises."""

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
from tests.support.sweeps import Event
from tests.unit.ops.backups.in_place_sweep.cluster import SimCluster
from tests.unit.ops.backups.in_place_sweep.model import SAVED, Application
from tests.unit.ops.backups.in_place_sweep.process import STORE_STEP, RestoreProcess

NAMED = "shop"
MAX_RUN_SECONDS = 120.0
#: Enough time for a request or a commit, unless a hold delays it.
SETTLE_SECONDS = 0.4
#: About the time of a commit. A process that dies within this time may do so before or after the commit.
MAX_KILL_DELAY_SECONDS = 0.01


class Scenario(NamedTuple):
    databases: tuple[str, ...]
    #: Whether a pack with garbage collection follows the interfering commit.
    packs: bool


class Outcome(NamedTuple):
    """The steps of the interrupted restore, the situations that have occurred, and the broken promise if any."""

    steps: list[str]
    situations: set[str]
    failure: str


def run_plan(scenario, seed, plan=None):
    """Run the scenario in a new simulation. Up to the plan's step, all runs with one seed are identical."""
    world, failure = World(f"in place {seed}"), ""
    cluster = SimCluster(world)
    programs = Programs(world, [cluster])
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(mock.patch("os.fsync", lambda descriptor: None))
        stack.enter_context(world.running())
        stack.enter_context(programs.in_simulation())
        run = _Run(scenario, plan, programs, cluster, directory)
        program = programs.start("application", cluster, run.main)
        try:
            world.run(MAX_RUN_SECONDS, lambda: program.status is not None)
            if program.status != 0:
                failure = program.output[-1] if program.status else "the run never ends"
        except Violation as violation:
            failure = str(violation)
        return Outcome(list(run.restore.steps) if run.restore else [], run.situations, failure)


class _Run:
    """`main` is the application's main thread, which also acts as the operator and injects the events."""

    def __init__(self, scenario, plan, programs, cluster, directory):
        self._scenario, self._plan, self._programs, self._cluster = scenario, plan, programs, cluster
        self._directory = directory
        self._backups = {name: directory / f"backup-{name}" for name in scenario.databases}
        self._interference = None  # set when the interfering commit has ended
        self._may_fail = False
        self.restore, self.situations = None, set()

    def main(self):
        self._program = self._programs.current
        self._cluster.start([NAMED])
        self._app = Application({name: self._cluster.locate(name) for name in self._backups}, self._directory)
        self._create_history()
        step = self._plan.step if self._plan else None
        self.restore = RestoreProcess("restore", self._programs, self._cluster, self._backups, self._confirm, step)
        if self._plan is not None:
            self._interrupt()
        self.restore.ended.wait()
        self._cluster.network.heal()
        if self._interference is not None:
            self._interference.wait()
        if self.restore.tid is None:
            self._check_unfinished()
            again = RestoreProcess("second restore", self._programs, self._cluster, self._backups)
            again.ended.wait()
            self._check_finished(again)
        else:
            self._check_finished(self.restore)
        self._app.commit("afterwards", "changed")  # fails if a hold is left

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

    def _interrupt(self):
        """Inject the plan's events while the restore is frozen at the plan's step."""
        self.restore.frozen.wait()
        _require(self.restore.steps[self._plan.step] == self._plan.kind, "the run is not repeatable")
        inject = {
            Event.COMMIT: self._commit,
            Event.FAILURE: self._fail_step,
            Event.RESTART: self._kill_restore,
            Event.NEW_LEADER: self._kill_leader,
        }
        for event in self._plan.events:
            inject[event]()
        self.restore.resume()

    def _commit(self):
        self._interference = self._start_thread(self._app.interfere)
        self.situations.add("commit passes" if self._interference.wait(SETTLE_SECONDS) else "commit is held")
        for name in self._backups if self._scenario.packs else ():
            self._app.pack(name)

    def _fail_step(self):
        """Fail a store's call, or lose a response with the connections and their hold.

        If no event follows, the nodes stay unreachable until the restore has ended.
        """
        if self._plan.kind.startswith(STORE_STEP):
            self.restore.fails_store_call = self._may_fail = True
            return
        self._cluster.drop_responses(self.restore.name)
        threads.sleep(SETTLE_SECONDS)
        self._cluster.reset_connections(self.restore.name)
        if self._plan.events[-1] is Event.FAILURE:
            self._may_fail = True
        else:
            self._cluster.network.heal()

    def _kill_restore(self):
        self._wait_briefly()
        self.restore.kill()
        self._may_fail = True

    def _kill_leader(self):
        self._wait_briefly()
        self._cluster.wait_for_leader().kill()
        self.situations.add("leader dies")

    def _wait_briefly(self):
        threads.sleep(self._programs.world.random(str(self._plan)).uniform(0.0, MAX_KILL_DELAY_SECONDS))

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
        found, unchanged = self._app.read(), self._app.predict(restored_after=None)
        ending = "killed" if error is None else "unknown" if isinstance(error, CommitOutcomeUnknown) else "failed"
        self.situations.add(f"{ending} and {'unchanged' if found == unchanged else 'restored'}")
        restored = [] if ending == "failed" else [self._app.predict(tid) for tid in sorted(self._app.commits)[-2:]]
        _require(found in (unchanged, *restored), f"after {error!r}: {_compare(found, unchanged)}")


def _require(condition, problem):
    if not condition:
        raise Violation(problem)


def _compare(found, expected):
    found, expected = (
        {data for objects in each.values() for data in objects.values()} for each in (found, expected)
    )
    return f"found {sorted(found - expected)} instead of {sorted(expected - found)}"
