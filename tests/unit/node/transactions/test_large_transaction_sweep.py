"""A large transaction, interrupted at each step from its first part to the removal of orphaned fragments.

The promise: every node ends with exactly the acknowledged transactions, as if they had run one at a time in the
order of their tids. No reader sees a part of the large transaction, and it fails only if it has a conflict.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import pytest
from raftstorage.node.engine.engine import Engine
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid

from tests.simulation.history import Committed
from tests.simulation.pack_model import to_committed
from tests.simulation.sweep.client import PendingCall
from tests.simulation.sweep.cluster import PART_BYTES, Cluster, sweep
from tests.support.sweeps import Event
from tests.unit.node.engine.commands import everything, p64

FIRST, SPLIT, CHECKED, UNRELATED = map(p64, range(1, 5))
INITIAL = dict.fromkeys((FIRST, SPLIT, CHECKED, UNRELATED), b"initial")
#: The first record has a fragment of its own, and the second spans two. The read check follows in a fourth.
LARGE = {FIRST: b"large", SPLIT: b"l" * (PART_BYTES // 2)}


class Rival(NamedTuple):
    """The concurrent commit. A restored commit takes no locks, so only the engines can detect the conflict."""

    oid: bytes
    is_restored: bool


class LargeTransaction:
    def __init__(self, cluster: Cluster, rival: Rival) -> None:
        self._cluster = cluster
        self._rival = rival
        self._base = cluster.prepare(INITIAL)
        self._writes: dict[PendingCall, dict[bytes, bytes]] = {}
        self._rival_call: PendingCall | None = None

    def start(self) -> None:
        self._large = self._cluster.commit(LARGE, self._base, checks=[CHECKED], in_parts=True)
        self._writes[self._large] = LARGE

    def commit(self) -> PendingCall:
        if not self._rival.is_restored:  # the rival may wait for a lock, but this commit is interleaved
            self._commit_small(UNRELATED)
        tid = next_tid(self._base) if self._rival.is_restored else b""
        self._rival_call = self._commit_small(self._rival.oid, tid)
        return self._rival_call

    def _commit_small(self, oid: bytes, tid: bytes = b"") -> PendingCall:
        call = self._cluster.commit({oid: b"small"}, self._base, tid=tid)
        self._writes[call] = {oid: b"small"}
        return call

    def check_reads(self, engine: Engine) -> None:
        tid = engine.reader.transaction_tid(self._large.transaction_id)
        rival_tid = self._rival_call and engine.reader.transaction_tid(self._rival_call.transaction_id)
        for oid in LARGE:
            expected = tid or (rival_tid if oid == self._rival.oid else None) or self._base
            assert engine.reader.current_serial(oid) == expected

    def check_outcome(self) -> bool | None:
        """Return whether the large transaction has committed despite the rival, or None without a rival."""
        self._check_responses()
        expected = [
            Committed(call.tid, call.transaction_id, self._writes[call]) for call in self._writes if call.tid
        ]
        expected.sort(key=lambda each: each.tid)
        revisions = [oid + self._base for oid in INITIAL] + [oid + e.tid for e in expected for oid in e.records]
        for node in self._cluster.nodes:
            assert to_committed(everything(node.engine))[1:] == expected, node.name
            assert [key for key, _ in node.engine.state.store.scan("records", b"")] == sorted(revisions)
            assert node.engine.approximate_objects() == len(INITIAL)
        return bool(self._large.tid) if self._rival_call else None

    def _check_responses(self) -> None:
        large, rival = self._large, self._rival_call
        for call in self._writes:
            assert call.tid or call in (large, rival), call.response
        if rival is None or not rival.tid:
            assert large.tid, large.response
        elif large.tid:
            assert self._rival.oid == CHECKED and large.tid < rival.tid, "both sides of a conflict have committed"
        else:
            reason = pb.READ_CONFLICT if self._rival.oid == CHECKED else pb.CONFLICT
            assert large.response is not None
            assert (large.response.failure.reason, large.response.failure.oid) == (reason, self._rival.oid)


class FailingTransaction(LargeTransaction):
    """The rival is in the log from the start, so the steps include the abort and the removal of the fragments."""

    def start(self) -> None:
        super().commit()
        super().start()

    def commit(self) -> PendingCall:
        return self._commit_small(UNRELATED)


@pytest.mark.parametrize(
    "rival",
    [
        pytest.param(Rival(FIRST, is_restored=False), id="ordinary commit"),
        pytest.param(Rival(FIRST, is_restored=True), id="restore of a written object"),
        pytest.param(
            Rival(CHECKED, is_restored=True), id="restore of a checked object", marks=pytest.mark.thorough
        ),
    ],
)
def test_a_large_transaction_is_atomic_and_serializable(rival: Rival, pytestconfig: pytest.Config) -> None:
    steps, outcomes = sweep(
        partial(LargeTransaction, rival=rival), pytestconfig, Event.COMMIT if rival.is_restored else None
    )
    assert len(steps) > 50 and len(set(steps)) > 20
    assert outcomes >= {True, False}, "each side must win sometimes"


def test_a_large_transaction_with_a_conflict_leaves_nothing(pytestconfig: pytest.Config) -> None:
    create = partial(FailingTransaction, rival=Rival(CHECKED, is_restored=True))
    steps, outcomes = sweep(create, pytestconfig, None if pytestconfig.option.thorough else Event.RESTART)
    assert len(steps) > 50 and False in outcomes
