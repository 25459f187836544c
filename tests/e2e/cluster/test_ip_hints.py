"""With `--advertise-ip`, nodes and clients reach a node whose name resolves to an outdated IP address."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import ZODB
from raftstorage.ops.admin.leader import call_leader
from raftstorage.ops.local import free_ports
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.transport import dialing

from tests.support.commands import ForkedProcess
from tests.support.membership import eventually


def test_commits_continue_when_only_nodes_with_outdated_names_remain(
    disk_directory: Path,
    open_storage: Callable[..., Any],
    wait_for: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """All nodes advertise `localhost`, which is correct only for node 2. The others listen on other addresses."""
    monkeypatch.setattr(dialing, "_ip_hints", {})
    ports = dict(enumerate(free_ports(3), 1))
    ips = {1: "127.0.0.2", 2: "127.0.0.1", 3: "127.0.0.3"}
    with ExitStack() as stack:

        def start(node: int) -> ForkedProcess:
            options = [f"--id={node}", f"--dir={disk_directory / str(node)}", f"--advertise-ip={ips[node]}"]
            options += [f"--listen={ips[node]}:{ports[node]}", "--no-rejoin"]
            options += [f"--member={each}=localhost:{port}" for each, port in ports.items()]
            process = ForkedProcess("raftstorage.node", options, disk_directory / f"{node}.log")
            stack.callback(process.communicate)
            stack.callback(process.kill)
            return process

        start(1)
        second = start(2)
        db = ZODB.DB(open_storage([f"localhost:{port}" for port in ports.values()]))
        start(3)
        wait_for(lambda: dialing.ip_hint(f"localhost:{ports[3]}"), "a hint for the node that started last")
        direct = [f"{ips[node]}:{ports[node]}" for node in ports]
        transfer = pb.TransferLeaderRequest(to_node=3)
        eventually(  # a transfer times out if the new node needs more than an election timeout to catch up
            lambda: call_leader(direct, 60, "TransferLeader", transfer).leader_id == 3, "node 3 to lead"
        )
        second.kill()
        with db.transaction() as connection:
            connection.root()["answer"] = 42
        with db.transaction() as connection:
            assert connection.root()["answer"] == 42
