"""A revert stays within its subtree: parents, shared objects, collections, containers and Zope."""

from __future__ import annotations

import json
from contextlib import closing, contextmanager, nullcontext
from datetime import UTC, datetime

import pytest
from BTrees.IOBTree import IOBTree
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob, ClientStorage, MemoryStorage, RevertRefused
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, each
from raftstorage.client.storage.read.prefetch import resolve_path
from raftstorage.ops.cli import app
from raftstorage.proto.tids import format_tid_time
from typer.testing import CliRunner

pytestmark = pytest.mark.integration


class Item(Persistent):
    def __init__(self, **attributes):
        self.__dict__.update(attributes)


@pytest.fixture
def db():
    with open_database(MemoryStorage()) as db:
        yield db


@pytest.fixture
def db_address(tmp_path):
    return f"embedded:{tmp_path}/data"


@contextmanager
def root_of(db_address):
    blobs = db_address.removeprefix("embedded:") + "-blobs"
    with open_database(db_address, blob_dir=blobs) as db, db.transaction() as connection:
        yield connection.root()


def last_tid(db_address):
    with open_database(db_address) as db:
        return db.storage.lastTransaction().hex()


def revert(db_address, path, at, *options):
    command = ["revert", path, "--at", at, "--cluster", db_address, *options]
    return CliRunner().invoke(app, command, catch_exceptions=False)


@pytest.mark.parametrize(("attribute", "has_shortcut"), [("__parent__", True), ("parent", True), ("up", False)])
def test_connection_revert_stops_at_parents_and_the_root(db, attribute, has_shortcut):
    with db.transaction() as connection:
        site = connection.root["site"] = Item(orders=PersistentList())
        site.reports = Item(text="good", top=connection.root(), **{attribute: site})
        if has_shortcut:
            connection.root["latest"] = site.reports
    tid = db.storage.lastTransaction()
    with db.transaction() as connection:
        site = connection.root["site"]
        site.reports.text, site.title, connection.root["new"] = "bad", "new", 1
        site.orders.append("paid")
    with db.at(tid) as past, db.transaction() as connection:
        connection.revert(past.root["site"].reports)
    with db.transaction() as connection:
        site = connection.root["site"]
        assert (site.reports.text, site.title, site.orders, connection.root["new"]) == ("good", "new", ["paid"], 1)


@pytest.mark.parametrize("shortcut", ["folder", "child"])
@pytest.mark.parametrize("shared", ["include", "refuse", "skip", "by id"])
def test_an_object_that_may_be_an_ancestor_is_not_guessed(db_address, shortcut, shared):
    with root_of(db_address) as root:
        site = root["site"] = Item(year=Item(), orders=PersistentList())
        reports = site.year.reports = Item(text="good", up=site)
        reports.child = Item(text="good", up=reports)
        root["latest"] = reports if shortcut == "folder" else reports.child
    tid = last_tid(db_address)
    with root_of(db_address) as root:
        reports = root["site"].year.reports
        reports.text = reports.child.text = "bad"
        root["site"].orders.extend(["paid"] * (shortcut == "folder"))
    if shared == "by id":
        done = revert(db_address, f"0x{reports._p_oid.hex()}", tid, "--shared", "include")
        assert (done.exit_code, "inside or outside" in done.stderr) == (1, True)
    else:
        with (
            open_database(db_address) as db,
            db.at(bytes.fromhex(tid)) as past,
            db.transaction() as connection,
            nullcontext() if shared == "skip" else pytest.raises(RevertRefused, match="inside or outside"),
        ):
            connection.revert(past.get(reports._p_oid), shared=shared)
    with root_of(db_address) as root:
        assert root["site"].year.reports.text == ("good" if shared == "skip" else "bad")
    assert revert(db_address, "site.year.reports", tid, "--shared", "include").exit_code == 0
    with root_of(db_address) as root:
        assert root["site"].year.reports.child.text == "good"
        assert root["site"].orders == ["paid"] * (shortcut == "folder")


