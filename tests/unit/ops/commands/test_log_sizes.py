"""`raftstorage log --json --sizes`."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
from raftstorage.client import ClientStorage
from raftstorage.ops.cli import app
from raftstorage.ops.inspection import log
from typer.testing import CliRunner
from ZODB.utils import z64

from tests.support.commits import commit, commit_blob

pytestmark = pytest.mark.integration


def test_sizes_are_exact_and_are_read_only_on_request(nodes, tmp_path, monkeypatch):
    def run_log(*options):
        result = CliRunner().invoke(app, ["log", nodes.addresses, "--json", *options])
        assert result.exit_code == 0, result.output
        return [json.loads(line) for line in result.stdout.splitlines()]

    with closing(ClientStorage(nodes.addresses, blob_dir=str(tmp_path / "blobs"))) as storage:
        commit_blob(storage, tmp_path / "file", b"x" * 300)
        commit(storage, {storage.new_oid(): (z64, b"record") for _ in range(5)})
    monkeypatch.setattr(log, "MAX_MEASURED_RECORDS", 2)
    records, upload = run_log("--sizes")
    assert (records["objects"], records["size"], records["blob_size"], upload["blob_size"]) == (5, 30, 0, 300)
    monkeypatch.delattr(ClientStorage, "iterator")
    assert "size" not in run_log()[0]
