"""A machine whose clock is days ahead cannot pack early. The clocks of the command and the client are mocks."""

import time
from types import SimpleNamespace

import pytest
from raftstorage.client import open as open_database
from raftstorage.ops.cli import app
from typer.testing import CliRunner
from ZODB.POSException import StorageError

pytestmark = pytest.mark.integration

MODULES = "ops.commands.pack ops.admin.pack client.cluster.calls.admin client.storage.pack client.objects.database"
DAY = 86_400


@pytest.mark.parametrize("days", [7, 2])  # the cutoff is before the history, or after it
def test_a_pack_is_refused_if_the_clock_is_five_days_ahead(tmp_path, monkeypatch, days):
    address = f"embedded:{tmp_path}/data"
    with open_database(address) as db:
        for number in range(3):
            with db.transaction() as connection:
                connection.root.number = number
        clock = SimpleNamespace(**vars(time) | {"time": lambda: time.time() + 5 * DAY})
        for name in MODULES.split():
            monkeypatch.setattr(f"raftstorage.{name}.time", clock)
        done = CliRunner().invoke(app, ["pack", address, "--days", str(days)], catch_exceptions=False)
        assert (done.exit_code, "clock is ahead" in done.output) == (1, True)
        for pack in (db.pack, db.storage.pack):
            with pytest.raises(StorageError, match="clock is ahead"):
                pack(days=days)
        assert len(db.storage.history(bytes(8), 9)) == 4
