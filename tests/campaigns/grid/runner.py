"""Runs one operation under one condition with one release, measures it, and checks the data."""

from __future__ import annotations

import json
import shutil
import tempfile
import time
import traceback
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path

from tests.campaigns.grid import content, results
from tests.campaigns.grid.calls import Call
from tests.campaigns.grid.cluster import NODES, GridCluster
from tests.campaigns.grid.conditions import Condition, Fault, Missed
from tests.campaigns.grid.end_checks import Leftovers, run_end_checks
from tests.campaigns.grid.fixtures import Fixtures
from tests.campaigns.grid.meter import Meter
from tests.campaigns.grid.network import Network
from tests.campaigns.grid.operations import Effect, Operation, OperationFailed, UnknownOutcome
from tests.campaigns.grid.oracle import WrongData, require
from tests.campaigns.grid.results import Run
from tests.campaigns.grid.stage import Stage
from tests.support.released import Release
from tests.support.volumes import copy_volume

DEADLINE_SECONDS = 240
#: If an operation needs the killed or frozen node, that node returns after this time, as under a supervisor.
ABSENCE_SECONDS = 3
#: Announcements, flushes and compactions follow an operation, so the measurement continues for this long.
SETTLE_SECONDS = 1.5
#: A fault has hit a transfer if at least this share of its data passes afterwards.
MIN_SHARE_AFTER_FAULT = 0.1


