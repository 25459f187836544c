"""Keeps a cluster under client load during a drill, and then checks what the clients observed.

The rule: a session always has an outcome. Whatever ends the session early, or prevents a check, becomes a failure
in that outcome.
"""

from __future__ import annotations

import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeVar

from raftstorage.ops.drills.checker import Operation, Read, analyse, find_stale_reads, measure_gaps
from raftstorage.ops.drills.objects import ROOT_KEY
from raftstorage.ops.drills.reader import REPORT_INTERVAL_SECONDS
from raftstorage.ops.drills.results import ClusterIdentity, Event, FaultRecord, Limits, Outcome
from raftstorage.ops.drills.scenarios import WATCH, Drill
from raftstorage.ops.drills.workload import Readers, Writers, clear_database, prepare_database, read_marks
from raftstorage.ops.output.errors import CommandError

#: The pause between a writer's commits in a drill that may run for a long time on a production cluster.
LIGHT_LOAD_PAUSE_SECONDS = 0.05
#: The final pause of all clients in a drill that may run for a day. A session remembers every commit and read, and
#: this rate keeps 23 hours of them within the memory limit of the chart's pod.
LONG_DRILL_PAUSE_SECONDS = 1.0

OperationT = TypeVar("OperationT", bound=Operation)
ProgressCallback = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Load:
    """The client workload during a drill.

    Attributes:
        seconds_between: The minimum interval between faults.
        wait_timeout: How long a client waits for a node.
        pause_seconds: The pause between a writer's commits.
        final_pause_seconds: The pause to which all clients slow down during the first hour, or 0.
    """

    writers: int = 4
    readers: int = 1
    seconds_between: float = 3.0
    wait_timeout: float = 30.0
    pause_seconds: float = 0.0
    final_pause_seconds: float = 0.0


@dataclass(slots=True)
class Period:
    """The time span and faults of one drill, which fills them in as it runs. Times use the same clock as `Ack`."""

    drill: Drill
    faults: list[FaultRecord] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    begun: float = 0.0
    ended: float = 0.0


