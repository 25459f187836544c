"""Errors and logs say which nodes are unreachable and why, for example for a client outside the nodes' network."""

from __future__ import annotations

import itertools
import logging
import re
import socket
import time
from collections.abc import Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from raftstorage.client import ClientDisconnected, ClientStorage
from raftstorage.client.cluster import opening
from raftstorage.client.routing.balancer import ReplicaTable
from raftstorage.client.routing.retry import Attempts, leader_timeout_error, read_timeout_error
from raftstorage.proto import storage_pb2 as pb
from ZODB.Connection import TransactionMetaData

from tests.support.dns import V4, V6, FakeResolver


def test_a_leader_that_cannot_be_reached_is_named_in_the_error_and_once_in_the_log(
    mock_cluster: Any, caplog: pytest.LogCaptureFixture, wait_for: Callable[..., Any]
) -> None:
    mock_cluster.commit_elsewhere(bytes(8))
    mock_cluster.stop(1)
    leader, follower = mock_cluster.nodes[1].address, mock_cluster.nodes[2].address
    storage = ClientStorage(follower)
    assert storage.load(bytes(8))[0] == b"elsewhere"
    storage.cluster.wait_timeout = 1
    transaction = TransactionMetaData()
    storage.tpc_begin(transaction)
    storage.store(bytes(8), storage.lastTransaction(), b"mine", "", transaction)
    reason = rf"in time: the leader, node 1 at {leader}, cannot be reached: .*[Cc]onnection refused"
    with pytest.raises(ClientDisconnected, match=reason):
        storage.tpc_vote(transaction)
    storage.tpc_abort(transaction)
    warned = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
    assert len(warned) == 1 and re.match(rf"the leader at {leader} cannot be reached; .*refused", warned[0])
    mock_cluster.restart(1)
    wait_for(lambda: storage.cluster.leader_address() == leader, "the leader to be reached")
    assert storage.cluster._replicas.table.replicas[leader].last_error == ""
    storage.close()


def test_a_missing_leader_is_logged_once_per_outage(
    mock_cluster: Any,
    storage: Any,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    wait_for: Any,
) -> None:
    monkeypatch.setattr("raftstorage.client.cluster.streams.replicas.NO_LEADER_WARNING_SECONDS", 0.0)
    monkeypatch.setattr("raftstorage.client.cluster.streams.replicas.CHECK_INTERVAL_SECONDS", 0.001)
    caplog.set_level(logging.INFO)
    for outage in (1, 2):
        mock_cluster.lead(0)
        wait_for(lambda n=outage: caplog.text.count("node 1, has stepped down") >= n, "the warning")
        mock_cluster.lead(1)
        wait_for(lambda n=outage: caplog.text.count("has a leader again") >= n, "the recovery")
    assert caplog.text.count("node 1, has stepped down") == 2


def table(leader_id: int = 0) -> ReplicaTable:
    found = ReplicaTable()
    for number, address in enumerate(("a:1", "b:1", "c:1"), 1):
        replica = found.add(address)
        replica.connected = number == 1
        replica.last_error = "" if number == 1 else f"no {address[0]}"
    found.update_leader(pb.Leader(term=1, node_id=leader_id, address="b:1" if leader_id else ""))
    return found


def test_error_names_the_nodes_that_were_needed() -> None:
    """That is the leader, or every node if the call is a read or no leader is known."""
    everybody = "; b:1 cannot be reached: no b; c:1 cannot be reached: no c"
    leader = "in time: the leader, node 2 at b:1, cannot be reached: no b"
    nothing = pb.Failure()
    assert str(leader_timeout_error(nothing, "vote", table(2))) == f"no leader answered a commit {leader}"
    nobody = "in time: the reachable nodes know of no leader"
    assert (
        str(leader_timeout_error(nothing, "vote", table())) == f"no leader answered a commit {nobody}{everybody}"
    )
    assert (
        str(read_timeout_error("load_before", table(2))) == f"no replica answered load_before in time{everybody}"
    )
    assert str(Attempts().timeout_error(1, "commit", table(2))) == f"no leader answered a commit {leader}"
    connected = table(2)
    connected.replicas["b:1"].connected = True
    assert str(leader_timeout_error(nothing, "vote", connected)) == "no leader answered a commit in time"
    connected.replicas["b:1"].suspect = True
    silent = "in time: the leader, node 2 at b:1, is unresponsive"
    assert str(leader_timeout_error(nothing, "vote", connected)) == f"no leader answered a commit {silent}"
    assert str(read_timeout_error("size", connected)).startswith(
        "no replica answered size in time; b:1 is unresponsive; c:1 "
    )


