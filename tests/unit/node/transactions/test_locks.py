"""Very many lock waiters: the length of wait queues, and how waiters are retried."""

from __future__ import annotations

from raftstorage.node.transactions.locks import ALL_OBJECTS, contention_failure
from raftstorage.node.transactions.pending import CoordinatorLimits
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.transactions.harness import NOW, A, CoordinatorNode, change


def name(number: int) -> bytes:
    return number.to_bytes(16, "big")


def test_the_wait_queue_of_one_object_is_limited() -> None:
    node = CoordinatorNode(CoordinatorLimits(max_waiting_per_object=2))
    node.vote(A, change(1))
    first, second = node.vote(name(1), change(1)), node.vote(name(2), change(1))
    assert node.vote(name(3), change(1))[0].failure.reason == pb.BUSY
    assert node.vote(name(4), change(2))[0].HasField("vote")
    node.coordinator.abort(A, NOW)
    assert first[0].HasField("vote") and second == [], "a transaction that is already queued must not be rejected"
    node.coordinator.abort(name(1), NOW)
    assert second[0].HasField("vote")


def test_an_aborted_waiter_learns_which_object_it_waited_for() -> None:
    node = CoordinatorNode()
    node.vote(A, change(1))
    waiting = node.vote(name(1), change(2, 1))
    node.coordinator.abort(name(1), NOW)
    assert waiting[0].failure.reason == pb.BUSY and waiting[0].failure.oid == change(1).records[0].oid
    assert waiting[0].failure.message == f"another transaction holds object {waiting[0].failure.oid.hex()}"
    every = contention_failure("another transaction holds", ALL_OBJECTS, retry_after_ms=0)
    assert not every.oid and every.message == "another transaction holds the coarse lock for large transactions"


def test_many_waiters_are_retried_over_several_slices() -> None:
    """No other transaction overtakes them meanwhile."""
    node = CoordinatorNode(CoordinatorLimits(retries_per_slice=10))
    objects = range(1, 21)
    node.vote(A, change(*objects))
    first = [node.vote(name(10 * number), change(number)) for number in objects]
    others = [node.vote(name(10 * number + more), change(number)) for number in objects for more in (1, 2)]
    coordinator = node.coordinator
    coordinator.abort(A, NOW)
    newcomer = node.vote(name(1000), change(20))
    turns = [sum(map(len, first))]
    while coordinator.has_deferred_work:
        coordinator.advance(NOW)
        turns.append(sum(map(len, first)))
    assert turns == [4, 8, 12, 16, 20], "each slice must retry four wait queues"
    assert newcomer == [] and not any(others)
    node.coordinator.abort(name(200), NOW)
    assert others[-2][0].HasField("vote") and newcomer == []


def test_no_waiter_is_retried_after_leadership_is_lost() -> None:
    node = CoordinatorNode(CoordinatorLimits(retries_per_slice=1))
    node.vote(A, change(1, 2, 3))
    waiting = [node.vote(name(number), change(number)) for number in (1, 2, 3)]
    node.coordinator.abort(A, NOW)
    node.coordinator.on_leadership_lost()
    assert not node.coordinator.has_deferred_work
    assert [len(responses) for responses in waiting] == [1, 1, 1]
