"""How the offloading jobs interpret the cluster's responses. The connection is a mock."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.ops.offloading import cluster as cluster_module
from raftstorage.ops.offloading.cluster import CHECK_TIMEOUT_SECONDS, Epoch, OffloadClient
from raftstorage.ops.offloading.errors import Fenced, NodeCannotRead
from raftstorage.proto import storage_pb2 as pb

EPOCH = Epoch(2, b"token")


@pytest.fixture
def clock(monkeypatch):
    clock = Mock(monotonic=Mock(return_value=100.0))
    monkeypatch.setattr(cluster_module, "time", clock)
    return clock


def connect(*replies):
    responses = [(pb.Event(offload=reply), "leader") for reply in replies]
    return OffloadClient(Mock(call_leader=Mock(side_effect=responses), run_in_loop=lambda work: work()))


@pytest.mark.parametrize("current", [EPOCH, Epoch(3, b"token"), Epoch(2, b"other")])
def test_an_answer_from_another_epoch_is_never_used(current):
    cluster = connect({"state": {"epoch": current.number, "token": current.token}, "unused": ["a"]})
    with nullcontext() if current == EPOCH else pytest.raises(Fenced):
        assert cluster.find_unused(EPOCH, ["a", "b"]) == {"a"}


def test_the_needed_objects_are_determined_by_a_confirmed_leader_after_its_pack(clock):
    cluster = connect({}, {"is_packing": True}, {"unused": ["a"]})
    assert cluster.find_needed(["a", "b"]) == {"b"} and clock.sleep.call_count == 1
    assert cluster.connection.call_leader.call_args_list[0].args[0].message.confirm


@pytest.mark.parametrize("polls", [0, 2, 100])
@pytest.mark.parametrize("first", [None, TimeoutError(), pb.Event(failure={"message": "no access"})])
def test_every_node_that_responds_must_read_the_store(clock, monkeypatch, polls, first):
    """The first node is disconnected, silent or misconfigured. A node is still being dialled for some polls."""
    clock.monotonic = lambda: 100.0 + clock.sleep.call_count
    monkeypatch.setattr(
        cluster_module, "has_untried_path", lambda _, node: node and clock.sleep.call_count < polls
    )
    cluster, responses = connect(), {"a": first, "b": pb.Event(offload={"location": "store"})}
    table = cluster.connection.context.table
    table.replicas, table.connected = {"a": False, "b": True}, lambda: [Mock(address=each) for each in "ab"]
    cluster.connection.post = lambda address, call: Mock(wait=Mock(side_effect=[responses[address]]))
    with pytest.raises(NodeCannotRead, match="no access") if isinstance(first, pb.Event) else nullcontext():
        assert cluster.reader_locations() == {"b": "store"}
    assert clock.sleep.call_count == min(polls, CHECK_TIMEOUT_SECONDS)
