"""The web console in a real browser, and `raftstorage top` in a terminal, while nodes fail.

The tests share one cluster, which has no majority at the end.
"""

from __future__ import annotations

import json
import os
import pty
import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from urllib.request import urlopen

import pytest
from raftstorage.client import open as open_database
from raftstorage.ops.local import LocalCluster
from raftstorage.proto import SOFTWARE_VERSION

from tests.support.browser import CHROMIUM, Browser
from tests.support.commands import run_command

SECONDS = 60.0
TITLE = "document.querySelector('h1').textContent"
#: JavaScript that returns the cell texts of a table's rows.
ROWS = "[...document.querySelectorAll('{} tbody tr')].map(row => [...row.cells].map(cell => cell.textContent))"


class Terminal:
    """A context manager that runs `raftstorage top` in a pseudo-terminal."""

    def __init__(self, addresses: str) -> None:
        self._ours, child_end = pty.openpty()
        self._seen = ""
        command = [sys.executable, "-m", "raftstorage.ops.cli", "top", "--cluster", addresses]
        environment = {**os.environ, "TERM": "xterm", "COLUMNS": "120", "LINES": "40"}
        self.process = subprocess.Popen(
            command, stdin=child_end, stdout=child_end, stderr=child_end, env=environment
        )
        os.close(child_end)

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._ours)

    def wait_for(self, pattern: str) -> None:
        """Wait until new output matches `pattern`. Raises OSError if the process has exited."""
        while (found := re.search(pattern, self._seen)) is None:
            self._seen += os.read(self._ours, 1 << 16).decode(errors="replace")
        self._seen = self._seen[found.end() :]

    def press(self, key: bytes) -> int:
        """Press a key that ends the process, and return its exit status."""
        os.write(self._ours, key)
        # Read until the process closes the terminal, because it blocks once its unread frames fill the buffer.
        with suppress(OSError):
            while os.read(self._ours, 1 << 16):
                pass
        return self.process.wait(SECONDS)


@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed: tests/run installs it")
def test_page_updates_automatically_when_nodes_fail(
    shared_cluster: LocalCluster, wait_for: Callable[..., Any]
) -> None:
    """On a busy machine, the leader may change at any time."""
    cluster = shared_cluster
    with Browser() as browser:

        def roles() -> dict[str, str]:
            return {cells[1]: cells[2] for cells in browser.run(ROWS.format("#nodes"))}

        def shows_the_leader() -> bool:
            title: str = browser.run(TITLE)
            return title.partition(": ")[2].startswith(f"node {cluster.leader(timeout=SECONDS) + 1} leads, term")

        browser.open(f"http://{cluster.metrics_address(0)}/")
        wait_for(lambda: sorted(roles().values()) == ["follower", "follower", "leader"], "three nodes", SECONDS)
        paths = "document.querySelectorAll('#chart path').length"
        assert wait_for(lambda: browser.run(paths), "the chart's first sample", SECONDS) == 2
        browser.set_viewport(360, 800)
        assert browser.run("document.documentElement.scrollWidth") == 360, (
            "the page is wider than a phone's screen"
        )
        for element in ("region", "region", "a"):
            browser.press("Tab", 9)
            assert browser.run("document.activeElement.role || document.activeElement.localName") == element
        assert browser.run("document.body.innerText").startswith("RaftStorage\n")
        assert [cells[-1] for cells in browser.run(ROWS.format("#nodes"))] == [SOFTWARE_VERSION] * 3
        ((name, _, size, *_),) = browser.run(ROWS.format("#databases"))
        assert name == "1 (default)" and size.endswith("B")
        assert (
            run_command("database", "create", "shop", "--cluster", cluster.addresses, timeout=60).returncode == 0
        )
        wait_for(
            lambda: [cells[0] for cells in browser.run(ROWS.format("#databases"))] == ["shop"],
            "the new database instead of the empty default one",
            SECONDS,
        )
        assert browser.run("document.documentElement.scrollWidth") == 360, (
            "the page is wider than a phone's screen"
        )
        long_error = {"jobs": [["backup", "failing", "never", "", "/folder" * 60]]}
        label = "getComputedStyle(document.querySelector('#jobs td:last-child'), '::before').width"
        assert float(browser.run(f"render({{...last, ...{json.dumps(long_error)}}}); {label}")[:-2]) > 40
        markup = "<img src=x onerror=alert(1)>"
        texts = {"title": markup, "findings": [{"text": markup, "advice": markup}]}
        tables = {"rows": [{"cells": [markup]}], "databases": [[markup]]}
        assert browser.run(f"render({{...last, ...{json.dumps(texts | tables)}}}); document.images.length") == 0
        assert browser.errors == []

        dead = cluster.leader(timeout=SECONDS)
        survivor = (dead + 1) % 3
        browser.open(f"http://{cluster.metrics_address(survivor)}/")
        wait_for(shows_the_leader, "the leader", SECONDS)
        cluster.kill(dead)
        wait_for(lambda: roles()[cluster.address(dead)] == "no answer", "the dead node", SECONDS)
        wait_for(shows_the_leader, "a new leader", SECONDS)

        def shows_all_events() -> bool:
            events = [cells[2] for cells in browser.run(ROWS.format("#events"))]
            return {browser.run(TITLE).partition(": ")[2], f"no connection to node {dead + 1}"} <= set(events)

        wait_for(shows_all_events, "the election and the lost connection", SECONDS)

        assert list(roles().values()).count("leader") == 1

        # The page's node is alive, but cannot know what the others do.
        cluster.kill(3 - dead - survivor)
        wait_for(
            lambda: browser.run(TITLE).startswith(f"unknown: node {survivor + 1} cannot reach"),
            "the headline",
            SECONDS,
        )

        other_tab = browser.call("Target.createTarget", url="about:blank")["targetId"]
        wait_for(lambda: browser.run("document.hidden"), "the tab to be hidden", SECONDS)
        cluster.kill(survivor)
        wait_for(
            lambda: browser.run("document.body.className") == "stale", "the page to be marked as stale", SECONDS
        )
        assert browser.run("document.title").startswith(f"unknown: node {survivor + 1} is not responding")
        browser.call("Target.closeTarget", targetId=other_tab)
        warning = browser.run("document.getElementById('stale').textContent")
        assert warning.startswith(f"Node {survivor + 1} is not responding. Showing its last state, from ")
        assert browser.run(TITLE) == f"unknown: node {survivor + 1} is not responding"
        axis = "drawChart({commits: Array(300).fill(1), events: []}); document.querySelector('#chart').textContent"
        assert re.findall(r"([\d.]+) min", browser.run(axis)) == ["5", "2.5"]
        browser.set_viewport(1000, 800)
        assert re.findall(r"([\d.]+) min", browser.run(axis)) == ["5", "4", "3", "2", "1"]
        gap = (
            "drawChart({commits: [1, 1, null, 1], events: []}); document.querySelector('.work').getAttribute('d')"
        )
        assert browser.run(gap).count("M") == 2
        cluster.start_all()
        wait_for(
            lambda: browser.run("document.body.className") == "",
            "the page to recover when the node restarts",
            SECONDS,
        )


