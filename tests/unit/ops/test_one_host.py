"""Runs the command of the one-host stack as a local process. `tests.campaigns.swarm` runs the stack on Docker."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import pytest
import yaml
from raftstorage.node.datadir.disk_space import DiskUsage

from tests.support.commands import ROOT, run_command, run_python
from tests.support.in_process import Nodes
from tests.support.manual import read_blocks

SERVICE = yaml.safe_load((ROOT / "docs/examples/one-host/node.yml").read_text())["services"]["raft"]


@pytest.mark.integration
def test_the_node_refuses_an_empty_volume_at_every_restart(tmp_path: Path) -> None:
    for command in ("certs init", "certs issue raft --role peer", "backup keygen certs/raft/backup.key"):
        run_command(*command.split(), cwd=tmp_path, timeout=60).check_returncode()
    local = {
        "/data/": "",
        "/run/secrets": "certs/raft",
        "${BACKUP:?}": f"{tmp_path}/backup",
        "=0.0.0.0": "=127.0.0.1",
    }
    arguments = SERVICE["command"]
    for old, new in local.items():
        arguments = [each.replace(old, new) for each in arguments]
    for _ in range(2):
        done = run_python("-m", "raftstorage.node", *arguments, cwd=tmp_path)
        assert done.returncode and "is empty" in done.stderr and "restore the backup" in done.stderr


@pytest.mark.integration
@pytest.mark.nodes(count=1, disk_reserve_bytes=10 << 30)
def test_the_monitor_reports_a_filling_disk_before_strict_does(nodes: Nodes, tmp_path: Path) -> None:
    (entry,) = read_blocks("operations/one-host.md", "Monitor the backup", "text")
    command = entry.split(maxsplit=5)[5].replace("/srv/raft", str(tmp_path))
    disk = nodes.nodes[1].disk
    for free_gib, passes_strict, sends_heartbeat in (20, True, True), (19, True, False), (9, False, False):
        disk._measure = lambda free=free_gib << 30: DiskUsage(free, 1 << 40)  # mocks the file system
        nodes.run(disk.poll())
        status = run_command("status", "--strict", "--cluster", nodes.addresses, timeout=60)
        assert (status.returncode == 0) == passes_strict
        (tmp_path / "settings.sh").write_text(  # mocks Docker and the monitor
            f"raftstorage() {{ echo {shlex.quote(status.stdout)}; return {status.returncode}; }}\n"
            "curl() { echo heartbeat; }\n"
        )
        done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False)
        assert (done.stdout, done.stderr) == ("heartbeat\n" * sends_heartbeat, "")


@pytest.mark.integration
def test_deploy_node_waits_for_commits_but_not_for_the_backup() -> None:
    """The mock node is unavailable for two polls, and then degraded, as it is during its first backup."""
    script = """
        . docs/examples/one-host/settings.sh
        waits=0
        docker() { :; }
        sleep() { waits=$((waits + 1)); [ $waits -lt 5 ] || exit 1; }
        raftstorage() { [ $waits -ge 2 ] && [ "$*" = status ]; }
        deploy_node && echo $waits
    """
    assert subprocess.check_output(["sh", "-c", script], cwd=ROOT, text=True) == "2\n"


@pytest.mark.integration
def test_the_restore_does_not_depend_on_the_network_of_a_failing_node() -> None:
    """The mock of Docker prints each container's network. The second container checks the new node's status."""
    (restore,) = read_blocks("operations/one-host.md", "Restore", "sh")
    mock = r"""docker() { echo "$*" | sed -n 's/^run .*--network \([^ ]*\).*/\1/p'; }"""
    script = f"{mock}\n{restore.replace('/srv/raft', 'docs/examples/one-host')}"
    assert subprocess.check_output(["bash", "-c", script], cwd=ROOT, text=True).split() == ["bridge", "nw-raft"]
