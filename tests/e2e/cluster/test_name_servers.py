"""A client resolves its nodes' names when name servers are slow or answer only some queries."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.cluster.name_servers import ASKED, KINDS

OWN_NETWORK = ["unshare", "--map-root-user", "--net", "--mount", "sh", "-c"]
SET_UP = "ip link set lo up && mount --bind $0 /etc/resolv.conf"


def test_nodes_are_reached_though_name_servers_fail(tmp_path: Path) -> None:
    servers = tmp_path / "resolv.conf"
    servers.touch()
    if subprocess.run([*OWN_NETWORK, SET_UP, servers], check=False, capture_output=True).returncode:
        pytest.skip("network namespaces are not available")
    program = [sys.executable, "-m", "tests.e2e.cluster.name_servers", servers]
    done = subprocess.run(
        [*OWN_NETWORK, f'{SET_UP} && exec "$@"', servers, *program],
        check=False, capture_output=True, text=True, timeout=120,
    )  # fmt: skip
    assert done.stdout.splitlines() == [*(f"{kind}: opened" for kind in KINDS), ASKED], done.stderr