def test_connection_error_gives_a_reason_for_each_address(
    mock_cluster: Any, names: FakeResolver, wait_for: Callable[..., Any]
) -> None:
    names.known = {("nobody", V4): [], ("nobody", V6): []}
    closed, other = mock_cluster.nodes[1].address, mock_cluster.nodes[2].address
    mock_cluster.stop(1)
    mock_cluster.nodes[2].protocol_range = (8, 9)
    with socket.create_server(("127.0.0.1", 0)) as mute:
        silent = f"127.0.0.1:{mute.getsockname()[1]}"
        causes = {
            "nobody:1": "cannot resolve nobody: Name or service not known",
            closed: "Connection refused",
            silent: "no response in 3 s",
            other: "I speak (8, 9)",
        }
        storage = ClientStorage(",".join(causes), wait=False, wait_timeout=0.1)

        def error_message() -> str:
            with pytest.raises(ClientDisconnected) as caught:
                storage.lastTransaction()
            return str(caught.value)

        wait_for(lambda: "no answer yet" not in error_message(), "the first connection attempts to finish")
        assert error_message().endswith(
            ": " + ", ".join(f"{address} ({reason})" for address, reason in causes.items())
        )
        storage.close()
        with pytest.raises(ClientDisconnected, match=r"^no node could be reached: nobody:1 \(.+\)$"):
            ClientStorage("nobody:1", wait_timeout=0.1)


def test_open_logs_a_warning_before_it_times_out(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, nobody: str
) -> None:
    # A mock clock, which advances with each reading.
    mock_clock = SimpleNamespace(monotonic=itertools.count(step=0.125).__next__, perf_counter=time.perf_counter)
    monkeypatch.setattr(opening, "time", mock_clock)
    monkeypatch.setattr(opening, "CONNECT_WARNING_SECONDS", 0.05)
    with pytest.raises(ClientDisconnected):
        ClientStorage(nobody, wait_timeout=0.5)
    (warned,) = (each.getMessage() for each in caplog.records if "yet" in each.getMessage())
    assert re.match(rf"no node is reachable yet, retrying for another \d s: {nobody} \(.+\)$", warned)


@pytest.mark.parametrize(
    ("reached_at", "probed_at", "ends_at"),
    [(0, 0, 0), (0, 1, 1), (0, 99, opening.OTHER_SITE_TIMEOUT_SECONDS), (5, 99, 5), (99, 0, 10)],
)
def test_opening_waits_for_a_node_and_briefly_for_the_other_site(monkeypatch, reached_at, probed_at, ends_at):
    times = [0.0]

    def wait(seconds):
        times.append(min(each for each in (times[-1] + seconds, reached_at, probed_at) if each > times[-1]))

    mock_cluster = Mock(run_in_loop=lambda function: function())
    mock_replicas = Mock()
    # A loop that does not wait exhausts these answers.
    mock_replicas.has_connection = (times[-1] >= reached_at for _ in range(10)).__next__
    mock_replicas.sites.is_other_site_probed = lambda: times[-1] >= probed_at
    with monkeypatch.context() as patch, pytest.raises(ClientDisconnected) if reached_at > 10 else nullcontext():
        patch.setattr(opening, "time", Mock(wraps=time, monotonic=lambda: times[-1]))
        opening.Opener(mock_cluster, mock_replicas, Mock(wait=wait), "", 0)._wait_for_first_node(10.0)
    assert times[-1] == ends_at


def test_the_connected_replicas_are_named(mock_cluster: Any, storage: Any, wait_for: Callable[..., Any]) -> None:
    names = {f"node {number} at {node.address}" for number, node in mock_cluster.nodes.items()}
    wait_for(lambda: set(storage.cluster.describe_connected().split(" and ")) == names, "all connections")
    mock_cluster.stop()
    wait_for(lambda: storage.cluster.describe_connected() == "the last replica", "the disconnection")
