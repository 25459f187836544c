"""The options that `raftstorage serve` lists, and the command line that it gives to the node."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from raftstorage.ops.cli import app
from raftstorage.proto.settings.node_flags import node_command
from typer.testing import CliRunner


def test_help_lists_every_node_option() -> None:
    words = CliRunner().invoke(app, ["serve", "--help"]).output.split()
    assert {each.opts[0] for each in node_command().params if not each.hidden} | {"--follow"} <= set(words)


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ("", "--listen 127.0.0.1:7441 --alone"),
        ("join = 'a:1'\nlisten = 'b:1'", "--join=a:1 --listen=b:1"),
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
    assert " ".join(executed[3:]) == f"--ready text {expected} --dir data"