@pytest.mark.parametrize("is_packed", [False, True])
def test_connection_revert_accepts_only_a_backup_of_its_own_database(db_address, tmp_path, is_packed):
    backup, other = f"{tmp_path}/backup", f"embedded:{tmp_path}/other"
    for location in (db_address, other):
        with root_of(location) as root:
            root["reports"] = Item(text="good")
    assert CliRunner().invoke(app, ["backup", backup, "--cluster", db_address]).exit_code == 0
    for location, expected in ((db_address, "good"), (other, "later")):
        with open_database(location) as db, open_database(f"backup:{backup}") as old, old.connect() as past:
            with db.transaction() as connection:
                connection.root["reports"].text = "later"
            if is_packed:
                db.pack()
            with db.transaction() as connection:
                with pytest.raises(RevertRefused, match="nothing proves") if location == other else nullcontext():
                    connection.revert(past.root["reports"])
                assert connection.root["reports"].text == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, ("good", "old")), ({"shared": "skip"}, ("good", "new")), ({"shared": "refuse"}, ("bad", "new"))],
)
def test_connection_revert_applies_the_policy_to_the_contents_of_shared_objects(db, options, expected):
    with db.transaction() as connection:
        user = connection.root["user"] = Item(login=Item(email="old"))
        connection.root["reports"] = Item(text="good", owner=user)
    tid = db.storage.lastTransaction()
    with db.transaction() as connection:
        connection.root["reports"].text, connection.root["user"].login.email = "bad", "new"
    with db.at(tid) as past, db.transaction() as connection:
        with pytest.raises(ValueError, match="invalid shared='all'"):
            connection.revert(past.root["reports"], shared="all")
        if options.get("shared") == "refuse":
            with pytest.raises(RevertRefused, match=r"Item 0x\w+, reachable from"):
                connection.revert(past.root["reports"], **options)
        else:
            connection.revert(past.root["reports"], **options)
    with db.transaction() as connection:
        assert (connection.root["reports"].text, connection.root["user"].login.email) == expected


def test_a_reverted_collection_indexes_skipped_objects_as_they_are_now(db):
    with db.transaction() as connection:
        items = connection.root["items"] = Collection(Item, key="name", indexes=["size", each("tags")])
        items.update(Item(name=name, size=1, tags=PersistentList(["old"])) for name in "abcd")
        connection.root["outside"] = [items["a"], items["b"], items["c"].tags]
    tid = db.storage.lastTransaction()
    with db.transaction() as connection:
        items = connection.root["items"]
        for item in list(items):
            item.size = 2
            item.tags.append("new")
        items.remove(items["b"])
    with db.at(tid) as past, db.transaction() as connection:
        connection.revert(past.root["items"], shared="skip")
    with db.transaction() as connection:
        items = connection.root["items"]
        assert items.check() == []
        assert sorted(item.name for item in items.find(size=2)) == ["a", "b"]
        assert sorted(item.name for item in items.find(size=1)) == ["c", "d"]
        assert sorted(item.name for item in items.find(tags="new")) == ["a", "b", "c"]


def test_members_of_a_shared_collection_are_shared(db):
    with db.transaction() as connection:
        users = connection.root["users"] = Collection(Item, key="name")
        users.add(Item(name="ada", email="old"))
        connection.root["reports"] = Item(readers=users)
    tid = db.storage.lastTransaction()
    with db.transaction() as connection:
        connection.root["users"]["ada"].email = "new"
    with db.at(tid) as past, db.transaction() as connection, pytest.raises(RevertRefused):
        connection.revert(past.root["reports"], shared="refuse")


@pytest.mark.parametrize(("shared", "photo"), [("skip", b"new"), ("include", b"old")])
def test_a_shared_blob_is_listed_when_reverting_from_a_backup(db_address, tmp_path, shared, photo):
    with root_of(db_address) as root:
        root["photo"] = Blob(b"old")
        root["reports"] = PersistentMapping(file=Blob(b"old"), photo=root["photo"])
    tid, backup = last_tid(db_address), f"{tmp_path}/backup"
    assert CliRunner().invoke(app, ["backup", backup, "--cluster", db_address]).exit_code == 0
    with root_of(db_address) as root:
        for blob in root["reports"].values():
            with blob.open("w") as file:
                file.write(b"new")
    before = last_tid(db_address)
    refused = revert(db_address, "reports", tid, "--backup", backup)
    assert (refused.exit_code, refused.stderr.count("Blob 0x"), last_tid(db_address)) == (1, 1, before)
    preview = revert(db_address, "reports", tid, "--backup", backup, "--shared", shared, "--dry-run")
    assert ("would change 2 objects\n" if shared == "include" else "would change 1 object\n") in preview.stdout
    assert last_tid(db_address) == before
    assert revert(db_address, "reports", tid, "--backup", backup, "--shared", shared).exit_code == 0
    with root_of(db_address) as root, root["reports"]["file"].open() as own, root["photo"].open() as other:
        assert (own.read(), other.read()) == (b"old", photo)


