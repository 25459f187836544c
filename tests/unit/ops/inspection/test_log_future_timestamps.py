"""After a leader's clock was briefly ahead, times cannot identify transactions until real time has caught up."""

from __future__ import annotations

import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock

import pytest
import transaction
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.ops.cli import app
from raftstorage.proto.tids import timestamp_tid
from typer.testing import CliRunner

pytestmark = pytest.mark.integration


def log(db_address: str, *arguments: str) -> tuple[int, list[str]]:
    done = CliRunner().invoke(app, ["log", "--cluster", db_address, *arguments])
    return done.exit_code, done.output.splitlines()


def test_an_ambiguous_time_gets_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise an operator who gives the output of `log --since` to `undo` would undo more than intended."""
    db_address, right = f"embedded:{tmp_path}/database", time.time
    with open_database(db_address) as db, db.transaction() as connection:
        connection.root["page"] = 1
    before = datetime.now(UTC) - timedelta(minutes=1)
    with closing(ClientStorage(db_address)) as storage:
        record, serial = storage.load(bytes(8))
        meta = transaction.Transaction()
        storage.tpc_begin(meta, timestamp_tid(right() + 7200))
        storage.store(bytes(8), serial, record, "", meta)
        storage.tpc_vote(meta)
        storage.tpc_finish(meta)
    later = mock.patch("time.time", lambda: right() + 600)
    meanwhile = datetime.now(UTC) + timedelta(seconds=300)
    with open_database(db_address) as db:
        with db.transaction() as connection:
            connection.root["page"] = 2
        latest = db.undo_log(0, 1)[0]
        with later, db.at(meanwhile):
            assert "a clock was wrong" in caplog.text
        for known in (latest.tid, datetime.now(UTC)):
            with db.at(known) as then:
                assert then.root["page"] == 2
    with later:
        for option in ("--since", "--until"):
            caplog.clear()
            assert log(db_address, option, meanwhile.isoformat())[0] == 0
            assert "a clock was wrong" in caplog.text
        assert log(db_address, "--since", latest.tid.hex())[1][0].startswith(latest.tid.hex())
        assert len(log(db_address, "--since", before.isoformat())[1]) == 4
