"""Parsing of a node's command line."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftstorage.node.main import EXIT_OPTIONS, main
from raftstorage.proto.settings.node_command import node_command


def test_sizes_and_durations_may_have_units() -> None:
    argv = "--max-record-bytes 128M --max-blob-bytes=2GB --cache-mib 8 --log-keep-seconds 1d --join-seconds=5ms"
    flags = node_command().main(["--dir=d", *argv.split()], standalone_mode=False)
    assert (flags.max_record_bytes, flags.max_blob_bytes, flags.cache_bytes) == (128 << 20, 2 << 30, 8 << 20)
    assert (flags.log_keep_seconds, flags.join_seconds) == (86_400, 0.005)


def test_an_invalid_size_is_rejected_with_the_expected_format(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--dir", str(tmp_path / "node"), "--max-record-bytes", "10%"]) == EXIT_OPTIONS
    assert "--max-record-bytes: not a number of bytes: '10%'; write" in capsys.readouterr().err
    assert not (tmp_path / "node").exists()
