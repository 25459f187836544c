"""The write skew example in docs/concepts/consistency.md behaves as the page says."""

from __future__ import annotations

import pytest

from tests.support.manual import read_blocks


def test_only_read_current_prevents_write_skew(capsys: pytest.CaptureFixture[str]) -> None:
    (example,) = read_blocks("concepts/consistency.md", language="python")
    exec(example, {})  # noqa: S102
    assert capsys.readouterr().out == "Ada stays on call\n"
    exec(example.replace("connection.readCurrent(other)", "pass"), {})  # noqa: S102
    assert capsys.readouterr().out == ""