class DrillSession:
    """The clients of one or more drills that run in sequence. See `DrillTarget.addresses` for `addresses`."""

    #: Available while `run` calls its function.
    writers: Writers

    def __init__(
        self, addresses: str, clusters: Sequence[ClusterIdentity], load: Load, log: ProgressCallback
    ) -> None:
        self.load = load
        self.log = log
        self._addresses = addresses
        self._clusters = tuple(clusters)
        self._groups: list[Writers] = []
        self._readers: dict[str, Readers] = {}  # by consistency mode
        self._committed: dict[str, list[str]] | None = None  # None until the commits have been read back
        self._errors: list[str] = []
        self._warnings: list[str] = []
        self._failure_code = 1

    def run(self, drill: Callable[[], object]) -> None:
        """Start the clients, call `drill`, read all commits back, and remove the clients' data.

        Errors and signals do not propagate. They end the current step, and `outcome` reports them.
        """
        load = self.load
        with self._record_errors("the drill could not start"):
            since = prepare_database(self._addresses, load.writers, load.wait_timeout)
        if self._errors:
            return  # any data may belong to another drill
        with self._record_errors("the clients did not stop cleanly"), ExitStack() as stack:
            with self._record_errors("the drill ended early"):
                self._start_clients(stack)
                drill()
                ended = time.monotonic()
                for readers in self._readers.values():  # a reader that only gets errors has checked nothing
                    readers.wait_resumed(ended, load.wait_timeout + REPORT_INTERVAL_SECONDS)
            self._stop_clients()
        with self._record_errors("could not read the commits back"):
            self.log(f"{sum(len(group.acks) for group in self._groups):,} commits acknowledged; verifying them")
            self._committed = read_marks(self._addresses, load.wait_timeout, since)
        with self._record_errors(f"root()[{ROOT_KEY!r}] remains until the next drill", self.warn):
            clear_database(self._addresses, load.wait_timeout)

    def warn(self, text: str) -> None:
        """Show a warning once, and add it to the report."""
        if text not in self._warnings:
            self._warnings.append(text)
            self.log(f"warning: {text}")

    def check_clients(self) -> None:
        """Raise CommandError if a client has died."""
        for group in self._groups:
            group.check_alive()

    @contextmanager
    def _record_errors(self, effect: str, record: Callable[[str], None] | None = None) -> Iterator[None]:
        try:
            yield
        except CommandError as error:
            reason, self._failure_code = str(error), max(self._failure_code, error.exit_code)
        except Exception as error:  # a faulty cluster can cause any error
            reason = f"{type(error).__name__}: {error}"
        except KeyboardInterrupt:
            reason, self._failure_code = "interrupted", 128 + signal.SIGINT
        except SystemExit as end:  # SIGTERM or SIGHUP
            reason, self._failure_code = "interrupted", end.code if isinstance(end.code, int) and end.code else 1
        else:
            return
        (record or self._errors.append)(f"{effect}: {reason}")

    def _start_clients(self, stack: ExitStack) -> None:
        load = self.load
        logs = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftstorage-drill-")))
        given = self._addresses, load.wait_timeout, logs
        pauses = str(load.pause_seconds), str(load.final_pause_seconds)
        self.writers = stack.enter_context(Writers(load.writers, *given, *pauses))
        self._groups.append(self.writers)
        for mode, count in (("snapshot", load.readers), ("linearizable", 1), ("latest", 1)):
            self._readers[mode] = stack.enter_context(Readers(count, *given, mode, load.final_pause_seconds))
            self._groups.append(self._readers[mode])
        for group in self._groups:
            group.wait_ready()
        for group in self._groups:
            group.wait_active()

    def _stop_clients(self) -> None:
        """Let the clients finish their current transactions."""
        for group in self._groups:
            group.request_stop()
        for group in self._groups:
            try:
                group.stop()
            except CommandError as error:
                if not any(each.endswith(str(error)) for each in self._errors):
                    self._errors.append(str(error))

    def _list_reads(self, mode: str) -> list[Read]:
        return self._readers[mode].recorded_reads if mode in self._readers else []

    def outcome(self, period: Period, limits: Limits, others: Sequence[Period] = ()) -> Outcome:
        """Return the outcome of one drill. Call `run` first. `others` has the session's other drills.

        Every commit of the session is verified, but only the commits and reads during `period` are plotted.
        """

        def during(answers: Sequence[OperationT]) -> tuple[OperationT, ...]:
            return tuple(each for each in answers if period.begun <= each.acknowledged <= period.ended)

        acks, retries = (self.writers.acks, self.writers.retries) if self._groups else ([], 0)
        snapshot, linearizable, latest = map(self._list_reads, ("snapshot", "linearizable", "latest"))
        faults = [fault for each in (period, *others) for fault in each.faults]
        times = [fault.begun for fault in period.faults]
        if period.drill is WATCH:  # the observer may miss a fault, so the limits apply to the whole period
            times[:1] = [period.begun]
        lost_with_site = {
            ack
            for ack in acks
            if ack.uid not in (self._committed or ()) and any(fault.may_have_lost(ack) for fault in faults)
        }
        left = [ack for ack in acks if ack not in lost_with_site]
        strict = [read for read in latest if not any(fault.explains_fallback(read) for fault in faults)]
        commits = analyse(
            acks,
            times,
            self._committed,
            end=period.ended,
            seconds=period.ended - period.begun,
            writers=self.load.writers,
            retries=retries,
            lost_with_site=lost_with_site,
        )
        return Outcome(
            drill=period.drill,
            commits=replace(commits, kills=len(period.faults)),
            faults=tuple(period.faults),
            read_gaps=measure_gaps(snapshot, times, period.ended),
            wrong_reads=(
                *(text for group in self._readers.values() for text in group.wrong_reads),
                *(f"linearizable {text}" for text in find_stale_reads(linearizable, left)),
                *(f"latest {text}" for text in find_stale_reads(strict, left)),
            ),
            limits=limits,
            acks=during(acks),
            reads=during([*snapshot, *linearizable, *latest]),
            begun=period.begun,
            latest_reads=tuple(latest),
            clusters=self._clusters,
            events=tuple(period.events),
            errors=tuple(self._errors),
            warnings=tuple(self._warnings),
            failure_code=self._failure_code,
        )
