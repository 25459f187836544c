"""A large transaction, interrupted at each step from its first part to the removal of orphaned fragments.

The promise: every node ends with exactly the acknowledged transactions and their blobs, as if they had run one at
a time in the order of their tids. No reader sees a part of the large transaction, and it fails only if it has a
conflict or its upload has expired.
"""

from __future__ import annotations

from typing import NamedTuple

import pytest
from raftstorage.node.engine.engine import Engine
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid

from tests.simulation.sweep.client import PendingCall
from tests.simulation.sweep.cluster import PART_BYTES, Cluster, Procedure, is_distinct, sweep
from tests.simulation.sweep.model import check_blobs, check_transactions, list_blobs
from tests.simulation.sweep.node import PROPOSE
from tests.support.engine_commands import p64
from tests.support.sweeps import COMMON_EVENTS, Event, Interruption

FIRST, SPLIT, CHECKED = map(p64, range(1, 4))
INITIAL = dict.fromkeys((FIRST, SPLIT, CHECKED), b"initial")
#: The first record has a fragment of its own, and the second spans two. The read check follows in a fourth.
LARGE = {FIRST: b"large", SPLIT: b"l" * (PART_BYTES * 3 // 4)}
INITIAL_BLOBS, LARGE_BLOBS = {FIRST: b"initial blob"}, {FIRST: b"large blob"}
#: Unrelated commits create objects from this oid on.
FIRST_UNRELATED_OID = 10


class Rival(NamedTuple):
    """The concurrent commit. A restored commit takes no locks, so only the engines can detect the conflict."""

    oid: bytes
    is_restored: bool


class LargeTransaction(Procedure):
    events = (*COMMON_EVENTS, Event.EXPIRY)

    def __init__(self, cluster: Cluster, rival: Rival) -> None:
        super().__init__(cluster)
        self._rival = rival
        cluster.upload(*INITIAL_BLOBS.values(), *LARGE_BLOBS.values(), b"abandoned")
        self._base = cluster.prepare(INITIAL, blobs=INITIAL_BLOBS, in_parts=True)
        self._rival_call: PendingCall | None = None

    def start(self) -> None:
        self._large = self.cluster.commit(LARGE, self._base, blobs=LARGE_BLOBS, checks=[CHECKED], in_parts=True)

    def commit(self) -> PendingCall:
        if self._rival_call is not None:
            return self._commit_unrelated()
        if not self._rival.is_restored:  # the rival may wait for a lock, but this commit is interleaved
            self._commit_unrelated()
        tid = next_tid(self._base) if self._rival.is_restored else b""
        self._rival_call = self.cluster.commit({self._rival.oid: b"rival"}, self._base, tid=tid)
        return self._rival_call

    def _commit_unrelated(self) -> PendingCall:
        return self.cluster.commit({p64(FIRST_UNRELATED_OID + len(self.cluster.transactions)): b"unrelated"})

    def check_reads(self, engine: Engine) -> None:
        tid = engine.reader.transaction_tid(self._large.transaction_id)
        rival_tid = self._rival_call and engine.reader.transaction_tid(self._rival_call.transaction_id)
        for oid in LARGE:
            expected = tid or (rival_tid if oid == self._rival.oid else None) or self._base
            assert engine.reader.current_serial(oid) == expected

    def check_outcome(self) -> str:
        outcome, cluster = self._check_responses(), self.cluster
        cluster.expire_uploads()
        check_transactions(cluster.nodes, cluster.transactions)
        check_blobs(cluster.nodes, list_blobs(cluster.transactions))
        return outcome

    def _check_responses(self) -> str:
        large, rival = self._large, self._rival_call
        for call, *_ in self.cluster.transactions:
            assert call.tid or call in (large, rival), call.response
        assert large.response is not None
        failure = large.response.failure
        if failure.reason == pb.NO_UPLOAD and self.cluster.have_uploads_expired:
            return "the upload expires"
        if rival is None or not rival.tid:
            assert large.tid, large.response
        elif large.tid:
            assert self._rival.oid == CHECKED and large.tid < rival.tid, "both sides of a conflict have committed"
        else:
            reason = pb.READ_CONFLICT if self._rival.oid == CHECKED else pb.CONFLICT
            assert (failure.reason, failure.oid) == (reason, self._rival.oid)
        return "no rival" if rival is None else "the rival loses" if large.tid else "the rival wins"


class FailingTransaction(LargeTransaction):
    """The rival is in the log from the start, so the steps include the abort and the removal of the fragments."""

    def start(self) -> None:
        self.commit()
        super().start()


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
    def is_in_ci(each: Interruption) -> bool:
        if rival.is_restored:
            return each.events[0] is Event.COMMIT
        return len(each.events) == 1 or PROPOSE in each.step.kind

    result = sweep(
        LargeTransaction,
        pytestconfig.option,
        arguments=[rival],
        pairs=6 if rival.is_restored else 15,
        is_in_ci=lambda each: is_distinct(each) and is_in_ci(each),
    )
    assert len(result.steps) > 50 and len(set(result.steps)) > 20 and result.list_interrupted_recoveries()
    assert result.distinct_outcomes >= {"the rival wins", "the rival loses"}
    assert rival.is_restored or "the upload expires" in result.distinct_outcomes


def test_a_large_transaction_with_the_ordinary_window_is_atomic(pytestconfig: pytest.Config) -> None:
    result = sweep(
        LargeTransaction,
        pytestconfig.option,
        is_shrunk=False,
        arguments=[Rival(FIRST, is_restored=True)],
        pairs=5,
        is_in_ci=lambda each: is_distinct(each) and each.events == (Event.COMMIT,),
    )
    assert result.distinct_outcomes >= {"the rival wins", "the rival loses"}


def test_a_large_transaction_with_a_conflict_leaves_nothing(pytestconfig: pytest.Config) -> None:
    result = sweep(
        FailingTransaction,
        pytestconfig.option,
        arguments=[Rival(CHECKED, is_restored=True)],
        pairs=6,
        is_in_ci=lambda each: is_distinct(each) and each.events in ((Event.RESTART,), (Event.EXPIRY,)),
    )
    assert len(result.steps) > 50 and "the rival wins" in result.distinct_outcomes
