"""Property tests of the engine against its model, with valid, conflicting, duplicate and malformed commands."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import rule
from raftstorage.node.engine.engine import TRANSACTION_ID_RETENTION

from tests.support.engine_commands import entry
from tests.support.engines import MemoryEngine, RocksEngine, StoreEngine
from tests.support.fuzzing import explore
from tests.unit.node.engine.machine import EngineMachine
from tests.unit.node.engine.model import Model, commands, mangled


class BothEngines(EngineMachine):
    """Runs the RocksDB and in-memory engines together. Their digests must stay equal after every entry."""

    def create_engines(self, retention: int) -> list[StoreEngine]:
        self.directory = Path(tempfile.mkdtemp())
        self.retention = retention
        return [MemoryEngine(retention), RocksEngine(self.directory / "db", retention)]

    @rule()
    def reopen(self) -> None:
        self.engines[1].flush()
        self.engines[1].close()
        self.engines[1] = RocksEngine(self.directory / "db", self.retention)

    def teardown(self) -> None:
        super().teardown()
        shutil.rmtree(self.directory)


def test_memory_engine_matches_the_model() -> None:
    explore(EngineMachine, 25, steps=30)


def test_both_engines_match_the_model() -> None:
    explore(BothEngines, 10, steps=25)


@given(data=st.data())
def bytes_of_any_kind(data: st.DataObject) -> None:
    model = Model(TRANSACTION_ID_RETENTION)
    engines = [MemoryEngine(), MemoryEngine()]
    for index in range(1, data.draw(st.integers(2, 12))):
        command = data.draw(commands(model))
        if data.draw(st.booleans()):
            command = data.draw(st.one_of(st.binary(max_size=200), mangled(command)))
        first, second = [engine.apply(entry(index, command)) for engine in engines]
        assert first == second
        assert engines[0].digest() == engines[1].digest()
        assert engines[0].applied_index == index
        model.apply(command)
    assert engines[0].last_tid == model.last


def test_arbitrary_bytes_neither_crash_engines_nor_make_them_diverge() -> None:
    explore(bytes_of_any_kind, 40)
