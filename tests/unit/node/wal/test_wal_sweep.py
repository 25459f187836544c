"""The log's compaction, with a switch to the other thread at each of its lines.

The reader hides the compacted entries, while the writer appends. The writer records the base and deletes segments,
while the reader reads. The promise: the reader always finds every entry after the base, and so does a restart
after a power cut. Each call to the log's index holds a lock, and so counts as one step.
"""

from __future__ import annotations

import random

import pytest
from raftstorage.node.wal import Wal

from tests.simulation.disk import LOG, SimFiles
from tests.support.client_lines import Point, Tracer
from tests.support.sweeps import Event, Plan, Run, Step, StepRecorder, combine, sweep
from tests.unit.node.wal.log_directory import entry, opened
from tests.unit.node.wal.log_model import State, observed

#: Enough writes to fill the current segment and begin the next.
WRITES_PER_COMMIT = 3
ROUNDS = 2


class Compaction:
    """A commit is a few writes. A new leader replaces the last entry, unless that entry is being compacted."""

    def __init__(self, plan: Plan, length: int, kept: int) -> None:
        self._recorder, self._length, self._kept = StepRecorder(plan), length, kept
        self._files = SimFiles(random.Random(0), lambda point: None)
        self._wal = opened(LOG, files=self._files)
        self._model, self._term = State(), 1

    def run(self) -> Run:
        """Compact the log a few times. The outcome is the number of segments that are left."""
        for _ in range(ROUNDS):
            self._append(self._length)
            index = self._model.last - self._kept
            with Tracer(self._switch_to_reader, Wal.__module__).tracing():
                self._wal.write_base(index)
            self._model = self._model.cut(index)
            with Tracer(self._switch_to_writer, Wal.__module__).tracing():
                self._wal.compact(index)
            with Tracer(self._switch_to_reader, Wal.__module__).tracing():
                self._wal.remove_obsolete_segments()
            assert observed(self._wal) == self._model
            assert observed(opened(LOG, files=self._files.after_power_cut())) == self._model
        return self._recorder.finish(len(self._files.names(LOG)))

    def _append(self, count: int) -> None:
        for _ in range(count):
            self._write(self._model.last + 1)

    def _write(self, index: int) -> None:
        self._wal.write(None, [written := entry(index, self._term)])
        self._model = self._model.written(written)

    def _switch_to_reader(self, point: Point) -> None:
        assert observed(self._wal) == self._model, point

    def _switch_to_writer(self, point: Point) -> None:
        step = Step(f"{point.function}, line {point.line}", combine([Event.COMMIT, Event.NEW_LEADER]))
        events = self._recorder.begin_step(step)
        if Event.COMMIT in events:
            self._append(WRITES_PER_COMMIT)
        if Event.NEW_LEADER in events:
            self._term += 1
            self._write(max(self._model.last, self._model.base[0] + 1))
        if events:
            self._wal.remove_obsolete_segments()  # for an earlier compaction


@pytest.mark.parametrize("length", [3, 4], ids=["half-full segment", "full segment"])
@pytest.mark.parametrize("kept", [0, 1], ids=["whole log", "all but one entry"])
def test_a_compaction_deletes_no_entry_after_the_base(length: int, kept: int, pytestconfig: pytest.Config) -> None:
    result = sweep(
        lambda plan: Compaction(plan, length, kept).run(), pytestconfig.option, pairs=8, per_kind=ROUNDS
    )
    assert len(set(result.steps)) >= 4
    assert min(result.distinct_outcomes) <= 2 <= max(result.distinct_outcomes), "segments must come and go"
