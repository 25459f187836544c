"""The manual's HAProxy backends, run as printed except for their addresses."""

from __future__ import annotations

import re
import shutil
import subprocess
from contextlib import closing, suppress

import grpc
import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.local import free_ports
from raftstorage.proto import admin_pb2

from tests.support.admin_stub import create_admin_stub
from tests.support.manual import read_blocks
from tests.support.membership import SECONDS, add_member

HAPROXY = shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy")


def find_node(address):
    """Return the id of the node that a new connection reaches, or 0."""
    options = [("grpc.use_local_subchannel_pool", 1)]
    with suppress(grpc.RpcError), grpc.insecure_channel(address, options) as channel:
        return create_admin_stub(channel).Status(admin_pb2.StatusRequest(), timeout=5).node_id
    return 0


@pytest.mark.skipif(not HAPROXY, reason="needs haproxy")
def test_the_backends_follow_the_leader_and_keep_serving_reads(cluster, tmp_path, wait_for):
    replica = add_member(cluster, learner=True)
    to_leader, to_replicas, nobody = (f"127.0.0.1:{port}" for port in free_ports(3))
    addresses = {f"node-{i + 1}": (cluster.address(i), cluster.metrics_address(i)) for i in range(3)}
    addresses["node-7"] = cluster.address(replica), cluster.metrics_address(replica)
    addresses["node-8"] = nobody, nobody

    def locate(match):
        address, metrics = addresses[match[1]]
        return f"{address} port {metrics.rpartition(':')[2]}"

    (text,) = read_blocks("operations/monitoring.md", "Health checks", "haproxy")
    text = re.sub(r"(node-\d):7441 port 9441", locate, text)
    text = text.replace("bind :7441", f"bind {to_leader}").replace("bind :7442", f"bind {to_replicas}")
    (tmp_path / "haproxy.cfg").write_text(text)

    def wait_for_backend(address, node_id):
        wait_for(lambda: {find_node(address) for _ in range(4)} == {node_id}, f"{address} to reach {node_id}")

    with subprocess.Popen([HAPROXY, "-db", "-n", "100", "-f", tmp_path / "haproxy.cfg"]) as haproxy:
        try:
            wait_for_backend(to_replicas, cluster.node_id(replica))
            for value in range(2):
                leader = cluster.leader(timeout=SECONDS)
                wait_for_backend(to_leader, cluster.node_id(leader))
                with closing(ZODB.DB(ClientStorage(to_leader))) as db, db.transaction() as connection:
                    connection.root.value = value
                    connection.transaction_manager.commit()
                    committed = db.lastTransaction()
                wait_for(lambda tid=committed: cluster.status(replica).last_tid == tid, "the replica")
                cluster.kill(leader)
            wait_for_backend(to_leader, 0)
            storage = ClientStorage(f"{to_leader},{to_replicas}", read_only=True, consistency="snapshot")
            with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
                assert connection.root.value == 1
        finally:
            haproxy.kill()
