"""Runs the commands and the health check of compose.yaml as local processes, with loopback addresses."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml
from raftstorage.client import AccessDenied
from raftstorage.client import open as open_database
from raftstorage.ops.local import free_ports

from tests.support.commands import install_forking_command

SERVICES = yaml.safe_load((Path(__file__).parents[3] / "compose.yaml").read_text())["services"]
CERTS = SERVICES.pop("certs")


def test_each_node_has_its_own_volume_and_publishes_only_to_the_host() -> None:
    assert {name: service["volumes"] for name, service in SERVICES.items()} == {
        name: [f"{name}:/data", "backup:/backup", "node-tls:/tls:ro"] for name in ("node-1", "node-2", "node-3")
    }
    assert all(port.startswith("127.0.0.1:") for service in SERVICES.values() for port in service["ports"])


def issue_certificates(directory: Path) -> list[Path]:
    """Run the service `certs` twice, as two starts do, and return the nodes' and the application's volume."""
    *shell, script = CERTS["entrypoint"]
    volumes = [directory / name for name in ("node-tls", "app-tls")]
    for volume in volumes:
        volume.mkdir()
    variables = os.environ | {"PATH": install_forking_command(directory / "commands")}
    for _ in range(2):
        subprocess.run([*shell, script.replace(" /", f" {directory}/")], env=variables, check=True)
    return volumes


@pytest.mark.integration
def test_the_nodes_form_a_cluster_and_become_healthy(disk_directory: Path, wait_for: Callable[..., Any]) -> None:
    ports = iter(free_ports(3 * len(SERVICES)))
    addresses = {name: f"127.0.0.1:{next(ports)}" for name in SERVICES}
    probes = {name: f"127.0.0.1:{next(ports)}" for name in SERVICES}
    node_tls, app_tls = issue_certificates(disk_directory)

    def with_local_addresses(text: str) -> str:
        for name, address in addresses.items():
            text = text.replace(f"{name}:7441", address)
        return text

    def is_healthy(name: str) -> bool:
        _, _, *arguments, _ = SERVICES[name]["healthcheck"]["test"]
        return subprocess.run([sys.executable, *arguments, probes[name]], capture_output=True).returncode == 0

    backup = disk_directory / "backup"
    assert not is_healthy("node-1")
    with ExitStack() as stack:
        for name, service in SERVICES.items():
            command = (
                with_local_addresses(service["command"])
                .replace("0.0.0.0:7441", addresses[name])
                .replace("0.0.0.0:9441", f"127.0.0.1:{next(ports)}")
                .replace("127.0.0.1:8441", probes[name])
                .replace("=/tls", f"={node_tls}")
                .replace("/data/", shlex.quote(f"{disk_directory / name}-"))
            )
            environment = os.environ | service["environment"] | {"RAFTSTORAGE_NODE_BACKUP": str(backup)}
            environment["RAFTSTORAGE_TLS"] = str(node_tls)
            node = subprocess.Popen(
                [sys.executable, "-m", "raftstorage.node", *shlex.split(command)], env=environment
            )
            stack.enter_context(node)
            stack.callback(node.kill)
        uri = with_local_addresses(SERVICES["node-1"]["environment"]["RAFTSTORAGE_URI"])
        with open_database(uri, tls=app_tls, wait_timeout=120) as db, db.transaction() as connection:
            connection.root["greeting"] = "hello"
        with pytest.raises(AccessDenied):
            open_database(uri)
        for name in SERVICES:
            wait_for(lambda name=name: is_healthy(name), f"{name} to be healthy", interval=0.5)
        wait_for(backup.exists, "the backup to start")


def test_an_upgrade_of_the_file_removes_no_history() -> None:
    assert not any("RAFTSTORAGE_NODE_PACK_DAYS" in each["environment"] for each in SERVICES.values())
