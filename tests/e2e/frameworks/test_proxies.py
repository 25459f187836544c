"""Clients and nodes that reach each other through nginx."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.cluster.streams import replicas, session
from raftstorage.ops.admin.leader import call_leader
from raftstorage.ops.local import free_ports
from raftstorage.proto import admin_pb2

from tests.e2e.frameworks.proxied import Nginx, ProxiedCluster
from tests.support.node_process import OneNode, wait_until_leading

#: The idle timeouts for nginx in this test. Its defaults are one minute.
QUIET_SECONDS = 2


@pytest.fixture(scope="module")
def proxied(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    with ProxiedCluster(tmp_path_factory.mktemp("proxied")) as cluster:
        yield cluster


def test_commits_continue_when_the_leader_dies_behind_its_proxy(
    proxied: ProxiedCluster, start_writers: Any
) -> None:
    with open_database(f"raftstorage://{proxied.addresses}") as db, start_writers(3, proxied.addresses) as writers:
        writers.more(30)
        with db.transaction() as connection:
            connection.root["before"] = ["x" * 3_000_000]
        leader = proxied.leader(timeout=30)
        proxied.kill(leader)
        writers.more(30)
        with db.transaction() as connection:
            connection.root["after"] = len(connection.root["before"][0])
        proxied.start(leader)
        writers.more(30)
        writers.stop()
        with db.transaction() as connection:
            assert connection.root["after"] == 3_000_000
    writers.check(alone=False)


def test_one_address_for_all_nodes_is_enough_for_a_client(proxied: ProxiedCluster, start_writers: Any) -> None:
    """The client's direct streams may reach a different node than its session."""
    with start_writers(3, proxied.one) as writers:
        writers.more(60)
        proxied.kill(proxied.leader(timeout=30))
        writers.more(60)
        writers.stop()
    writers.check()


@pytest.mark.parametrize("method", ["Status", "Databases"])
def test_a_read_from_the_leader_is_not_answered_by_another_backend(proxied: ProxiedCluster, method: str) -> None:
    """nginx chooses a backend for each call, even on one connection."""
    request = getattr(admin_pb2, f"{method}Request")()
    for _ in range(6):
        reply = call_leader([proxied.one], 30, method, request, read_only=True)
        assert reply.node_id == reply.leader_id


def test_a_change_reaches_the_leader_through_one_address(proxied: ProxiedCluster) -> None:
    for _ in range(3):
        leader = proxied.node_id(proxied.leader(timeout=30))
        request = admin_pb2.TransferLeaderRequest(to_node=leader)
        assert call_leader([proxied.one], 30, "TransferLeader", request).leader_id == leader


def test_idle_session_outlives_the_proxy_timeout(
    tmp_path: Path, open_storage: Callable[..., ClientStorage], monkeypatch: pytest.MonkeyPatch
) -> None:
    for module, name in ((session, "PROBE_IDLE_SECONDS"), (replicas, "CHECK_INTERVAL_SECONDS")):
        monkeypatch.setattr(module, name, getattr(module, name) * QUIET_SECONDS / 60)
    (port,) = free_ports(1)
    node = OneNode(tmp_path)
    settings = ("grpc_read_timeout", "grpc_send_timeout", "client_body_timeout", "send_timeout")
    nginx = Nginx(
        tmp_path / "nginx", {port: [node.address]}, "".join(f"{each} {QUIET_SECONDS}s;" for each in settings)
    )
    lost = threading.Event()

    class LogCollector(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if record.getMessage().startswith(f"lost the connection to the node at 127.0.0.1:{port}:"):
                lost.set()

    handler = LogCollector()
    log = logging.getLogger(session.__name__)
    monkeypatch.setattr(log, "level", logging.INFO)
    log.addHandler(handler)
    try:
        node.popen(member=f"1=127.0.0.1:{port}")
        wait_until_leading(node.address)
        storage = open_storage(f"127.0.0.1:{port}")
        assert not lost.wait(2 * QUIET_SECONDS)
        assert storage.new_oid()
    finally:
        log.removeHandler(handler)
        node.close()
        nginx.close()
