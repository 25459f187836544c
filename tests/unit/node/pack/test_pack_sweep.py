"""A pack with garbage collection, interrupted at each step. The concurrent commit links garbage again.

The promise: no entry collects an object that is reachable at its position in the log, all other garbage and old
revisions leave every node's disk, and reads at the pack tid never change.
"""

from __future__ import annotations

from functools import partial

import pytest
from raftstorage.client.routing.retry import Call
from raftstorage.node.engine.engine import Engine
from raftstorage.node.pack import gc
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.pack_model import PackModel, check_visible_transactions
from tests.simulation.records import encode_reference, unwrap
from tests.simulation.sweep.client import PendingCall
from tests.simulation.sweep.cluster import Cluster, sweep
from tests.support.sweeps import Event
from tests.unit.node.engine.commands import everything, p64

ROOT, SHELF, ITEM = map(p64, range(3))
#: Each batch of garbage has an object that stays lost, an object that the commit links again, and its child.
LOST, CHILDREN, RELINKED = ([p64(first), p64(first + 3)] for first in (3, 4, 5))
BATCH_SIZE = 3


def refer_to(*oids: bytes) -> bytes:
    return b"".join(map(encode_reference, oids))


LIVE = {ROOT: refer_to(SHELF), SHELF: refer_to(ITEM), ITEM: b"item"}
GARBAGE = dict.fromkeys(LOST + CHILDREN, b"") | dict(zip(RELINKED, map(refer_to, CHILDREN), strict=True))


class Pack:
    def __init__(self, cluster: Cluster, *, in_parts: bool) -> None:
        self._cluster = cluster
        self._in_parts = in_parts
        first = cluster.prepare(GARBAGE | dict.fromkeys(LIVE, refer_to(*LOST, *RELINKED)))
        self._tid = cluster.prepare(LIVE, first)
        self._relink: PendingCall | None = None

    def start(self) -> None:
        self._pack = self._cluster.call(Call("pack", pb.Pack(pack_id=b"p" * 16, tid=self._tid, collect=True)))

    def commit(self) -> PendingCall:
        self._relink = self._cluster.commit({SHELF: refer_to(*RELINKED)}, self._tid, in_parts=self._in_parts)
        return self._relink

    def check_reads(self, engine: Engine) -> None:
        for oid, data in LIVE.items():
            assert unwrap(engine.reader.load_serial(oid, self._tid)) == data

    def check_outcome(self) -> int | None:
        """Return how many objects the commit has saved, or None if there was no commit."""
        assert self._pack.response is not None and self._pack.response.pack.tid == self._tid
        assert self._relink is None or self._relink.tid
        model = PackModel(self._cluster.find_acknowledged_tid)
        model.run(self._cluster.log)  # this fails if an entry collects a reachable object
        assert model.collected >= set(LOST if self._relink else GARBAGE)
        revisions = sorted(oid + tid for oid in model.revisions for tid in model.visible_revisions(oid))
        for node in self._cluster.nodes:
            check_visible_transactions(model, node.name, everything(node.engine))
            assert [key for key, _ in node.engine.state.store.scan("records", b"")] == revisions
            state = node.engine.packs.pack_state()
            assert (state.phase, state.removed_objects) == ("done", len(model.collected))
            assert state.removed_records == len(LIVE) + len(model.collected)
            assert node.engine.gc_marks.mark_progress is None
        return len(set(RELINKED) - model.collected) if self._relink else None


@pytest.mark.parametrize("in_parts", [False, True], ids=["small commit", "large commit"])
def test_a_pack_removes_exactly_the_garbage(
    in_parts: bool, pytestconfig: pytest.Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gc, "OBJECTS_PER_STEP", BATCH_SIZE)
    monkeypatch.setattr(gc, "COLLECT_BATCH_SIZE", BATCH_SIZE)
    steps, outcomes = sweep(partial(Pack, in_parts=in_parts), pytestconfig, Event.COMMIT if in_parts else None)
    assert len(steps) > 100 and len(set(steps)) > 20
    assert outcomes >= {0, 1, 2}, "commits must arrive before, between and after the batches of garbage"