@pytest.mark.parametrize("is_packed", [False, True])
def test_a_backup_of_another_database_is_refused_but_a_predecessors_is_not(db_address, tmp_path, is_packed):
    with root_of(db_address) as root:
        root["reports"], root["unchanged"] = Item(text="good"), Item()
    tid, backup = last_tid(db_address), f"{tmp_path}/backup"
    restored, other = (f"embedded:{tmp_path}/{name}" for name in ("restored", "other"))
    for command in (
        ["backup", backup, "--cluster", db_address],
        ["import", f"backup:{backup}", "--cluster", restored],
    ):
        assert CliRunner().invoke(app, command).exit_code == 0
    for location in (restored, other):
        with root_of(location) as root:
            root["reports"] = Item(text="later")
        if is_packed:
            with open_database(location) as db:
                db.pack()
    before = last_tid(other)
    refused = revert(other, "0x0", tid, "--backup", backup)
    assert (refused.exit_code, "another database" in refused.stderr, last_tid(other)) == (1, True, before)
    assert revert(other, "0x0", tid, "--backup", backup, "--force", "--dry-run").exit_code == 0
    assert revert(restored, "0x0", tid, "--backup", backup).exit_code == 0
    with root_of(restored) as root:
        assert root["reports"].text == "good"


def test_a_backup_reports_the_time_reached_and_leaves_no_dangling_parent(db_address, tmp_path):
    with root_of(db_address) as root:
        root["reports"] = PersistentMapping(link=Item(__parent__=Item(name="packed away")))
    reached, backup = last_tid(db_address), f"{tmp_path}/backup"
    assert CliRunner().invoke(app, ["backup", backup, "--cluster", db_address]).exit_code == 0
    with root_of(db_address) as root:
        root["reports"].clear()
    with open_database(db_address) as db:
        db.pack()
    done = revert(db_address, "reports", datetime.now(UTC).isoformat(), "--backup", backup, "--json")
    assert json.loads(done.stdout)["at"] == format_tid_time(bytes.fromhex(reached))
    with root_of(db_address) as root:
        assert root["reports"]["link"].__parent__.name == "packed away"


@pytest.mark.parametrize(("container", "key"), [(IOBTree, 7), (PersistentMapping, "a.pdf"), (dict, "a")])
def test_a_deleted_item_is_inserted_under_its_original_key(db_address, container, key):
    with root_of(db_address) as root:
        root["site"] = Item(files=container({key: Item(text="good")}))
    tid = last_tid(db_address)
    with root_of(db_address) as root:
        root["site"].files.clear()
        root["site"]._p_changed = True
    assert "was inserted into its parent again" in revert(db_address, f"site.files.{key}", tid).stdout
    with root_of(db_address) as root:
        assert {name: item.text for name, item in root["site"].files.items()} == {key: "good"}


@pytest.mark.parametrize("case", ["by id", "moved", "parent replaced", "list", "private attribute"])
def test_an_object_that_cannot_be_put_back_consistently_is_refused(db_address, case):
    with root_of(db_address) as root:
        site = root["site"] = PersistentMapping(list=PersistentList([Item(), Item()]))
        site["a"], site._tree = Item(__parent__=site), PersistentMapping(b=Item())
    tid = last_tid(db_address)
    with root_of(db_address) as root:
        item = root["site"].pop("a")
        del root["site"]["list"][0], root["site"]._tree["b"]
        paths = {"by id": f"0x{item._p_oid.hex()}", "list": "site.list.0", "private attribute": "site._tree.b"}
        if case == "moved":
            item.__parent__ = root["archive"] = PersistentMapping(a=item)
        elif case == "parent replaced":
            root["site"] = PersistentMapping()
    before = last_tid(db_address)
    done = revert(db_address, paths.get(case, "site.a"), tid)
    assert (done.exit_code, "raftstorage undo" in done.stderr, last_tid(db_address)) == (1, True, before)


