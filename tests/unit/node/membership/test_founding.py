"""Which nodes hold back their first clients, and for how long."""

import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.node.membership import founding
from raftstorage.node.membership.founding import FounderGuard
from raftstorage.node.options import NodeOptions
from raftstorage.ops.local import LocalCluster
from raftstorage.proto.settings.upkeep import NO_FORMER_PEERS_VARIABLE
from raftstorage.proto.tids import Z64

from tests.support.node_process import admin_status

STARTS = {
    "alone": {"node_id": 0, "listen": "a:1", "alone": True},
    "sole member": {"node_id": 1, "members": {1: "a:1"}},
    "sole member that asks": {"node_id": 1, "members": {1: "a:1"}, "rejoin": True},
    "one of two": {"node_id": 1, "members": {1: "a:1", 2: "b:1"}},
    "joins": {"node_id": 0, "listen": "a:1", "join": ["b:1"]},
}
#: Whether the directory is new, whether it has data, and the number of members.
STATES = {
    "new": (True, False, 1),
    "contested": (True, True, 1),
    "restarted before any commit": (False, False, 1),
    "restarted or restored": (False, True, 1),
    "grown": (True, False, 2),
}


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("start", STARTS)
def test_only_a_node_that_another_cluster_would_stop_holds_back_clients(monkeypatch, start, state):
    monkeypatch.delenv(NO_FORMER_PEERS_VARIABLE)
    is_new, has_data, members = STATES[state]
    mock_driver = SimpleNamespace(
        membership=SimpleNamespace(addresses=dict.fromkeys(range(members))),
        databases=SimpleNamespace(engines={0: SimpleNamespace(last_tid=b"\1" * 8 if has_data else Z64)}),
        is_ready_leader=True,
    )
    guard = FounderGuard(NodeOptions(directory=Path("d"), **STARTS[start]), mock_driver, is_new=is_new)
    guard.expect_former_peers()
    waits = start in ("alone", "sole member") and state not in ("restarted or restored", "grown")
    assert bool(guard.measure_wait()) == waits


@pytest.mark.integration
def test_status_does_not_wait_and_a_client_retries_until_it_is_admitted(nodes, monkeypatch):
    monkeypatch.delenv(NO_FORMER_PEERS_VARIABLE)
    monkeypatch.setattr(founding, "REDIAL_SECONDS", 1.2)
    nodes.stop(1)
    begun = time.monotonic()
    nodes.start(1, directory=nodes.options[1].directory.with_name("empty"))
    assert admin_status(nodes.addresses).node_id == 1
    with closing(ZODB.DB(ClientStorage(nodes.addresses))):
        assert time.monotonic() - begun >= 1.2


@pytest.mark.integration
def test_a_local_cluster_of_one_node_does_not_wait(tmp_path, monkeypatch):
    monkeypatch.delenv(NO_FORMER_PEERS_VARIABLE)
    with LocalCluster(1, tmp_path) as cluster:
        ClientStorage(cluster.addresses, wait_timeout=0.9).close()
