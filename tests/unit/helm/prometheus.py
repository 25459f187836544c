"""Access to Prometheus' `promtool`."""

from __future__ import annotations

import subprocess

from tests.support.downloads import ROOT, download_tool

RULES = ROOT / "helm" / "raftstorage" / "files" / "alerts.yaml"


def promtool(*arguments: object) -> None:
    done = subprocess.run(
        [download_tool("prometheus.py") / "promtool", *map(str, arguments)], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
