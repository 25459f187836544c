"""Runs the chart's unmodified pods in network namespaces through install, upgrade, volume loss and restart."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import network
from tests.support.helm.charts import ROOT, parse, template
from tests.support.helm.kubelet import Kubelet
from tests.support.helm.pods import NAME, REPLICA
from tests.support.membership import SECONDS, eventually
from tests.support.network import Namespaces

#: Maximum seconds without a commit. This is far more than an election takes, to allow for slow machines.
LONGEST_GAP = 30.0
ALL = (0, 1, 2, REPLICA)
CLIENT = ["env", f"--chdir={ROOT}", "python", "-m", "tests.e2e.helm.service_client"]


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Kubelet]:
    if reason := network.namespaces_skip_reason():
        pytest.skip(reason)
    with Namespaces(len(ALL) + 3) as namespaces:
        pods = Kubelet(tmp_path, namespaces)
        try:
            yield pods
        finally:
            pods.close()


def send_count(client: subprocess.Popen[str], pods: Kubelet, count: int) -> str:
    """Send a count to the client, and return its response. See `service_client.py`."""
    assert client.stdin
    assert client.stdout
    client.stdin.write(f"{count}\n")
    client.stdin.flush()
    response = client.stdout.readline()
    assert response, pods.client_errors()
    return response


def roles(pods: Kubelet) -> list[str]:
    """Return the sorted roles of all members."""
    list_command = [
        "raftstorage",
        "member",
        "list",
        "--json",
        f"--cluster={service('')}",
        f"--timeout={SECONDS}",
    ]
    listing = json.loads(pods.ask(list_command))
    return sorted(each["role"] for each in listing["members"])


def service(role: str) -> str:
    return f"{NAME}{role}.db.svc.cluster.local:7441"


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_a_release_from_its_installation_to_its_second_start(helm: str, pods: Kubelet) -> None:
    values = ["readReplicas.count=1", "tls.issuer.name=ours"]
    installed, upgraded = parse(template(helm, values)), parse(template(helm, [*values, "node.cacheMib=32"]))
    pods.certify(installed)
    pods.start_all(installed, ALL)
    with pods.client([*CLIENT, service("-write"), service("-read")]) as client:
        send_count(client, pods, 10)

        # Update like a StatefulSet: from the last pod to the first, waiting until each is ready.
        for ordinals in ((REPLICA, 2), (1,), (0,)):
            for ordinal in ordinals:
                pods.end(ordinal)
            pods.start_all(upgraded, ordinals)
        gap = float(send_count(client, pods, 10))
        print(f"helm upgrade: no commit for {gap:.2f} s at most")
        assert gap < LONGEST_GAP

        pods.kill(1)
        shutil.rmtree(pods.volume(1))
        pods.start_all(upgraded, [1])
        assert pods.serves(1) > len(ALL), "the pod must rejoin with a new node id"
        expected_roles = ["learner", "voter", "voter", "voter"]
        eventually(lambda: roles(pods) == expected_roles, "the new node to vote", 5 * SECONDS)
        send_count(client, pods, 10)

        send_count(client, pods, 0)
        for ordinal in ALL:
            pods.end(ordinal)
        pods.start_all(upgraded, ALL)
        client.communicate(timeout=5 * SECONDS)
        assert client.returncode == 0, pods.client_errors()
    assert "committed and read back" in pods.do(upgraded, "test")
