"""Tests of the output and exit status of `raftstorage top`."""

from __future__ import annotations

from collections.abc import Sequence
from io import StringIO
from typing import Any, cast

import pytest
from raftstorage.node.diagnostics.overview import build_overview
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.ops.admin.polling import ClusterPoller, StatusClient
from raftstorage.ops.cli import app
from raftstorage.ops.commands.top import _render_frame, top
from raftstorage.proto import admin_pb2 as pb
from rich.console import Console
from typer.testing import CliRunner

ADDRESSES = "10.0.0.1:7441,10.0.0.2:7441"


def frame(
    monkeypatch: pytest.MonkeyPatch, *arguments: str, leads: bool, charset: str = "utf-8"
) -> tuple[int, str]:
    """Run `top` on a two-node cluster in which only the first node responds. Returns the exit code and output."""

    def query_status(
        self: StatusClient, timeout: float, addresses: Sequence[str] | None = None, **how: Any
    ) -> Any:
        assert how == {"activity": True, "databases": True}
        reply = pb.StatusReply(node_id=1, role="leader" if leads else "follower", leader_id=int(leads), term=3)
        reply.peers.add(node_id=2, address="10.0.0.2:7441", connected=leads)
        reply.activity.now = 1_800_000_000
        reply.activity.commits[:] = [0, 5, 10]
        reply.activity.events.add(at=1_799_999_995, kind="leader", text="[red]node 1 leads[/]")
        first = NodeStatus("10.0.0.1:7441", reply)
        statuses = [first, NodeStatus("10.0.0.2:7441", None, "UNAVAILABLE: refused", node_id=2, has_exited=True)]
        return [each for each in statuses if addresses is None or each.address in addresses]

    monkeypatch.setattr(StatusClient, "query", query_status)
    result = CliRunner(charset=charset).invoke(app, ["top", "--cluster", ADDRESSES, *arguments])
    return result.exit_code, result.output


def test_without_a_terminal_it_prints_one_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    status, text = frame(monkeypatch, leads=True)
    assert status == 1, "one of two voters is not a majority"
    assert text.startswith("unavailable: node 1 leads, term 3")
    assert "[red]node 1 leads[/]" in text, "text from nodes must not be interpreted as markup"
    lines = [" ".join(line.split()) for line in text.splitlines()]
    assert any(line.startswith("1 10.0.0.1:7441 leader") for line in lines)
    assert any(line.startswith("2 10.0.0.2:7441 no answer") for line in lines)
    problem = lines.index("10.0.0.2:7441 does not respond (UNAVAILABLE: refused)")
    assert lines[problem + 1] == "-> start it, or check its log"
    assert "commits per second over the last 3 s, peak 10" in lines
    assert any(set(line) == {" ", "▄", "█"} for line in text.splitlines())


def test_the_dash_falls_back_to_ascii(monkeypatch: pytest.MonkeyPatch) -> None:
    text = " ".join(frame(monkeypatch, leads=True, charset="latin-1")[1].split())
    assert "commit, median - ms" in text
    assert "2 10.0.0.2:7441 no answer - - - -" in text


def test_a_narrow_terminal_drops_whole_columns() -> None:
    name = "objects-raftstorage-0.objects-raftstorage-peers.default.svc.cluster.local:7441"
    reply = pb.StatusReply(node_id=1, role="leader", leader_id=1, term=3, uptime_seconds=100)
    reply.activity.commits[:] = [0, 0]
    seen = build_overview([NodeStatus(name, reply)], 0.0)
    for width, last in ((160, "version"), (80, "up"), (50, "loads")):
        terminal = Console(file=StringIO(), width=width)
        terminal.print(_render_frame(seen, terminal, 9))
        text = cast("StringIO", terminal.file).getvalue()
        (headings,) = [line.split() for line in text.splitlines() if line.startswith("node address")]
        assert headings[-1] == last, width
        assert " leader " in text, width
    assert "peak 0" in text


def test_a_missing_leader_is_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    status, text = frame(monkeypatch, "--once", leads=False)
    assert status == 1
    assert text.startswith("unavailable: no leader")


def test_ctrl_c_returns_the_last_quorum_state(monkeypatch: pytest.MonkeyPatch) -> None:
    reply = pb.StatusReply(node_id=1, role="leader", leader_id=1, term=3)
    poll_results: list[Any] = [KeyboardInterrupt, [NodeStatus("a:1", reply)]]

    def poll(self: ClusterPoller, timeout: float, *, activity: bool) -> list[NodeStatus]:
        found = poll_results.pop()
        if found is KeyboardInterrupt:
            raise KeyboardInterrupt
        return cast("list[NodeStatus]", found)

    monkeypatch.setattr(ClusterPoller, "poll", poll)
    monkeypatch.setattr("raftstorage.ops.commands.top.REFRESH_SECONDS", 0.0)
    terminal = Console(file=StringIO(), force_terminal=True, width=100, height=30)
    assert top("a:1", 1.0, terminal, once=False)
    assert poll_results == []


def test_bad_addresses() -> None:
    result = CliRunner().invoke(app, ["top", "--cluster", "nonsense"])
    assert result.exit_code == 2
    assert "not an address of the form host:port: 'nonsense'" in result.output
