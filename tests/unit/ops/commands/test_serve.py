"""The options that `raftstorage serve` lists, and the command line that it gives to the node."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest
from raftstorage.node.main import main
from raftstorage.ops.cli import app
from raftstorage.proto.settings.node_command import node_command
from typer.testing import CliRunner

TUNING = """--tick-ms --election-ticks --lease-ms --max-reservation-ms --log-keep-mib --log-keep-seconds
--snapshot-mib-per-second --join-seconds --upkeep-memory-bytes"""
FOR_PROGRAMS = "--ready --alone --ask --cluster-id --helm-release --restore-source --machine"


def listed_flags(text: str) -> set[str]:
    return set(re.findall(r"^  (--[a-z-]+)", text, re.MULTILINE))


def test_help_is_grouped_and_only_the_node_program_lists_every_option(capsys: pytest.CaptureFixture[str]) -> None:
    text = CliRunner().invoke(app, ["serve", "--help"]).output
    assert re.findall(r"^(\w+):$", text, re.MULTILINE) == [
        "General",
        "Cluster",
        "Network",
        "TLS",
        "Limits",
        "Upkeep",
    ]
    assert "[default: 4G]" in " ".join(text.split())
    assert main(["--help"]) == 0
    every_flag = {each.opts[0] for each in node_command().params} - {"--pretend-versions"}
    assert listed_flags(capsys.readouterr().out) == every_flag
    assert every_flag - listed_flags(text) == {*TUNING.split(), *FOR_PROGRAMS.split()}


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ("", "--listen 127.0.0.1:7441 --alone"),
        ("join = 'a:1'\nlisten = 'b:1'", "--join=a:1 --listen=b:1"),
        ("tick-ms = 20", "--listen 127.0.0.1:7441 --alone --tick-ms=20"),
        ("id = 1\nmember = ['1=a:1']", "--id=1 --member=1=a:1"),
    ],
)
def test_defaults_apply_only_to_options_that_the_file_leaves_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, config: str, expected: str
) -> None:
    executed: list[str] = []
    monkeypatch.setattr(os, "execve", lambda program, args, environ: executed.extend(args))
    (tmp_path / "node.toml").write_text(config)
    variables = {"RAFTSTORAGE_NODE_CONFIG": str(tmp_path / "node.toml")}
    assert CliRunner().invoke(app, ["serve", "--dir", "data"], env=variables).exit_code == 0
    assert " ".join(executed[4:]) == f"--ready text {expected} --dir data"
