"""`restore --in-place`, and the other commands that reverse changes in databases that belong together."""

from __future__ import annotations

from contextlib import closing

import pytest
import ZODB
from BTrees.Length import Length
from persistent import Persistent
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob, ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.collections import Collection
from raftstorage.ops.backups import in_place
from raftstorage.ops.cli import app
from transaction import TransactionManager
from typer.testing import CliRunner
from ZODB.POSException import ConflictError

from tests.support.ledger import open_ledgers, read_entries, run, run_json
from tests.support.worker import Worker


class Book(Persistent):
    def __init__(self, isbn):
        self.isbn = isbn


@pytest.fixture
def backup(tmp_path):
    return tmp_path / "backup"


@pytest.fixture
def addresses(start_cluster):
    nodes = start_cluster(1, max_transaction_bytes=1 << 20, max_record_bytes=1 << 20).addresses
    Catalog(nodes).create(["site", "catalog"])
    return nodes


def update(db, **values):
    db.run(lambda connection: connection.root().update(values))
    return db.storage.lastTransaction().hex()


def test_databases_that_belong_together_are_restored_and_undone_together(addresses, backup):
    site, catalog = f"{addresses}/site", f"{addresses}/catalog"
    with open_ledgers(addresses, "site", "catalog") as ledgers:
        good, bad = (ledgers.transfer(entry, "site", "catalog").hex() for entry in ("good", "bad"))
    run("backup", backup, "--cluster", addresses, "--all")
    restore = "restore", backup, "--at", good, "--cluster", site, "--in-place"
    revert = "revert", "0x0", "--at", good, "--cluster", site
    for command in (restore, revert, ("undo", bad, "--cluster", site)):
        assert "--with catalog" in run(*command, "--dry-run")
    assert "--without catalog" in run(*restore, status=1)
    declined = CliRunner().invoke(app, [*map(str, restore), "--with", "catalog"], input="no\n")
    assert (declined.exit_code, "1  persistent.mapping.PersistentMapping" in declined.stdout) == (1, True)
    assert "use --yes" in run(*restore, "--with", "catalog", status=2)
    assert read_entries(site) == ("good", "bad")

    done = run_json(*restore, "--with", "catalog", "--yes")
    assert (read_entries(site), read_entries(catalog), done["warnings"]) == (("good",), ("good",), [])
    assert "nothing differs" in run(*restore)
    assert run_json("backup", backup, "--cluster", addresses, "--all")["databases"]["site"]["transactions"] == 1
    undone = run_json("undo", done["tid"], "--cluster", site, "--with", "catalog")
    assert read_entries(site) == read_entries(catalog) == ("good", "bad")
    assert undone["tid"] in run("log", site) and undone["tid"] in run("log", catalog)

    with open_ledgers(addresses, "site") as ledgers:
        ledgers.transfer("later", "site")
    assert "nothing was undone" in run("undo", undone["tid"], "--cluster", site, "--with", "catalog", status=1)
    assert read_entries(catalog) == ("good", "bad")
    assert "also in the database site" in run("undo", undone["tid"], "--cluster", catalog, status=1)


def test_equal_parts_of_a_joint_commit_do_not_make_a_foreign_backup_fit(addresses, backup):
    with open_ledgers(addresses, "site", "catalog") as ledgers:
        joint = ledgers.transfer("equal", "site", "catalog").hex()
        ledgers.transfer("later", "site")
    run("backup", backup, "--cluster", f"{addresses}/catalog")
    for command in (
        ("restore", backup, "--in-place", "--yes", "--cluster"),
        ("revert", "0x0", "--backup", backup, "--cluster"),
    ):
        assert "of another database" in run(*command, f"{addresses}/site", "--at", joint, status=1)


def test_an_export_to_another_database_records_its_gap(addresses):
    with open_database(f"{addresses}/site") as db:
        last = update(db, visits=1)
    run("export", f"raftstorage://{addresses}/catalog", "--cluster", f"{addresses}/site", "--current")
    with closing(ClientStorage(f"{addresses}/catalog")) as copy:
        assert copy.lastPack().hex() == last