def test_part_of_a_zope_site_is_refused(db_address):
    from OFS.Application import Application
    from OFS.Folder import Folder
    from ZODB import DB

    with closing(DB(ClientStorage(db_address))) as zope:
        with zope.transaction() as connection:
            top = connection.root()["Application"] = Application()
            top._setObject("site", Folder("site"))
            top.site._setObject("reports", Folder("reports"))
        tid = zope.lastTransaction()
        with zope.transaction() as connection:
            assert resolve_path(connection.root(), "Application.site.reports")[1] == ""
            site = connection.root()["Application"].site
            oids = [site._p_oid, site.reports._p_oid]
            site._delObject("reports")
    before = last_tid(db_address)
    for path in ["Application.site.reports", "Application.site", "/site/reports", *(f"0x{o.hex()}" for o in oids)]:
        done = revert(db_address, path, tid.hex())
        assert (done.exit_code, "raftstorage undo" in done.stderr) == (1, True), path
        assert "docs/examples/undelete.py" in done.stderr or "it has been deleted" in done.stderr, path
    with (
        open_database(db_address) as db,
        db.at(tid) as past,
        db.transaction() as connection,
        pytest.raises(RevertRefused, match="Zope"),
    ):
        connection.revert(past.get(oids[1]))
    assert last_tid(db_address) == before


@pytest.mark.parametrize(("key", "is_zope"), [("Application", True), ("shop", False)])
def test_the_refusals_of_undo_name_the_plone_script_only_for_zope(db_address, key, is_zope):
    with open_database(db_address) as db:
        tids = []
        for value in range(2):
            with db.transaction() as connection:
                connection.root[key] = value
            tids.append(last_tid(db_address))
    for tid, refusal in ((tids[0], "a later transaction"), ("0" * 15 + "1", "there is no transaction")):
        done = CliRunner().invoke(app, ["undo", tid, "--cluster", db_address], catch_exceptions=False)
        assert (done.exit_code, refusal in done.stderr, "undelete.py" in done.stderr) == (1, True, is_zope)


def test_references_from_other_databases_cause_a_warning(db_address):
    with root_of(db_address) as root:
        root["reports"] = Item(text="good")
    tid = last_tid(db_address)
    with root_of(db_address) as root:
        root["reports"].text = "bad"
    assert "other databases" not in revert(db_address, "reports", tid, "--dry-run").stderr
    assert CliRunner().invoke(app, ["keep-garbage", db_address]).exit_code == 0
    assert "other databases may refer" in revert(db_address, "reports", tid, "--dry-run").stderr


@pytest.mark.parametrize("change", ["member", "contents"])
def test_an_owner_that_only_a_collection_holds_is_shared(db_address, change):
    with root_of(db_address) as root:
        users = root["users"] = Collection(Item, key="name")
        users.update(Item(name=f"user{number}") for number in range(300))  # more than one index node
        ada = users.add(Item(name="ada", email="old", profile=Item(email="old")))
        root["reports"] = PersistentMapping(may=Item(text="good", owner=ada))
    tid = last_tid(db_address)

    def changed(root):
        return root["users"]["ada"] if change == "member" else root["users"]["ada"].profile

    with root_of(db_address) as root:
        changed(root).email, root["reports"]["may"].text = "new", "bad"
    refused = revert(db_address, "reports", tid, "--json")
    (shared,) = json.loads(refused.stdout)["shared"]
    assert (refused.exit_code, shared["referrer"]["class"].rpartition(".")[2]) == (1, "Collection")
    assert revert(db_address, "reports", tid, "--shared", "skip").exit_code == 0
    with root_of(db_address) as root:
        assert (changed(root).email, root["reports"]["may"].text) == ("new", "good")


def test_members_that_the_folder_contains_are_not_shared(db):
    with db.transaction() as connection:
        catalog = connection.root["catalog"] = Collection(Item, indexes=["text"])
        folder = connection.root["folder"] = Item(items={"may": catalog.add(Item(text="good"))})
        folder.latest = folder.items["may"]
        folder.cover = catalog.add(Item(text="good", __parent__=folder))
    tid = db.storage.lastTransaction()
    with db.transaction() as connection:
        for member in connection.root["catalog"]:
            member.text = "bad"
    with db.at(tid) as past, db.transaction() as connection:
        connection.revert(past.root["folder"], shared="refuse")
        assert connection.root["catalog"].find(text="good").count() == 2


@pytest.mark.parametrize(("path", "status", "message"), [("", 2, "path is empty"), ("users.ada", 1, "object id")])
def test_an_unusable_path_is_refused(db_address, path, status, message):
    with root_of(db_address) as root:
        root["users"] = Collection(Item, key="name")
        root["users"].add(Item(name="ada"))
    tid = last_tid(db_address)
    with root_of(db_address) as root:
        root["order"] = "paid"
    before = last_tid(db_address)
    refused = revert(db_address, path, tid)
    assert (refused.exit_code, message in refused.stderr, last_tid(db_address)) == (status, True, before)
