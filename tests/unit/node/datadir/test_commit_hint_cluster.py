"""What a simulated node knows and serves when it restarts without a majority."""

from unittest.mock import AsyncMock

import pytest
from raftstorage.node.datadir.commit_hint import CommitHint
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.node import HINT_INTERVAL_SECONDS
from tests.simulation.sweep.client import HELLO
from tests.simulation.sweep.cluster import Cluster, Procedure
from tests.simulation.sweep.maintenance import Maintenance
from tests.simulation.world import Violation, World


@pytest.fixture
def simulated(pytestconfig):
    """Three nodes that have had time to save a hint for five commits, but have not flushed them."""
    world = World(str(pytestconfig.option.seed))
    world.silence()
    with world.running(), Cluster(world, Procedure, is_shrunk=True) as simulated:
        for node in simulated.nodes:
            node.keep_all_until = float("inf")
        Maintenance(simulated, blob_count=2).commit_in_turn(5)
        wait(simulated, 2 * HINT_INTERVAL_SECONDS)
        yield simulated


def wait(simulated, seconds):
    simulated.world.run(simulated.world.now + seconds)


def isolate_leader(simulated):
    """Kill the followers, and return the leader once it has an entry that it cannot commit."""
    leader = simulated.find_leader()
    for node in simulated.nodes:
        if node is not leader:
            node.kill()
    simulated.commit({b"newcomer": b"uncommitted"})
    wait(simulated, 2 * HINT_INTERVAL_SECONDS)
    assert leader.state.durable_index < leader.state.applied_index < leader.wal.last_index()
    return leader


@pytest.mark.parametrize("power", [False, True], ids=["crash", "power cut"])
def test_a_lone_node_returns_to_exactly_what_it_had_applied(simulated, power):
    node = isolate_leader(simulated)
    before = node.state.applied_index, node.state.digest()
    for seconds in (0.0, 0.001, 1.0, 1.0):
        node.kill(power=power)
        node.start()
        wait(simulated, seconds)
    assert (node.state.applied_index, node.state.digest()) == before


def test_the_simulator_catches_a_hint_for_an_uncommitted_entry(simulated):
    node = isolate_leader(simulated)
    node.hint.save(node.wal.read_fingerprint(node.wal.last_index()))
    node.kill()
    with pytest.raises(Violation, match="the commit hint"):
        node.start()


def test_an_idle_node_saves_no_hint(simulated, monkeypatch):
    saved = []
    monkeypatch.setattr(CommitHint, "save", lambda hint, applied: saved.append(applied))
    wait(simulated, 10 * HINT_INTERVAL_SECONDS)
    assert saved == []


def send_hello(simulated, node):
    """Open a session, and return the mock of its gRPC context after the node has answered."""

    async def requests():
        yield pb.RequestBatch(requests=[HELLO])

    async def serve():
        with pytest.raises(ConnectionAbortedError):
            await node.serve(requests(), context)

    context = AsyncMock(**{"abort.side_effect": ConnectionAbortedError})
    task = node.loop.create_task(serve())
    simulated.run_until(task.done)
    return context


def test_a_replaying_node_votes_but_admits_no_client(simulated):
    replaying, other, _ = simulated.nodes
    term = other.driver.term
    for node in simulated.nodes:
        node.kill()
    replaying.start()
    with replaying.driver.pause_applying():
        context = send_hello(simulated, replaying)
        assert "is replaying its log" in context.abort.call_args.args[1]
        context.write.assert_not_called()
        other.start()
        simulated.run_until(lambda: other.driver.leader and other.driver.term > term)
        assert replaying.state.applied_index < replaying.driver.commit_hint
