"""What a switchover and a forced failover mean for the backup, its subscriptions and its restores."""

import pytest
from raftstorage.client import open as open_database

from tests.support.ledger import run
from tests.unit.ops.backups.moving_site import MovingSite

pytestmark = pytest.mark.integration


@pytest.fixture
def site(tmp_path):
    with MovingSite(tmp_path) as site:
        site.catalog.create(["shop"])
        site.write("1", state="default")
        site.write("shop", state="unpaid")
        site.back_up()
        site.replicate()
        yield site


def read_state(location):
    with open_database(location) as db, db.connect() as connection:
        return connection.root["state"]


def test_no_restore_returns_the_other_timeline_after_a_forced_failover(site, tmp_path):
    paid, old = site.write("shop", state="paid").hex(), site.list_ids()["shop"]
    site.back_up()
    site.promote(force=True)
    later = site.write("shop", state="cancelled").hex()
    site.back_up(status=1)
    (site.backup / "databases" / old).rename(tmp_path / "moved")
    site.back_up()

    for selection in (["--storage", "shop"], ["--storage", site.list_ids()["shop"]], ["--all"]):
        assert "moved away" in run(
            "restore", site.backup, *selection, "--at", paid, "--dir", tmp_path / "new", status=2
        )
    assert not (tmp_path / "new").exists()
    assert read_state(f"backup:{tmp_path / 'moved'}?at={paid}") == "paid"
    assert read_state(f"backup:{site.backup}?storage=shop&at={later}") == "cancelled"


def test_a_switchover_moves_the_subscriptions_of_the_backup(site):
    def list_backups(catalog):
        return [
            [copy.name for copy in each.subscribers if "backup" in copy.name.split(":")[0]]
            for each in catalog.list().databases
        ]

    old = site.catalog
    before = list_backups(old)
    assert all(before)
    site.promote()
    assert list_backups(site.catalog) == before
    assert list_backups(old) == [[], []]