class Runner:
    """One run. A fault hits an operation that transfers no data `midway_seconds` after its start."""

    def __init__(self, operation: Operation, condition: Condition, midway_seconds: float) -> None:
        self._operation = operation
        self._condition = condition
        self._midway_seconds = midway_seconds
        self._fault = condition if isinstance(condition, Fault) else None
        self._run = Run(results.OK)
        self._has_ended = False

    def run(self, fixtures: Fixtures, release: Release, old_release: Release, logs: Path) -> Run:
        """Return the result, even after an exception, and keep the processes' logs in the directory `logs`."""
        logs.mkdir(parents=True, exist_ok=True)
        try:
            self._run_stage(fixtures, release, old_release, logs)
        except Missed as error:
            self._set_outcome(results.MISSED, error)
        except WrongData as error:
            self._set_outcome(results.WRONG_DATA, error)
        except Leftovers as error:
            if self._run.outcome in (results.OK, results.ALLOWED_UNKNOWN):
                self._set_outcome(results.LEFTOVERS, error)
        except Exception as error:
            (logs / "error.log").write_text(traceback.format_exc())
            if self._run.outcome != results.WRONG_DATA:
                self._set_outcome(results.ERROR, repr(error))
        return self._run

    def _run_stage(self, fixtures: Fixtures, release: Release, old_release: Release, logs: Path) -> None:
        site, condition = self._operation.site, self._condition
        template = fixtures.build_cluster(old_release if condition.is_mixed else release, site)
        with ExitStack() as stack:
            directory = Path(
                stack.enter_context(tempfile.TemporaryDirectory(dir=fixtures.directory, prefix="run-"))
            )
            stack.callback(_keep_logs, directory, logs)
            shutil.copy(template / "cluster.json", directory)
            cluster = GridCluster(release, directory, fixtures.tls)
            self._stage = Stage(
                fixtures, release, old_release, site, cluster, directory, stack, Network(stack), condition.is_slow
            )
            self._start_cluster(template)
            calls = self._measure()
            self._check_data(calls)

    def _start_cluster(self, template: Path) -> None:
        stage, cluster = self._stage, self._stage.cluster
        stage.temporary.mkdir()
        if self._condition.is_routed:
            stage.network.enable(stage.fixtures.compile_library(Path(__file__).with_name("redirect.c")))
        self._condition.configure(stage)
        self._operation.configure(stage)
        for i in NODES:
            cluster.variables[i].setdefault("TMPDIR", str(stage.temporary))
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
        arguments = cluster.locate(), stage.directory / "bystander", *condition.bystander_calls
        bystanders = stage.start_program("bystanders", *arguments, **stage.bystander_variables)
        self._operation.prepare(stage)
        bystanders.read_line()
        with ThreadPoolExecutor(2) as threads, ExitStack() as cleanup:
            cleanup.callback(bystanders.kill)
            cleanup.callback(self._operation.cancel)
            lines = threads.submit(list, bystanders.read_to_end())
            condition.begin(stage)
            self._prepare_network()
            elections, begun = cluster.count_elections(), time.monotonic()
            with Meter(stage.temporary, cluster.list_pids, self._operation.client_pids) as meter:
                self._supervise(threads.submit(self._perform))
                cluster.wait_until_caught_up()
                time.sleep(SETTLE_SECONDS)
            condition.end(stage)
            stage.network.set_slow(False)
            bystanders.write_line(" ".join(condition.last_calls))
            calls = [Call(*json.loads(line)) for line in lines.result(DEADLINE_SECONDS)]
        if stage.thread_calls.exists():
            calls += [Call(*json.loads(line)) for line in stage.thread_calls.read_text().splitlines()]
        self._record_stalls(begun)
        if condition.is_routed and not stage.network.count_bytes():
            raise Missed("the operation has bypassed the network")
        caused_elections = self._fault.elections if self._fault else 0
        self._run.commits = self._operation.acknowledged
        self._run.figures |= dict(zip(results.COUNTS, self._operation.count_traffic(stage), strict=True))
        self._run.figures |= {
            results.ELECTIONS: max(0, cluster.count_elections() - elections - caused_elections),
            "wait s": max(call.seconds for call in calls if call.begun + call.seconds > begun),
            "client MB": meter.client_bytes / 1e6,
            "node MB": meter.node_bytes / 1e6,
            "TMPDIR MB": meter.temporary_bytes / 1e6,
        }
        return calls

    def _prepare_network(self) -> None:
        self._stage.network.set_slow(self._condition.is_slow)
        if self._fault and self._operation.transfer_bytes:
            self._stage.network.watch(self._fault.share * self._operation.transfer_bytes)

    def _perform(self) -> None:
        begun = time.monotonic()
        try:
            self._operation.run(self._stage)
        finally:
            self._has_ended = True
            self._ended = time.monotonic()
            self._run.figures["seconds"] = self._ended - begun
            self._stage.is_sending.set()
            self._stage.network.is_midway.set()

    def _supervise(self, operation: Future) -> None:
        """Cause the condition's fault, if it has one, and record how the operation ends."""
        self._stage.is_sending.wait(DEADLINE_SECONDS)
        sending = time.monotonic()
        if self._fault and self._await_midway(operation):
            self._run_with_fault(operation)
        else:
            self._await_end(operation)
            if self._fault and self._run.outcome == results.OK:
                raise Missed("the operation has ended before the fault")
        self._run.sending_seconds = max(0, self._ended - sending)

    def _await_midway(self, operation: Future) -> bool:
        """Return whether the operation is still running at the time for the fault."""
        if self._operation.transfer_bytes:
            return self._stage.network.is_midway.wait(DEADLINE_SECONDS) and not self._has_ended
        return not wait([operation], self._midway_seconds).done

    def _run_with_fault(self, operation: Future) -> None:
        stage, fault = self._stage, self._fault
        fault.strike(stage, self._operation.find_server(stage))
        was_running = not self._has_ended
        bytes_before = stage.network.count_bytes().total()
        stage.network.set_slow(fault.is_slow)
        self._run.hit = ("leader" if fault.elections else "follower") if fault.is_failure else "yes"
        if self._operation.needs_all_nodes:
            wait([operation], ABSENCE_SECONDS)
            fault.recover(stage)
            self._await_end(operation)
        else:
            self._await_end(operation)
            stage.cluster.leader(60)
            fault.recover(stage)
        bytes_after = stage.network.count_bytes().total() - bytes_before
        has_hit = was_running and bytes_after >= MIN_SHARE_AFTER_FAULT * self._operation.transfer_bytes
        if self._run.outcome == results.OK and not has_hit:
            self._run.hit = "no"
            raise Missed("the operation was all but complete at the fault")

    def _await_end(self, operation: Future) -> None:
        try:
            operation.result(DEADLINE_SECONDS)
        except TimeoutError:
            self._operation.cancel()
            wait([operation])
            self._run.outcome = results.UNFINISHED
        except UnknownOutcome:
            is_allowed = self._fault is not None and self._fault.is_failure
            self._set_outcome(results.ALLOWED_UNKNOWN if is_allowed else results.FAILED, "CommitOutcomeUnknown")
        except OperationFailed as error:
            self._set_outcome(results.FAILED, error)
        except WrongData as error:
            self._set_outcome(results.WRONG_DATA, error)

    def _set_outcome(self, outcome: str, detail: object) -> None:
        self._run.outcome = outcome
        self._run.detail = str(detail)

    def _record_stalls(self, begun: float) -> None:
        frozen, thawed = self._fault.frozen_period if self._fault else (0, 0)
        victim = self._fault.victim if self._fault else None
        stalls = [(i, stall) for i in NODES for stall in self._stage.cluster.list_stalls(i, begun)]
        lags = [
            stall.seconds
            for i, stall in stalls
            if i != victim or stall.due > thawed or stall.due + stall.seconds < frozen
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
        effect = self._operation.check(self._stage)
        self._check_outcome(effect)
        self._check_bystanders(effect, calls)
        run_end_checks(self._stage)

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
    for path in directory.glob("*.log"):
        shutil.copy(path, logs)
