"""Tests of a drill's verdict, and of its terminal, JSON and HTML reports."""

from __future__ import annotations

import io
import json
import re
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from raftstorage.ops.commands.drill import drill_app
from raftstorage.ops.drills.checker import Ack, Read, analyse, measure_gaps
from raftstorage.ops.drills.html_report import render_report
from raftstorage.ops.drills.results import FaultRecord, Limits, Outcome, print_outcome
from raftstorage.ops.drills.scenarios import DRILLS, SITE_DRILLS
from rich.console import Console
from typer.testing import CliRunner

HOSTILE = "<script>alert('&')</script>"


def outcome(committed: dict[str, list[str]] | None = None, **changes: Any) -> Outcome:
    """Return a 10 s drill with a commit and a read every 0.1 s, and gaps in both after a fault at 4 s."""
    times = [n / 10 for n in range(100)]
    acks = tuple(Ack(0, f"uid{at}", "01", at - 0.02, at) for at in times if not 4.0 < at < 5.4)
    reads = tuple(Read(0, at - 0.01, at, {}) for at in times if not 4.0 < at < 4.45)
    found = {ack.uid: [ack.tid] for ack in acks} if committed is None else committed
    complete = Outcome(
        drill=DRILLS[0],
        commits=analyse(acks, [4.0], found, end=9.9, seconds=9.9, writers=1),
        faults=(FaultRecord(("node 1",), "killed", 4.0, 5.5, 7.0, "node 2"),),
        read_gaps=measure_gaps(reads, [4.0], 9.9),
        wrong_reads=(),
        limits=Limits(),
        acks=acks,
        reads=reads,
        begun=0.0,
    )
    return replace(complete, **changes)


def test_drill_within_its_limits_passes() -> None:
    good = outcome(limits=Limits(2.0, 1.0))
    assert good.ok
    assert good.write_gap == pytest.approx(1.4)
    assert good.read_gap == pytest.approx(0.5)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"limits": Limits(gap=1.0)}, "the write gap was 1.40 s, above the limit of 1 s"),
        ({"limits": Limits(read_gap=0.25)}, "the read gap was 0.50 s, above the limit of 0.25 s"),
        ({"wrong_reads": ("went back",)}, "stale or inconsistent reads: 1"),
        ({"committed": {}}, "commits lost: 87"),
    ],
)
def test_each_violation_fails_the_drill(changes: dict[str, Any], reason: str) -> None:
    bad = outcome(**changes)
    assert not bad.ok
    assert bad.failures == (reason,)
    assert reason in render_report(bad)
    out = io.StringIO()
    print_outcome(bad, Console(file=out, width=120))
    assert f"failed: {reason}" in out.getvalue()


def test_json_extends_the_commit_report() -> None:
    good = outcome(limits=Limits(2.0))
    as_json = json.loads(json.dumps(good.as_json(), allow_nan=False))
    assert as_json.items() >= good.commits.as_json().items()
    assert as_json["faults"] == [
        {"what": "node 1 killed", "begun": 4.0, "healed": 5.5, "whole": 7.0, "leader": "node 2"}
    ]
    assert (as_json["kills"], as_json["stale_reads"], as_json["read_gap_seconds"]["max"]) == (1, 0, 0.5)
    assert "kills" not in outcome(drill=DRILLS[1]).as_json()


def test_html_report_escapes_text() -> None:
    fault = FaultRecord((HOSTILE,), f'">{HOSTILE}', 4.0, 5.5, 7.0, HOSTILE)
    text = render_report(
        outcome(faults=(fault,), wrong_reads=(HOSTILE,), drill=replace(DRILLS[0], name=HOSTILE, summary=HOSTILE))
    )
    assert "<script" not in text
    assert text.count("&lt;script&gt;alert(&#39;&amp;&#39;)&lt;/script&gt;") >= 6


def test_html_report_is_self_contained_and_marks_the_fault() -> None:
    import matplotlib  # noqa: F401 - a quick run skips the test here

    text = render_report(outcome())
    # XML namespace names and references within the page load nothing.
    assert not re.search(r'https?:|src=|href=(?!"#)|url\((?!#)|@import', re.sub(r'xmlns(:\w+)?="[^"]+"', "", text))
    assert text.count('id="fault-') == text.count('id="recovery-') == 3
    assert len(re.findall(r'id="series-[^"]+">\s*<path d="M ', text)) == 6


def test_html_without_matplotlib_writes_a_report_without_plots(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    import matplotlib  # noqa: F401 - a quick run skips the test here

    hint = "drill extra"
    assert hint not in render_report(outcome())
    for name in ("matplotlib", "matplotlib.figure"):
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.delitem(sys.modules, "raftstorage.ops.drills.html_report")  # the import must work too
    monkeypatch.delattr("raftstorage.ops.drills.html_report")
    monkeypatch.setattr("raftstorage.ops.commands.drill.run_on_local_cluster", lambda *_: outcome())
    report = tmp_path / "report.html"
    result = CliRunner().invoke(drill_app, ["kill-leader", "--html", str(report)])
    assert result.exit_code == 0, result.output
    text = report.read_text()
    assert hint in text
    assert "node 1 killed" in text
    assert "<svg" not in text


def test_html_report_without_any_commits() -> None:
    nothing = analyse([], [4.0], {}, end=9.9, seconds=9.9, writers=1)
    assert "no commit was acknowledged" in render_report(outcome(commits=nothing, acks=(), reads=()))


def test_site_loss_excuses_only_unreplicated_commits_of_the_old_site() -> None:
    fault = FaultRecord(("site 1",), "killed", 4.0, 6.5, 7.0, "node 1 of site 2", last_surviving_tid=b"\2")
    named, lost, at_the_new_site = (
        Ack(0, tid, tid, at, at) for tid, at in (("02", 3.6), ("03", 3.7), ("04", 6.0))
    )
    acks = named, lost, at_the_new_site
    assert [fault.may_have_lost(each) for each in acks] == [False, True, False]
    commits = analyse(acks, [4.0], {"04": ["04"]}, end=9.9, seconds=9.9, writers=1, lost_with_site={lost})
    found = outcome(drill=SITE_DRILLS[0], commits=commits, faults=(fault,))
    assert found.failures == ("commits lost: 1",)
    as_json = found.as_json()
    assert (as_json["commits_lost_with_the_site"], as_json["seconds_lost_with_the_site"]) == (1, 0.3)
    assert "1, from its last 0.30 s" in render_report(found)
