"""Access to Prometheus' `promtool`."""

from __future__ import annotations

import os
import subprocess

from tests.support.downloads import ROOT, download_tool

RULES = ROOT / "helm" / "raftstorage" / "files" / "alerts.yaml"


def promtool(*arguments: object) -> None:
    command = [download_tool("prometheus.py") / "promtool", *map(str, arguments)]
    environment = os.environ | {"GOGC": "800"}  # fewer garbage collections save a fifth of the time
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
