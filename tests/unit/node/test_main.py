"""Parsing of a node's command line."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftstorage.node.main import EXIT_OPTIONS, main
from raftstorage.proto.settings.node_settings import expand_units


def test_sizes_and_durations_may_have_units() -> None:
    argv = "--max-record-bytes 128M --max-blob-bytes=2GB --id 1 --log-keep-seconds 1d --join-seconds=5ms --ask"
    plain = "--max-record-bytes 134217728 --max-blob-bytes=2147483648 --id 1 --log-keep-seconds 86400"
    assert expand_units(argv.split()) == [*plain.split(), "--join-seconds=0.005", "--ask"]
    assert expand_units(["--max-blob-bytes"]) == ["--max-blob-bytes"]


def test_an_invalid_size_is_rejected_with_the_expected_format(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--dir", str(tmp_path / "node"), "--max-record-bytes", "10%"]) == EXIT_OPTIONS
    assert "--max-record-bytes: not a number of bytes: '10%'; write" in capsys.readouterr().err
    assert not (tmp_path / "node").exists()
