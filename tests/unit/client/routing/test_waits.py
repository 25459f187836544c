"""No event restarts a wait that should continue, and no backoff outlasts the election for which it waits."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from raftstorage.client.routing.blobs import Chunk, Download, Upload
from raftstorage.client.routing.reads import MAX_WAIT_SECONDS, read_flow
from raftstorage.client.routing.retry import Call, Response, Signal, StreamLost
from raftstorage.proto import storage_pb2 as pb

from tests.support.flows import LOAD, Z64, FlowDriver, failure

BARRIER = Call("read_barrier", pb.ReadBarrier())
SOURCE = SimpleNamespace(chunk=lambda offset, max_bytes: Chunk(b"x", 0))
LEADER_FLOWS = {
    "commit": lambda world: world.lead(committing=True),
    "upload": lambda world: Upload(world.context, SOURCE, bytes(16), 1, 30).run(),
    "barrier": lambda world: world.read(call=BARRIER, leader_first=True),
}


def ask_first_replica(world):
    world.start(world.read())


def receive_large_response(world):
    world.table.replicas[world.start(world.read()).address].partial_bytes = lambda: 1
    assert world.tell(Signal.TIMEOUT) is None


def wait_for_silent_replica(world):
    world.start(world.read())
    second = world.tell(Signal.TIMEOUT)
    third = world.tell(StreamLost(second.address))
    assert world.tell(StreamLost(third.address)) is None and world.step.timeout == MAX_WAIT_SECONDS


def back_off(world, flow):
    send = world.start(flow)
    while send:
        send = world.tell(Response(send.address, failure(pb.LAGGING), send.attempt))


def back_off_in_read(world):
    back_off(world, world.read())


def back_off_in_download(world):
    back_off(world, Download(world.context, Z64, Z64, Z64, SimpleNamespace(queued_pieces=0), 30).run())


@pytest.mark.parametrize(
    ("begin_wait", "signal"),
    [
        *((each, Signal.TOPOLOGY_CHANGED) for each in (ask_first_replica, receive_large_response)),
        (wait_for_silent_replica, Signal.TOPOLOGY_CHANGED),
        *((each, Signal.REPLICA_LATE) for each in (ask_first_replica, wait_for_silent_replica)),
        *((each, Signal.REPLICA_LATE) for each in (back_off_in_read, back_off_in_download)),
    ],
)
def test_a_signal_that_changes_nothing_does_not_move_the_end_of_a_wait(begin_wait, signal):
    world = FlowDriver()
    begin_wait(world)
    until = world.now + world.step.timeout
    for _ in range(3):
        world.now += world.step.timeout / 2
        assert world.tell(signal) is None and world.now + world.step.timeout == pytest.approx(until)
    assert world.tell(Signal.TIMEOUT) is not None


def test_a_rejection_does_not_restart_the_wait_for_the_other_replicas():
    world = FlowDriver()
    first = world.start(world.read())
    assert world.tell(Signal.TIMEOUT) and world.tell(Signal.TIMEOUT) and not world.tell(Signal.TIMEOUT)
    world.now += 0.75 * MAX_WAIT_SECONDS
    assert world.tell(Response(first.address, failure(pb.LAGGING))) is None
    assert world.step.timeout == pytest.approx(0.25 * MAX_WAIT_SECONDS)


def test_an_overdue_read_goes_to_a_replica_as_soon_as_it_connects():
    world = FlowDriver("a")
    world.start(world.read())
    assert world.tell(Signal.TIMEOUT) is None
    world.table.replicas["b"].connected = True
    assert world.tell(Signal.TOPOLOGY_CHANGED).address == "b"


def test_a_read_does_not_wait_long_for_a_late_replica_when_the_others_lagged():
    world = FlowDriver("a", "b")
    first = world.start(read_flow(world.context, LOAD, Z64, 5))
    world.table.replicas[first.address].is_late = True
    second = world.tell(Signal.REPLICA_LATE)
    assert world.tell(Response(second.address, failure(pb.LAGGING))) is None and world.step.timeout <= 0.02
    assert world.tell(Signal.TIMEOUT).address == second.address


@pytest.mark.parametrize("knows_term_first", [False, True])
@pytest.mark.parametrize("old_leader", ["killed", "stopped"])
@pytest.mark.parametrize("kind", LEADER_FLOWS)
def test_a_call_reaches_the_new_leader_right_after_the_election(kind, old_leader, knows_term_first):
    for milliseconds in range(500, 1000, 7):
        world = FlowDriver(*("bc" if old_leader == "killed" else "abc"))
        elected_at = world.now + milliseconds / 1000
        changes = [(elected_at - 0.2, pb.Leader(term=2))] * knows_term_first
        changes.append((elected_at, pb.Leader(term=2, node_id=2, address="b")))
        send, refusals = world.start(LEADER_FLOWS[kind](world)), []
        while changes or not (send and send.address == "b"):
            if send and send.address != "a":  # an election can overtake a refusal, which takes 20 ms
                refusals.append((world.now + 0.02, Response(send.address, failure(pb.NOT_LEADER), send.attempt)))
            at, event = min(
                [*changes, *refusals, (world.now + world.step.timeout, None)], key=lambda each: each[0]
            )
            if event is None:
                world.now += 1e-9
                send = world.tell(Signal.TIMEOUT)
            elif isinstance(event, Response):
                world.now, send = at, None
                send = world.tell(refusals.pop(0)[1])
            else:
                world.now = at
                world.table.update_leader(changes.pop(0)[1])
                send = world.tell(Signal.TOPOLOGY_CHANGED)
        # A barrier that has just gone to the stopped node waits for its hedge.
        assert world.now - elected_at < (0.11 if kind == "barrier" else 0.07), milliseconds
