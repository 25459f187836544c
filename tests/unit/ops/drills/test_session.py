"""A drill that has started writes its reports, whichever step fails. The database and the clients are mocks."""

from __future__ import annotations

import json
from unittest.mock import MagicMock

import pytest
from raftstorage.ops.commands.drill import drill_app
from raftstorage.ops.drills import session, soak_plot
from raftstorage.ops.drills.checker import Ack
from raftstorage.ops.drills.results import ClusterIdentity
from raftstorage.ops.output.errors import CommandError
from typer.testing import CliRunner

STEPS = "prepare_database Writers Readers wait_active inject wait_resumed stop read_marks clear_database"


@pytest.mark.parametrize(
    ("error", "code"),
    [(CommandError("no"), 1), (KeyError(), 1), (KeyboardInterrupt(), 130), (SystemExit(143), 143)],
)
@pytest.mark.parametrize("step", STEPS.split())
def test_a_failed_step_is_in_the_reports(monkeypatch, tmp_path, step, error, code):
    mock = MagicMock(acks=[Ack(0, "uid", "01", 1, 2)], retries=0, recorded_reads=[], wrong_reads=[])
    mock.Writers.return_value = mock.Readers.return_value = mock.__enter__.return_value = mock
    mock.read_marks.return_value = {"uid": ["01"]}
    getattr(mock, step).side_effect = error
    for name in ("prepare_database", "Writers", "Readers", "read_marks", "clear_database"):
        monkeypatch.setattr(session, name, getattr(mock, name))

    def run(drill, load, limits, log):
        running = session.DrillSession("", [ClusterIdentity("node-1:1", "c0ffee", ("1.2",))], load, log)
        running.run(mock.inject)
        return running.outcome(session.Period(drill), limits)

    monkeypatch.setattr("raftstorage.ops.commands.drill.run_on_local_cluster", run)
    monkeypatch.setattr(soak_plot, "is_available", lambda: False)
    (page := tmp_path / "page.html").write_text("passed last week")
    done = CliRunner().invoke(drill_app, ["kill-leader", "--json", "--html", str(page)])
    report, html = json.loads(done.stdout), page.read_text()
    has_passed, is_unchecked = step == "clear_database", step in ("prepare_database", "read_marks")
    assert done.exit_code == (0 if has_passed else code)
    assert report["ok"] == ("passed" in html) == bool(report["warnings"]) == has_passed
    assert (report["commits_lost"] is None) == ("not checked" in html) == is_unchecked
    assert "cluster c0ffee at node-1:1, version 1.2" in html
    assert mock.clear_database.called == (step != "prepare_database")
