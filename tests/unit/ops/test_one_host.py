"""Runs the command of the one-host stack as a local process. `tests.campaigns.swarm` runs the stack on Docker."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from tests.support.commands import ROOT, run_command, run_python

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
        assert done.returncode and "is empty" in done.stderr