def test_a_foreign_backup_and_an_oversized_restore_are_refused(addresses, backup):
    with open_database(f"{addresses}/catalog"), open_database(f"{addresses}/site") as db:
        for name in "ab":
            update(db, **{name: PersistentMapping(text="x" * 600_000)})
        run("backup", backup, "--cluster", addresses, "--all")
        db.run(lambda connection: [each.clear() for each in connection.root().values()])
    history = run("log", f"{addresses}/site")
    restore = "restore", backup, "--cluster", f"{addresses}/site", "--in-place", "--yes"
    assert "--max-transaction-bytes" in run(*restore, status=1)
    assert "of another database" in run(*restore, "--storage", "catalog", status=1)
    assert run("log", f"{addresses}/site") == history


@pytest.mark.parametrize("is_embedded", [False, True])
@pytest.mark.parametrize("opener", [open_database, lambda location: ZODB.DB(ClientStorage(location))])
def test_a_transaction_that_began_before_the_restore_conflicts(opener, is_embedded, request, backup, tmp_path):
    location = f"embedded:{tmp_path}/data" if is_embedded else request.getfixturevalue("addresses")
    with closing(opener(location)) as db:
        manager = TransactionManager()
        root = (db.open if isinstance(db, ZODB.DB) else db.connect)(manager).root()
        with manager:
            root.update(price=1, invoice=PersistentMapping())
        run("backup", backup, "--cluster", location)
        with manager:
            root["price"] = 1000
        root["invoice"]["total"] = root["price"]
        run("restore", backup, "--cluster", location, "--in-place", "--yes")
        db.storage.catch_up()
        with pytest.raises(ConflictError, match="restored to an earlier state"):
            manager.commit()
        manager.abort()
        with manager:
            root["invoice"]["total"] = root["price"]
        assert root["invoice"]["total"] == 1


def test_the_result_is_exact_while_an_application_writes_and_the_leader_dies(cluster, backup, monkeypatch):
    commit, victims = in_place._commit, [cluster.leader(60)]

    def commit_after_failover(participants):
        if victims:
            cluster.kill(victims.pop())
        return commit(participants)

    monkeypatch.setattr(in_place, "_commit", commit_after_failover)
    with open_database(cluster.addresses) as db:
        update(db, counters=[Length() for _ in range(500)])
        run("backup", backup, "--cluster", cluster.addresses)

        def increment(number):
            db.run(lambda connection: connection.root["counters"][number % 500].change(1))

        increment(0)
        with Worker(increment):
            tid = run_json("restore", backup, "--cluster", cluster.addresses, "--in-place", "--yes")["tid"]
        db.storage.catch_up()
        with db.at(bytes.fromhex(tid)) as restored:
            assert not any(each() for each in restored.root["counters"])


def test_the_undo_of_a_restore_returns_newer_members_to_their_collection(addresses, backup):
    with open_database(addresses, consistency="linearizable") as db:

        def isbns():
            return db.run(lambda connection: sorted(each.isbn for each in connection.root["books"].find()))

        update(db, books=Collection(Book, key="isbn"))
        db.run(lambda connection: connection.root["books"].add(Book(1)))
        run("backup", backup, "--cluster", addresses)
        db.run(lambda connection: connection.root["books"].add(Book(2)))
        tid = run_json("restore", backup, "--cluster", addresses, "--in-place", "--yes")["tid"]
        assert isbns() == [1]
        for expected in ([1, 2], [1]):
            tid = run_json("undo", tid, "--cluster", addresses)["tid"]
            assert isbns() == expected


