"""Runs one operation under one condition with one release, measures it, and checks the data."""

from __future__ import annotations

import json
import shutil
import tempfile
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path

from tests.campaigns.grid import content, results
from tests.campaigns.grid.bystanders import Call
from tests.campaigns.grid.cluster import LEADER, NODES, GridCluster
from tests.campaigns.grid.conditions import Condition, LeaderChange
from tests.campaigns.grid.fixtures import Fixtures
from tests.campaigns.grid.meter import Meter
from tests.campaigns.grid.operations import Effect, Operation, OperationFailed, UnknownOutcome
from tests.campaigns.grid.oracle import WrongData, require
from tests.campaigns.grid.results import Run
from tests.campaigns.grid.stage import Stage
from tests.support.released import Release
from tests.support.volumes import copy_volume

DEADLINE_SECONDS = 240
#: If an operation needs the killed or frozen leader, that node returns after this time, as under a supervisor.
ABSENCE_SECONDS = 3
#: Announcements, flushes and compactions follow an operation, so the measurement continues for this long.
SETTLE_SECONDS = 1.5


class EndedTooEarly(Exception):
    """The operation has ended before the event that should have hit it midway."""


class Runner:
    """One run. `midway_seconds` is the time from the operation's first data to a change of leader."""

    def __init__(self, operation: Operation, condition: Condition, midway_seconds: float) -> None:
        self._operation = operation
        self._condition = condition
        self._midway_seconds = midway_seconds
        self._change = condition if isinstance(condition, LeaderChange) else None
        self._run = Run(results.OK)

    def run(self, fixtures: Fixtures, release: Release, logs: Path) -> Run:
        """Return the result, and keep the processes' logs in the directory `logs`."""
        template = fixtures.build_cluster(release, self._operation.site)
        with ExitStack() as stack:
            directory = Path(
                stack.enter_context(tempfile.TemporaryDirectory(dir=fixtures.directory, prefix="run-"))
            )
            stack.callback(_keep_logs, directory, logs)
            shutil.copy(template / "cluster.json", directory)
            cluster = GridCluster(release, directory)
            self._stage = Stage(fixtures, release, self._operation.site, cluster, directory, stack)
            self._start_cluster(template)
            calls = self._measure()
            self._check_data(calls)
        return self._run

    def _start_cluster(self, template: Path) -> None:
        stage, cluster = self._stage, self._stage.cluster
        stage.temporary.mkdir()
        self._condition.configure(stage)
        self._operation.configure(stage)
        for i in NODES:
            cluster.variables[i]["TMPDIR"] = str(stage.temporary)
            node = cluster.node_directory(i)
            copy_volume(template / node.relative_to(stage.directory), node)
        stage.stack.enter_context(cluster)
        stage.stack.callback(cluster.stop_all, 0)  # nothing needs a clean shutdown
        cluster.choose_leader()
        cluster.wait_until_idle()

    # ---- The measured period -----------------------------------------------------------------------------

    def _measure(self) -> list[Call]:
        """Run the operation beside the bystanders, record the figures, and return the bystanders' calls."""
        stage, cluster, condition = self._stage, self._stage.cluster, self._condition
        arguments = cluster.addresses, stage.directory / "bystander", *condition.bystander_calls
        bystanders = stage.start_program("bystanders", *arguments)
        self._operation.prepare(stage)
        bystanders.read_line()
        with ThreadPoolExecutor(2) as threads, ExitStack() as cleanup:
            cleanup.callback(bystanders.kill)
            cleanup.callback(self._operation.cancel)
            lines = threads.submit(list, bystanders.read_to_end())
            condition.begin(stage)
            elections, begun = cluster.count_elections(), time.monotonic()
            with Meter(stage.temporary, cluster.list_pids, self._operation.client_pids) as meter:
                self._supervise(threads.submit(self._perform))
                cluster.wait_until_caught_up()
                time.sleep(SETTLE_SECONDS)
            condition.end(stage)
            bystanders.write_line(" ".join(condition.last_calls))
            calls = [Call(*json.loads(line)) for line in lines.result(DEADLINE_SECONDS)]
        self._record_stalls(begun)
        caused_elections = 1 if self._change else 0
        self._run.figures |= {
            results.ELECTIONS: max(0, cluster.count_elections() - elections - caused_elections),
            "wait s": max(call.seconds for call in calls if call.begun + call.seconds > begun),
            "client MB": meter.client_bytes / 1e6,
            "node MB": meter.node_bytes / 1e6,
            "TMPDIR MB": meter.temporary_bytes / 1e6,
        }
        return calls

    def _perform(self) -> None:
        begun = time.monotonic()
        try:
            self._operation.run(self._stage)
        finally:
            self._ended = time.monotonic()
            self._run.figures["seconds"] = self._ended - begun
            self._stage.is_sending.set()

    def _supervise(self, operation: Future) -> None:
        """Change the leader if the condition does, and record how the operation ends."""
        self._stage.is_sending.wait(DEADLINE_SECONDS)
        sending = time.monotonic()
        if self._change:
            self._change_leader(operation)
        else:
            self._await_end(operation)
        self._run.sending_seconds = max(0, self._ended - sending)

    def _change_leader(self, operation: Future) -> None:
        if wait([operation], self._midway_seconds).done and not operation.exception():
            raise EndedTooEarly
        self._change.strike(self._stage)
        if self._operation.needs_old_leader:
            wait([operation], ABSENCE_SECONDS)
            self._change.recover(self._stage)
            self._await_end(operation)
        else:
            self._await_end(operation)
            self._stage.cluster.leader(60)
            self._change.recover(self._stage)

    def _await_end(self, operation: Future) -> None:
        try:
            operation.result(DEADLINE_SECONDS)
        except TimeoutError:
            self._operation.cancel()
            wait([operation])
            self._run.outcome = results.UNFINISHED
        except UnknownOutcome:
            is_allowed = self._change is not None and self._change.is_failure
            self._set_outcome(results.ALLOWED_UNKNOWN if is_allowed else results.FAILED, "CommitOutcomeUnknown")
        except OperationFailed as error:
            self._set_outcome(results.FAILED, error)
        except WrongData as error:
            self._set_outcome(results.WRONG_DATA, error)

    def _set_outcome(self, outcome: str, detail: object) -> None:
        self._run.outcome = outcome
        self._run.detail = str(detail)

    def _record_stalls(self, begun: float) -> None:
        frozen, thawed = self._change.frozen_period if self._change else (0, 0)
        stalls = [(i, stall) for i in NODES for stall in self._stage.cluster.list_stalls(i, begun)]
        lags = [
            stall.seconds
            for i, stall in stalls
            if i != LEADER or stall.due > thawed or stall.due + stall.seconds < frozen
        ]
        self._run.figures["stall ms"] = 1000 * max(lags, default=0)
        self._run.figures[results.STALL_CPU] = 1000 * max((stall.cpu_seconds for _, stall in stalls), default=0)

    # ---- The oracle --------------------------------------------------------------------------------------

    def _check_data(self, calls: list[Call]) -> None:
        try:
            if self._condition.last_calls and self._run.outcome == results.OK:
                self._await_further_blob(calls[-1])
        except OperationFailed as error:
            self._set_outcome(results.FAILED, error)
        self._stage.cluster.wait_until_caught_up()
        try:
            effect = self._operation.check(self._stage)
            self._check_outcome(effect)
            self._check_bystanders(effect, calls)
        except WrongData as error:
            self._set_outcome(results.WRONG_DATA, error)

    def _await_further_blob(self, upload: Call) -> None:
        if upload.error:
            raise OperationFailed(f"the further blob is not committed: {upload.error}")
        self._operation.await_further_blob(self._stage)

    def _check_outcome(self, effect: Effect) -> None:
        if self._run.outcome == results.OK:
            require(effect.is_complete, "the operation has reported success, but is not complete")
        elif self._run.outcome == results.FAILED and self._operation.is_atomic:
            is_reported_as_unknown = "CommitOutcomeUnknown" in self._run.detail
            require(is_reported_as_unknown or not effect.is_complete, f"committed despite {self._run.detail}")

    def _check_bystanders(self, effect: Effect, calls: list[Call]) -> None:
        with self._stage.open_root() as root:
            counts = {"write": root["bystander"]["count"], "edit": root["counter"]() - effect.commits}
            counts["upload"] = len(root["further"])
            for blob in root["further"].values():
                with blob.open() as file:
                    expected = content.make_bytes("further", content.FURTHER_BLOB_BYTES)
                    require(file.read() == expected, "the further blob differs")
        for kind, count in counts.items():
            acknowledged = sum(call.kind == kind and not call.error for call in calls)
            unknown = sum(call.kind == kind and call.is_unknown for call in calls)
            require(0 <= count - acknowledged <= unknown, f"{count} of {acknowledged} commits ({kind}) exist")


def _keep_logs(directory: Path, logs: Path) -> None:
    logs.mkdir(parents=True, exist_ok=True)
    for path in directory.glob("*.log"):
        shutil.copy(path, logs)
