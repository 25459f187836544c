"""A pack with garbage collection, interrupted at each step. The concurrent commit links garbage again.

The promise: no entry collects an object that is reachable at its position in the log, all other garbage and old
revisions leave every node's disk with their blobs, and reads at the pack tid never change.
"""

from __future__ import annotations

import pytest
from raftstorage.client.routing.retry import Call
from raftstorage.node.engine.engine import Engine
from raftstorage.node.pack import gc
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.pack_model import PackModel, check_visible_transactions
from tests.simulation.records import encode_reference, unwrap
from tests.simulation.sweep.client import PendingCall
from tests.simulation.sweep.cluster import PART_BYTES, Cluster, Procedure, is_distinct, sweep
from tests.simulation.sweep.model import check_blobs, list_blobs
from tests.simulation.sweep.node import PROPOSE
from tests.support.engine_commands import everything, p64
from tests.support.sweeps import Event, Interruption

ROOT, SHELF, ITEM = map(p64, range(3))
#: Each batch of garbage has an object that stays lost, an object that the commit links again, and its child.
LOST, CHILDREN, RELINKED = ([p64(first), p64(first + 3)] for first in (3, 4, 5))
BATCH_SIZE = 3
#: More than a commit takes on the simulated network and disks.
COMMIT_SECONDS = 0.01


def refer_to(*oids: bytes) -> bytes:
    return b"".join(map(encode_reference, oids))


LIVE = {ROOT: refer_to(SHELF), SHELF: refer_to(ITEM), ITEM: b"item"}
GARBAGE = dict.fromkeys(LOST + CHILDREN, b"") | dict(zip(RELINKED, map(refer_to, CHILDREN), strict=True))
OLD_BLOBS = {ITEM: b"old revision", LOST[0]: b"lost", CHILDREN[-1]: b"may be linked"}
LIVE_BLOBS = {ITEM: b"live"}


class Pack(Procedure):
    def __init__(self, cluster: Cluster, in_parts: bool = False) -> None:
        super().__init__(cluster)
        self._in_parts = in_parts
        cluster.upload(*OLD_BLOBS.values(), *LIVE_BLOBS.values(), b"abandoned")
        first = cluster.prepare(GARBAGE | dict.fromkeys(LIVE, refer_to(*LOST, *RELINKED)), blobs=OLD_BLOBS)
        self._tid = cluster.prepare(LIVE, first, blobs=LIVE_BLOBS)
        self._relinks: list[PendingCall] = []

    def start(self) -> None:
        self._pack = self.cluster.call(Call("pack", pb.Pack(pack_id=b"p" * 16, tid=self._tid, collect=True)))

    def commit(self) -> PendingCall:
        writes = {ITEM if self._relinks else SHELF: refer_to(*RELINKED).ljust(PART_BYTES // 2)}
        self._relinks.append(self.cluster.commit(writes, self._tid, in_parts=self._in_parts))
        return self._relinks[-1]

    def check_reads(self, engine: Engine) -> None:
        for oid, data in LIVE.items():
            assert unwrap(engine.reader.load_serial(oid, self._tid)) == data

    def check_outcome(self) -> int | None:
        """Return how many objects the commit has saved, or None if there was no commit."""
        cluster = self.cluster
        assert self._pack.response is not None and self._pack.response.pack.tid == self._tid
        assert all(relink.tid for relink in self._relinks)
        model = PackModel(cluster.find_acknowledged_tid)
        model.run(cluster.log)  # this fails if an entry collects a reachable object
        assert model.collected >= set(LOST if self._relinks else GARBAGE)
        revisions = sorted(oid + tid for oid in model.revisions for tid in model.visible_revisions(oid))
        for node in cluster.nodes:
            check_visible_transactions(model, node.name, everything(node.engine))
            assert [key for key, _ in node.engine.state.store.scan("records", b"")] == revisions
            state = node.engine.packs.pack_state()
            assert (state.phase, state.removed_objects) == ("done", len(model.collected))
            assert state.removed_records == len(LIVE) + len(model.collected)
            assert node.engine.gc_marks.mark_progress is None
        cluster.expire_uploads()
        blobs = list_blobs(cluster.transactions)
        check_blobs(cluster.nodes, {key: data for key, data in blobs.items() if b"".join(key) in revisions})
        return len(set(RELINKED) - model.collected) if self._relinks else None


class SlowPack(Pack):
    """A commit is applied between two steps, as in a large database. A new leader resumes from the saved marks."""

    events = (Event.COMMIT, Event.RESTART, Event.NEW_LEADER)

    def start(self) -> None:
        for node in self.cluster.nodes:
            node.pack_pause_seconds = COMMIT_SECONDS
        super().start()

    def has_step(self, kind: str) -> bool:
        return kind.endswith(("in the phase marking", "in the phase collecting"))


def is_in_ci(interruption: Interruption) -> bool:
    """CI injects two events at one step only at a proposal, which the collector retries."""
    return is_distinct(interruption) and (len(interruption.events) == 1 or PROPOSE in interruption.step.kind)


def is_commit_in_ci(interruption: Interruption) -> bool:
    return is_in_ci(interruption) and interruption.events[-1] is Event.COMMIT


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gc, "OBJECTS_PER_STEP", BATCH_SIZE)
    monkeypatch.setattr(gc, "COLLECT_BATCH_SIZE", BATCH_SIZE)


@pytest.mark.usefixtures("small_batches")
def test_a_pack_removes_exactly_the_garbage(pytestconfig: pytest.Config) -> None:
    result = sweep(Pack, pytestconfig.option, pairs=8, is_in_ci=is_in_ci)
    assert len(result.steps) > 100 and len(set(result.steps)) > 20 and result.list_interrupted_recoveries()
    assert result.distinct_outcomes >= {0, 1, 2}, "commits must arrive before, between and after the batches"


@pytest.mark.usefixtures("small_batches")
def test_a_pack_keeps_what_a_large_commit_links(pytestconfig: pytest.Config) -> None:
    result = sweep(Pack, pytestconfig.option, arguments=[True], pairs=4, is_in_ci=is_commit_in_ci)
    assert result.distinct_outcomes >= {0, 2}, "commits must arrive before and after the garbage is collected"


@pytest.mark.usefixtures("small_batches")
def test_a_resumed_pack_removes_exactly_the_garbage(pytestconfig: pytest.Config) -> None:
    # Each outcome follows from three of the nine collecting steps, so any seven steps have all outcomes.
    result = sweep(SlowPack, pytestconfig.option, pairs=60, is_in_ci=is_commit_in_ci, per_kind=7)
    assert any(kind.startswith("new leader") for kind in result.kinds)
    assert result.distinct_outcomes >= {1, 2}, "commits must arrive before and between the batches"


def test_a_pack_with_ordinary_batches_removes_exactly_the_garbage(pytestconfig: pytest.Config) -> None:
    result = sweep(Pack, pytestconfig.option, is_shrunk=False, pairs=4, is_in_ci=is_commit_in_ci)
    assert result.distinct_outcomes >= {0, 2}, "commits must arrive before and after the garbage is collected"
