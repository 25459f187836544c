"""Tests of LocalCluster's process management, with a stub node that only implements Admin.Status.

Real nodes are tested in tests/e2e. These tests cover ports, restarts, failed starts, and that no process is
leaked.
"""

from __future__ import annotations

import json
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
from raftstorage.client import EmbeddedError
from raftstorage.client import open as open_database
from raftstorage.ops.local import ClusterError, LocalCluster, free_ports
from raftstorage.proto.transport.tls import TLS_VARIABLE

from tests.support.certificates import Authority
from tests.support.polling import wait_for

pytestmark = pytest.mark.integration

STAND_IN = """
import json, signal, sys
from concurrent.futures import ThreadPoolExecutor
import grpc
from raftstorage.ops.child import die_with_parent
from raftstorage.proto import admin_pb2 as pb, admin_pb2_grpc

die_with_parent()
words = sys.argv[1:]
def option(name):
    return words[words.index(name) + 1]
if "--fail-with" in words:
    print("first line\\nthe reason", file=sys.stderr)
    sys.exit(int(option("--fail-with")))
if "--never-ready" in words:
    signal.pause()
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
me = int(option("--id"))
members = dict(w.split("=") for i, w in enumerate(words) if words[i - 1] == "--member")

class Admin(admin_pb2_grpc.AdminServicer):
    def Identify(self, request, context):
        return pb.IdentifyReply(node_id=me, cluster_id=option("--cluster-id"))

    def Status(self, request, context):
        peers = [pb.PeerStatus(node_id=int(n), address=a) for n, a in members.items() if int(n) != me]
        return pb.StatusReply(node_id=me, role="leader" if me == 1 else "follower", term=1, leader_id=1,
                              cluster_id=option("--cluster-id"), peers=peers)

server = grpc.server(ThreadPoolExecutor(2))
admin_pb2_grpc.add_AdminServicer_to_server(Admin(), server)
assert server.add_insecure_port(option("--listen"))
server.start()
print("noise that is no JSON")
print(json.dumps({"event": "ready", "node_id": me}), flush=True)
signal.sigwait({signal.SIGTERM})
server.stop(0).wait()
"""


class Cluster(LocalCluster):
    """A LocalCluster that runs stub nodes."""

    script: Path

    def command(self, i: int) -> list[str]:
        return [str(self.script), *super().command(i)[3:]]


@pytest.fixture
def make(tmp_path: Path) -> Callable[..., Cluster]:
    Cluster.script = tmp_path / "stand_in.py"
    Cluster.script.write_text(STAND_IN)
    return Cluster


def test_a_cluster_starts_responds_and_stops(make: Callable[..., Cluster], tmp_path: Path) -> None:
    with make(3, tmp_path / "c", lease_ms=500) as cluster:
        assert cluster.leader(timeout=30) == 0
        assert cluster.addresses == ",".join(cluster.address(i) for i in range(3))
        assert [cluster.status(i).node_id for i in range(3)] == [1, 2, 3]
        assert psutil.Process(cluster.pid(1)).cmdline()[-2:] == ["--lease-ms", "500"]
        pids = [cluster.pid(i) for i in range(3)]
    assert not any(psutil.pid_exists(pid) for pid in pids)