@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed: tests/run installs it")
def test_a_frozen_follower_shows_no_burst_of_commits(
    shared_cluster: LocalCluster, wait_for: Callable[..., Any]
) -> None:
    cluster = shared_cluster
    leader = cluster.leader(timeout=SECONDS)
    follower = (leader + 1) % 3

    def count_samples() -> int:
        with urlopen(f"http://{cluster.metrics_address(leader)}/console.json") as response:
            return len(json.load(response)["commits"])

    def wait_for_samples(count: int) -> None:
        wanted = count_samples() + count
        wait_for(lambda: count_samples() >= wanted, "the samples", SECONDS)

    with Browser() as browser, open_database(cluster.addresses) as db:
        cluster.pause(follower)
        for _ in range(4):
            for number in range(5):
                with db.transaction() as connection:
                    connection.root["number"] = number
            wait_for_samples(1)
        cluster.resume(follower)
        wait_for_samples(2)
        browser.open(f"http://{cluster.metrics_address(follower)}/")
        commits = wait_for(lambda: browser.run("last?.commits"), "the chart", SECONDS)
    assert 0 < max(filter(None, commits)) < 15


def test_top_follows_a_failover(shared_cluster: LocalCluster, wait_for: Callable[..., Any]) -> None:
    cluster = shared_cluster
    with Terminal(cluster.addresses) as top:
        top.wait_for("node . leads, term")
        dead = cluster.leader(timeout=SECONDS)
        cluster.kill(dead)
        top.wait_for("no answer")
        top.wait_for(f"node [^{dead + 1}] leads, term")

        def prints_frame() -> bool:
            printed = run_command("top", "--cluster", cluster.addresses, timeout=SECONDS)
            return printed.returncode == 0 and "no answer" in printed.stdout

        wait_for(prints_frame, "one frame, with a leader and its majority", SECONDS)
        assert top.press(b"q") in (0, 1)
    cluster.kill(cluster.leader(timeout=SECONDS))
    with Terminal(cluster.addresses) as top:  # a new process, whose output has no earlier elections
        top.wait_for("no leader")
        assert top.press(b"q") == 1


def test_entries_that_a_restart_replays_are_not_counted_as_commits(start_cluster) -> None:
    cluster = start_cluster(nodes=1)
    with open_database(cluster.addresses) as db:
        for number in range(21):
            if number == 20:
                cluster.kill(0)
                cluster.start(0)
            with db.transaction() as connection:
                connection.root["number"] = number
    with urlopen(f"http://{cluster.metrics_address(0)}/metrics") as response:
        assert 'raftstorage_database_commits_total{database="1"} 1.0' in response.read().decode()
