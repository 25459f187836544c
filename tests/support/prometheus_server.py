"""Runs a real Prometheus with the chart's alert rules."""

from __future__ import annotations

import json
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftstorage.ops.local import free_ports

from tests.support.downloads import ROOT, download_tool

FILES = ROOT / "helm" / "raftstorage" / "files"


class Prometheus:
    """A Prometheus server that scrapes the nodes and a client every second."""

    def __init__(self, directory: Path, nodes: list[str], client: str) -> None:
        jobs = {"objects": nodes, "shop": [client]}
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(FILES / "alerts.yaml")],
            "scrape_configs": [
                {"job_name": job, "static_configs": [{"targets": targets, "labels": {"namespace": "db"}}]}
                for job, targets in jobs.items()
            ],
        }
        (directory / "prometheus.yml").write_text(json.dumps(config))
        (port,) = free_ports(1)
        self._address = f"127.0.0.1:{port}"
        options = {
            "config.file": directory / "prometheus.yml",
            "storage.tsdb.path": directory / "tsdb",
            "web.listen-address": self._address,
        }
        self.log = directory / "prometheus.log"
        program = [
            "setpriv",
            "--pdeathsig",
            "KILL",
            download_tool("prometheus.py") / "prometheus",
        ]  # exits with this process
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [*program, *(f"--{name}={value}" for name, value in options.items())], stdout=log, stderr=log
            )

    def ask(self, path: str, **arguments: str) -> Any:
        """Call the Prometheus HTTP API. Return None while the server is starting."""
        assert self.process.poll() is None, self.log.read_text()
        target = f"{path}?{urllib.parse.urlencode(arguments)}"
        with (
            suppress(urllib.error.URLError),
            urllib.request.urlopen(f"http://{self._address}/api/v1/{target}", timeout=60) as reply,
        ):
            return json.loads(reply.read())["data"]
        return None