def test_nodes_do_not_inherit_the_membership_of_a_real_node(
    make: Callable[..., Cluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("CONFIG", "REJOIN", "ASK", "LOG_LEVEL"):
        monkeypatch.setenv(f"RAFTSTORAGE_NODE_{name}", "1")
    with make(1, tmp_path / "c") as cluster:
        inherited = psutil.Process(cluster.pid(0)).environ()
    assert [name for name in inherited if name.startswith("RAFTSTORAGE_NODE_")] == ["RAFTSTORAGE_NODE_LOG_LEVEL"]


def test_a_killed_node_restarts_at_the_same_address(make: Callable[..., Cluster], tmp_path: Path) -> None:
    with make(3, tmp_path / "c") as cluster:
        address, pid = cluster.address(2), cluster.pid(2)
        cluster.kill(2)
        assert not cluster.is_running(2)
        assert not psutil.pid_exists(pid)
        with pytest.raises(ClusterError, match="not running"):
            cluster.kill(2)
        with pytest.raises(ClusterError, match="does not respond"):
            cluster.status(2)
        cluster.start(2)
        assert cluster.address(2) == address
        assert cluster.status(2).node_id == 3
        with pytest.raises(ClusterError, match="already running"):
            cluster.start(2)


def test_a_plaintext_cluster_ignores_the_tls_variable(
    make: Callable[..., Cluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(TLS_VARIABLE, str(Authority().issue(tmp_path / "other", "operator")))
    with make(1, tmp_path / "c") as cluster:
        assert cluster.status(0).node_id == 1


def test_leadership_needs_a_majority(make: Callable[..., Cluster], tmp_path: Path) -> None:
    with make(3, tmp_path / "c") as cluster:
        cluster.kill(1)
        assert cluster.leader(timeout=30) == 0
        cluster.kill(2)
        assert cluster.leader() is None
        with pytest.raises(ClusterError, match=r"no leader after 0\.2 s"):
            cluster.leader(timeout=0.2)


def test_a_paused_node_does_not_respond_and_can_be_stopped(make: Callable[..., Cluster], tmp_path: Path) -> None:
    with make(3, tmp_path / "c") as cluster:
        cluster.pause(0)
        process = psutil.Process(cluster.pid(0))
        wait_for(lambda: process.status() == psutil.STATUS_STOPPED, "the signal to take effect")
        with pytest.raises(ClusterError, match="does not respond"):
            cluster.status(0, timeout=0.3)
        assert cluster.leader() is None
        cluster.resume(0)
        assert cluster.status(0, timeout=30).node_id == 1
        cluster.pause(0)
        assert cluster.stop(0) == 0


def test_a_directory_keeps_its_cluster(make: Callable[..., Cluster], tmp_path: Path) -> None:
    with make(3, tmp_path / "c") as cluster:
        addresses, cluster_id = cluster.addresses, cluster.cluster_id
    with make(3, tmp_path / "c") as cluster:
        assert (cluster.addresses, cluster.cluster_id) == (addresses, cluster_id)
    with pytest.raises(ClusterError, match="3 nodes, not 5"):
        make(5, tmp_path / "c")
    (tmp_path / "c" / "cluster.json").write_text("{")
    with pytest.raises(ClusterError, match="not a valid local cluster file"):
        make(3, tmp_path / "c")


def test_a_cluster_and_an_embedded_database_cannot_share_a_directory(tmp_path: Path) -> None:
    database, cluster = tmp_path / "database", tmp_path / "cluster"
    open_database(f"embedded:{database}").close()
    with pytest.raises(ClusterError, match=f"serve --dir {database}"):
        LocalCluster(1, database)
    LocalCluster(1, cluster).close()
    with pytest.raises(EmbeddedError, match="raftstorage up"):
        open_database(f"embedded:{cluster}")
    assert [each.name for each in cluster.iterdir()] == ["cluster.json"]


def test_a_temporary_cluster_is_removed(make: Callable[..., Cluster]) -> None:
    with make(1) as cluster:
        directory = cluster.directory
        assert directory.is_dir()
    assert not directory.exists()


def test_a_failed_start_reports_the_reason_and_stops_all_nodes(
    make: Callable[..., Cluster], tmp_path: Path
) -> None:
    with pytest.raises(ClusterError, match=r"failed with exit code 3:\nfirst line\nthe reason"):
        make(3, tmp_path / "c", fail_with=3).__enter__()
    begun = time.monotonic()
    with pytest.raises(ClusterError, match="did not start in time"):
        make(3, tmp_path / "d", never_ready=1, start_timeout=0.5).__enter__()
    assert time.monotonic() - begun < 20
    directories = {str(tmp_path / "c"), str(tmp_path / "d")}
    for process in psutil.process_iter():
        try:
            line = " ".join(process.cmdline())
        except psutil.Error:
            continue
        assert not any(directory in line for directory in directories), line


def test_the_nodes_die_with_their_parent_process(make: Callable[..., Cluster], tmp_path: Path) -> None:
    starter = tmp_path / "starter.py"
    starter.write_text(
        textwrap.dedent(f"""
        import json, signal, threading
        from pathlib import Path
        from raftstorage.ops.local import LocalCluster
        class Cluster(LocalCluster):
            def command(self, i):
                return [{str(make.script)!r}, *super().command(i)[3:]]
        cluster = Cluster(3, {str(tmp_path / "c")!r})
        # Started in a thread that exits immediately: the nodes must outlive it, but not the process.
        thread = threading.Thread(target=cluster.__enter__)
        thread.start()
        thread.join()
        print(json.dumps([cluster.pid(i) for i in range(3)]), flush=True)
        signal.pause()
        """)
    )
    process = subprocess.Popen([sys.executable, str(starter)], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    try:
        nodes = [psutil.Process(pid) for pid in json.loads(process.stdout.readline())]
        assert all(node.is_running() for node in nodes)
    finally:
        process.kill()
        process.wait()
        process.stdout.close()
    _, alive = psutil.wait_procs(nodes, timeout=10)
    assert not [p for p in alive if p.status() != psutil.STATUS_ZOMBIE]


def test_free_ports_are_distinct_and_below_the_ephemeral_range() -> None:
    ports = free_ports(50)
    assert len(set(ports)) == 50
    assert all(1024 < port < 32768 for port in ports)


def test_no_port_is_returned_twice_before_its_node_can_bind_it() -> None:
    ports = free_ports(300) + free_ports(300) + free_ports(300)
    assert len(set(ports)) == 900


def test_commands_do_not_import_what_they_do_not_need() -> None:
    code = (
        "import sys, typer, raftstorage.ops.local; from raftstorage.ops.cli import app;"
        "commands = typer.main.get_command(app).commands; [commands[name] for name in commands];"
        "print(json.dumps(sorted(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", "import json;" + code],
        capture_output=True,
        text=True,
        check=True,
    )
    modules: list[Any] = json.loads(done.stdout)
    # The diagnostics package is the one part of the node that commands use. It imports only `proto`.
    modules = [m for m in modules if m != "raftstorage.node" and not m.startswith("raftstorage.node.diagnostics")]
    assert not [m for m in modules if m.startswith(("raftstorage.node", "rocksdict", "ZODB"))]
