"""Takes the screenshot of the console: a cluster under load whose leader was killed and restarted.

    python -m tests.bench.console [--seconds 42] [--dark] [docs/figures/console.png]

Requires Debian's chromium. With the cluster's start, the default run nearly fills a chart of one minute.
"""

from __future__ import annotations

import contextlib
import time
from pathlib import Path
from typing import Annotated

import typer
from raftstorage.ops.drills.workload import PROGRESS_TIMEOUT_SECONDS, Readers, Writers, prepare_database
from raftstorage.ops.local import LocalCluster

from tests.bench.harness import run
from tests.support.browser import Browser

FIGURE = Path(__file__).parents[2] / "docs/figures/console.png"
WRITERS, READERS = 3, 2
#: The fraction of the run after which the leader is killed.
DEATH = 0.6
WIDTH = 1000
#: The picture ends this many pixels below the table of nodes.
MARGIN = 16


def main(file: Annotated[Path, typer.Argument()] = FIGURE, seconds: float = 42.0, dark: bool = False) -> None:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster())
        prepare_database(cluster.addresses, WRITERS, PROGRESS_TIMEOUT_SECONDS)
        browser = stack.enter_context(Browser())
        workloads = [
            stack.enter_context(kind(count, cluster.addresses, PROGRESS_TIMEOUT_SECONDS, cluster.directory))
            for kind, count in ((Writers, WRITERS), (Readers, READERS))
        ]
        for workload in workloads:
            workload.wait_ready()
        time.sleep(seconds * DEATH)
        dead = cluster.leader(timeout=PROGRESS_TIMEOUT_SECONDS)
        cluster.kill(dead)
        leader = cluster.leader(timeout=PROGRESS_TIMEOUT_SECONDS)
        cluster.start(dead)
        browser.set_viewport(WIDTH, 100, dark=dark)
        browser.open(f"http://{cluster.metrics_address(leader)}/")
        time.sleep(seconds * (1 - DEATH))
        bottom = browser.run("document.getElementById('nodes').getBoundingClientRect().bottom")
        browser.set_viewport(WIDTH, round(bottom) + MARGIN, dark=dark)
        browser.save_screenshot(file, whole_page=False)
        print(f"{file}: {file.stat().st_size:,} bytes")
        for workload in workloads:
            workload.stop()


if __name__ == "__main__":
    run(main)
