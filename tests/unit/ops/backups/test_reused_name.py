"""A name and a time select the database that had the name then, for restores and for readers of the backup."""

from datetime import UTC, datetime

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.manifest import NoSuchMoment

from tests.support.in_process import start_nodes
from tests.support.ledger import run, run_json
from tests.unit.node.databases import Hosting, write
from tests.unit.ops.backups.moving_site import MovingSite

pytestmark = pytest.mark.integration


def read_orders(location):
    with open_database(location) as db, db.connect() as connection:
        return connection.root["orders"]


def test_a_dropped_database_is_selected_by_its_name_and_time(tmp_path):
    backup = tmp_path / "backup"
    with start_nodes(tmp_path / "nodes", 1) as nodes, Hosting(nodes) as hosting:
        back_up = "backup", backup, "--cluster", nodes.addresses, "--all"
        old = hosting.catalog.create(["shop"]).databases[-1].id
        write(db := hosting.database("shop"), orders=1)
        before = db.lastTransaction().hex()
        write(db, orders=2)
        hosting.close()
        run(*back_up)
        hosting.catalog.drop("shop", force=True)
        between = datetime.now(UTC).isoformat()
        new = hosting.catalog.create(["shop"]).databases[-1].id
        run(*back_up)
        restore = "restore", backup, "--storage", "shop", "--dir", tmp_path / "restored"
        assert "--allow-empty" in run(*restore, status=2)
        write(hosting.database("shop"), orders=3)
        run(*back_up)

    refusal = run(*restore, "--at", between, status=2)
    assert old in refusal and new in refusal
    with pytest.raises(NoSuchMoment, match="several databases"):
        read_orders(f"backup:{backup}?storage=shop&at={between}")
    assert run_json(*restore, "--at", before)["id"] == old
    assert read_orders(f"embedded:{tmp_path / 'restored'}") == 1
    assert read_orders(f"backup:{backup}?storage=shop&at={before}") == 1
    assert read_orders(f"backup:{backup}?storage={old}") == 2
    assert read_orders(f"backup:{backup}?storage=shop") == 3


def test_a_swap_that_no_backup_run_saw_is_refused(tmp_path):
    with MovingSite(tmp_path) as site:

        def swap():
            for pair in ("a", "spare"), ("b", "a"), ("spare", "b"):
                site.catalog.rename(*pair)

        site.catalog.create(["a", "b"])
        site.write("a", orders=1)
        before = site.write("b", orders=2).hex()
        site.back_up()
        swap()
        swapped = site.write("a", orders=3).hex()
        swap()
        site.nodes.stop(1)  # the records must survive a restart
        site.nodes.start(1)
        after = site.write("a", orders=4).hex()
        site.back_up()
        ids = site.list_ids()

    restore = "restore", site.backup, "--at", swapped, "--dir", tmp_path / "restored"
    assert ids["a"] in run(*restore, "--storage", "a", status=2)
    assert "another database may have been named" in run(*restore, "--all", status=2)
    assert read_orders(f"backup:{site.backup}?storage={ids['b']}&at={swapped}") == 3
    assert read_orders(f"backup:{site.backup}?storage=a&at={before}") == 1
    assert read_orders(f"backup:{site.backup}?storage=a&at={after}") == 4