def test_a_referenced_database_keeps_its_mark_and_is_not_dropped_silently(addresses, backup):
    site = f"{addresses}/site"
    with open_database(site) as db:
        run("backup", backup, "--cluster", site)
        run("keep-garbage", site)
        update(db, later=1)
        assert "may refer to" in run("restore", backup, "--cluster", site, "--in-place", "--yes")
        assert gc_marker.is_marked(db.storage.cluster)
    run("backup", backup, "--cluster", site)
    assert "may refer to" in run("restore", backup, "--cluster", f"{addresses}/catalog")
    for option in ("--dry-run", "--yes"):
        assert "may refer to" in run("database", "drop", "catalog", "--cluster", addresses, option)


def test_offloaded_blobs_are_restored_and_count_in_the_preview_of_a_drop(start_cluster, backup, tmp_path):
    (store := tmp_path / "store").mkdir()
    nodes, content = start_cluster(1, blob_store=str(store)).addresses, b"x" * (2 << 20)
    Catalog(nodes).create(["site"])
    with open_database(f"{nodes}/site", blob_dir=str(tmp_path / "blobs"), consistency="linearizable") as db:
        update(db, file=Blob(content))
        run("backup", backup, "--cluster", f"{nodes}/site")
        run("blobs", "offload", store, "--cluster", nodes, "--after", "0s")
        assert "2.0 MiB" in run("database", "drop", "site", "--cluster", nodes, "--dry-run", "--force")
        assert "2.0 MiB" in run("database", "list", nodes)
        with db.transaction() as connection, connection.root["file"].open("w") as file:
            file.write(b"damaged")
        run("restore", backup, "--cluster", f"{nodes}/site", "--in-place", "--yes")
        with db.transaction() as connection, connection.root["file"].open() as file:
            assert file.read() == content


def test_revert_reads_its_own_database_from_a_backup_set(addresses, backup):
    with (
        open_database(addresses) as default,
        open_database(f"{addresses}/site", consistency="linearizable") as site,
    ):
        update(default, settings=PersistentMapping(owner="default"))
        at = update(site, settings=PersistentMapping(owner="site"))
        update(default, visits=1)
        run("backup", backup, "--cluster", addresses, "--all")
        update(site, settings=None)
        revert = "revert", "settings", "--at", at, "--backup", backup, "--force", "--cluster"
        run(*revert, f"{addresses}/site")
        assert site.run(lambda connection: connection.root["settings"]["owner"]) == "site"
    Catalog(addresses).create(["copy"])
    run("restore", backup, "--storage", "site", "--cluster", f"{addresses}/copy")
    assert "cannot choose the backup" in run(*revert, f"{addresses}/copy", status=1)


@pytest.mark.parametrize("reuses_oids", [False, True])
def test_revert_recovers_later_work_unless_its_oids_were_reused(reuses_oids, backup, tmp_path, monkeypatch):
    def fill(location, folder):
        with open_database(location) as db:
            with db.transaction() as connection:
                connection.root[folder].update({number: PersistentMapping(kind=folder) for number in range(9)})
            return db.storage.lastTransaction().hex()

    original, restored = f"embedded:{tmp_path}/original", f"embedded:{tmp_path}/restored"
    with open_database(original) as db:
        before = update(db, reports=PersistentMapping(), orders=PersistentMapping())
        db.run(lambda connection: connection.root["reports"].update(first=PersistentMapping(kind="reports")))
    later = fill(original, "reports")
    run("backup", backup, "--cluster", original)
    if reuses_oids:  # as older releases did
        monkeypatch.setattr("raftstorage.ops.backups.restore.skip_issued_oids", lambda archive, target: None)
    run("restore", backup, "--at", before, "--dir", tmp_path / "restored")
    fill(restored, "orders")
    options = ["--force", "--shared", "include"] if reuses_oids else []
    run(
        "revert",
        "reports",
        "--at",
        later,
        "--backup",
        backup,
        "--cluster",
        restored,
        *options,
        status=reuses_oids,
    )
    with open_database(restored) as db, db.transaction() as connection:
        kinds = {name: [each["kind"] for each in folder.values()] for name, folder in connection.root().items()}
    assert kinds == {"reports": [] if reuses_oids else ["reports"] * 10, "orders": ["orders"] * 9}
