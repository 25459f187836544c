"""A requested point in time is restored if the backup covers it, and rejected otherwise."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup import manifest as module
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.node.service.writes.subscriptions import SubscriptionHandlers
from raftstorage.ops.backups.writer import back_up
from raftstorage.ops.cli import app
from typer.testing import CliRunner

pytestmark = pytest.mark.integration


def test_point_in_time_after_the_end_of_the_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    location, source = f"{tmp_path}/backup", f"embedded:{tmp_path}/data"
    with open_database(source) as db:
        db.run(lambda connection: connection.root().update(n={}))
        back_up(Archive(open_store(location)), db.storage.cluster)
        last = db.storage.lastTransaction()
        hours = timedelta(hours=1)
        now = datetime.now(UTC)

        def shown(at: datetime | str | bytes) -> Any:
            text = at.hex() if isinstance(at, bytes) else at if isinstance(at, str) else at.isoformat()
            with open_database(f"backup:{location}?at={text}") as old, old.connect() as connection:
                return connection.root()["n"]

        def refused(*args: str) -> str:
            done = CliRunner().invoke(app, [*args])
            assert done.exit_code == 2, done.output
            return done.output

        assert shown(now + timedelta(seconds=20)) == {}, (
            "a time slightly in the future must be accepted as clock skew"
        )
        with pytest.raises(module.NoSuchMoment, match="is complete only up to"):
            shown(now + hours)
        assert "Times are in UTC" in refused(
            "restore", location, "--dir", f"{tmp_path}/new", "--at", (now + hours).isoformat()
        )
        for more in ([f"--backup={location}"], []):
            assert "Times are in UTC" in refused(
                "revert", "n", "--at", (now + hours).isoformat(), f"--cluster={source}", *more
            )
        db.run(lambda connection: connection.root().update(n=1))
        with pytest.raises(module.NoSuchMoment, match=db.storage.lastTransaction().hex()):
            shown(db.storage.lastTransaction())
        # Nothing was committed for two hours, and the backup has seen that.
        monkeypatch.setattr(
            SubscriptionHandlers, "_stamp", lambda _: int((time.time() + 7200) * 1000)
        )  # the leader's clock
        back_up(Archive(open_store(location)), db.storage.cluster)
        assert shown(now + hours) == 1
        assert shown(last) == {}
