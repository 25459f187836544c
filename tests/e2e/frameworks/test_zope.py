"""A real Zope, configured as in the manual, serves pages while the cluster's leaders are killed."""

from __future__ import annotations

import email.utils
import random
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.error import HTTPError

import pytest
import ZODB
from raftstorage.client import open as open_ours
from ZODB.FileStorage import FileStorage
from ZODB.serialize import referencesf
from zodbverify.verify import verify_record

from tests.e2e.frameworks.zope_editors import Editors, add_page, page_source, shown
from tests.support.zope_pictures import Picture
from tests.support.zope_site import DATABASE, Zope, undo, undoable

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster


class Site(NamedTuple):
    """Two Zope instances on one cluster."""

    cluster: LocalCluster
    one: Zope
    other: Zope

    @property
    def zopes(self) -> tuple[Zope, Zope]:
        return self.one, self.other

    def shown(self, path: str) -> str:
        """Return the page's text, which must be the same on both instances."""
        text, again = (shown(zope.visitor, path) for zope in self.zopes)
        assert text == again
        return text

    def edit(self, path: str, *texts: str) -> None:
        for text in texts:
            self.one.manager.post(f"{path}/pt_editAction", page_source(text))

    def kill_leader(self) -> int:
        dead = self.cluster.leader(timeout=30)
        self.cluster.kill(dead)
        return dead


@pytest.fixture(scope="module")
def site(make_disk_directory: Callable[..., Any], end_cluster: Callable[..., None]) -> Iterator[Site]:
    """A site whose teardown checks that neither Zope nor any node logged an error."""
    from tests.support.commands import ForkedCluster

    with ExitStack() as stack:
        directory = stack.enter_context(make_disk_directory())
        cluster = stack.enter_context(ForkedCluster(nodes=3, directory=directory / "cluster"))
        zopes = []
        for name in ("one", "other"):
            zope = Zope(directory / name, cluster.addresses)
            stack.callback(zope.kill)
            zope.start()
            zopes.append(zope)
        yield Site(cluster, *zopes)
        for zope in zopes:
            assert not (faults := zope.faults()), faults
        end_cluster(cluster)


@pytest.fixture
def folder(site: Site, request: pytest.FixtureRequest) -> Iterator[str]:
    """A ZMI folder for this test alone. Whatever a failed test leaves stopped is started for the next test."""
    name: str = request.node.name
    site.one.manager.post("manage_addProduct/OFSP/manage_addFolder", {"id": name})
    yield name
    for index in range(3):
        if not site.cluster.is_running(index):
            site.cluster.start(index)
    for zope in site.zopes:
        if not zope.is_running:
            zope.start()


def test_edits_are_immediately_visible_on_every_zope(site: Site, folder: str) -> None:
    add_page(site.one.manager, folder, "page", "first")
    for number in range(6):
        editor = site.zopes[number % 2].manager
        editor.post(f"{folder}/page/pt_editAction", page_source(f"edit {number}"))
        assert site.shown(f"{folder}/page") == f"edit {number}"

    document = f"{folder}/document"
    site.one.manager.post(f"{folder}/manage_addProduct/OFSP/manage_addDTMLDocument", {"id": "document"})
    site.one.manager.post(f"{document}/manage_edit", {"title": "Grüße", "data": "<dtml-var title>!"})
    assert [zope.visitor.get(document).text for zope in site.zopes] == ["Grüße!"] * 2

    site.other.manager.post(f"{folder}/manage_delObjects", {"ids:list": ["document"]})
    for zope in site.zopes:
        with pytest.raises(HTTPError, match="404"):
            zope.visitor.get(document)
    with pytest.raises(HTTPError, match="401"):
        site.one.visitor.post(f"{folder}/page/pt_editAction", page_source("by nobody"))
    assert site.shown(f"{folder}/page") == "edit 5"


def test_files_and_blobs_are_served(site: Site, folder: str, rng: random.Random) -> None:
    file, picture = rng.randbytes(300_000), rng.randbytes(3_000_000)
    site.one.manager.upload(f"{folder}/manage_addProduct/OFSP/manage_addFile", {"id": "file"}, file)
    dead = site.kill_leader()
    added = site.one.manager.upload(f"{folder}/@@add_picture", {"id": "picture"}, picture)
    assert added.text == "added picture"

    for zope in site.zopes:
        response = zope.visitor.get(f"{folder}/file")
        assert response.body == file
        changed = email.utils.parsedate_to_datetime(response.headers["Last-Modified"]).timestamp()
        assert abs(changed - time.time()) < 300
        assert zope.visitor.get(f"{folder}/picture").body == picture
        assert list((zope.home / "var" / "blobs").rglob("*.blob")), "the file was not stored as a blob"
    site.cluster.start(dead)


def test_history_tab_compares_and_copies_revisions(site: Site, folder: str) -> None:
    add_page(site.one.manager, folder, "page", "an old text")
    site.edit(f"{folder}/page", "a later text", "a new text")
    page = f"{folder}/page"
    history = site.other.manager.get(f"{page}/manage_change_history_page").text
    keys = re.findall(r'value="([\d.]+)" name="keys:list"', history)
    assert len(keys) == 4
    assert history.count(f"/{page}/pt_editAction") == 3

    compared = site.other.manager.post(
        f"{page}/manage_historicalComparison", {"keys:list": [keys[0], keys[2]]}
    ).text
    assert "an old text" in compared and "a new text" in compared and "a later text" not in compared
    source = site.other.manager.get(f"{page}/HistoricalRevisions/{keys[2]}/document_src").text
    assert source == page_source("an old text")["text"]

    site.other.manager.post(f"{page}/manage_historyCopy", {"keys:list": [keys[2]]})
    assert site.shown(page) == "an old text"


def test_undo_tab_undoes_an_edit_after_a_failover(site: Site, folder: str) -> None:
    site.one.manager.post(
        "acl_users/manage_users",
        {"submit": "Add", "name": "Zoë", "password": "päss", "confirm": "päss", "roles:list": ["Manager"]}
        | {"domains:tokens": ""},
    )
    add_page(site.one.manager, folder, "page", "old")
    add_page(site.one.manager, folder, "another", "as it was")
    site.other.user("Zoë", "päss").post(f"{folder}/page/pt_editAction", page_source("new"))
    site.edit(f"{folder}/another", "and as it is")

    dead = site.kill_leader()
    offered = undoable(site.one.manager)
    edits = [one for one in offered if one.description == f"/{folder}/page/pt_editAction"]
    assert [one.user.strip() for one in edits] == ["Zoë", "admin"]
    undo(site.one.manager, edits[0])

    assert site.shown(f"{folder}/page") == "old"
    assert site.shown(f"{folder}/another") == "and as it is"
    undone = undoable(site.other.manager)[0]
    assert f"/{DATABASE}/manage_undo_transactions" in undone.description, undone
    undo(site.other.manager, undone)
    assert site.shown(f"{folder}/page") == "new"
    site.cluster.start(dead)


def test_undo_tab_reports_an_undo_conflict(site: Site, folder: str) -> None:
    add_page(site.one.manager, folder, "page", "first")
    site.edit(f"{folder}/page", "second", "third")
    second = undoable(site.one.manager)[1]

    response = undo(site.one.manager, second)

    assert "MultipleUndoErrors" in response.text  # as with a FileStorage
    assert "Some data were modified by a later transaction" in response.text
    assert site.shown(f"{folder}/page") == "third"


def test_no_edit_is_lost_while_leaders_die(
    site: Site, folder: str, open_storage: Callable[..., Any], notes_of: Callable[[Any], list[str]]
) -> None:
    """No request fails either, although the HTTP clients never retry."""
    with Editors(site.zopes, folder, 2) as editors:
        for _ in range(3):
            editors.more(10)
            dead = site.kill_leader()
            editors.more(10)
            site.cluster.start(dead)
        editors.more(10)
    editors.check()
    assert editors.readings and min(editors.edits.values())
    print(f"{sum(editors.edits.values())} edits, {editors.readings} readings, longest {editors.longest:.2f} s")

    notes = notes_of(open_storage(site.cluster.addresses))
    done = {name: notes.count(f"/{folder}/{name}/pt_editAction") - 1 for name in editors.edits}
    assert done == editors.edits, "an edit happened twice, or not at all"


def test_zope_restarts_while_a_node_is_down(site: Site, folder: str) -> None:
    add_page(site.one.manager, folder, "page", "before")

    assert site.one.stop() == 0
    assert (site.one.home / "var" / "cache" / "main.cache").exists()
    dead = site.kill_leader()
    site.other.manager.post(f"{folder}/page/pt_editAction", page_source("meanwhile"))
    site.one.start()

    assert site.shown(f"{folder}/page") == "meanwhile"
    assert "discarding the persistent cache" not in site.one.log(), "the persistent cache was discarded"
    site.cluster.start(dead)


def test_native_database_and_zodb_can_share_a_site(
    site: Site, folder: str, open_storage: Callable[..., Any], tmp_path: Path
) -> None:
    """Each modifies and packs what the other wrote, and zodbverify finds no errors."""
    add_page(site.one.manager, folder, "page", "by Zope")
    site.one.manager.upload(f"{folder}/@@add_picture", {"id": "picture"}, b"data")
    path, blobs = str(tmp_path / "Data.fs"), str(tmp_path / "blobs")
    with closing(FileStorage(path, blob_dir=blobs)) as storage:
        storage.copyTransactionsFrom(open_storage(site.cluster.addresses, blob_dir=tmp_path / "source"))

    count = 0
    for open_database, text in ((open_ours, "by ours"), (ZODB.DB, "by ZODB"), (open_ours, "by ours again")):
        with closing(open_database(FileStorage(path, blob_dir=blobs))) as db:
            with db.transaction() as connection:
                for oid, _ in records(db.storage):
                    connection.get(oid)._p_changed = True  # rewrite every record
                mine = connection.root()["Application"][folder]
                mine.page.write(text)
                mine._setObject(text, Picture(text, text.encode()))
            db.pack()
            with db.transaction() as connection:
                mine = connection.root()["Application"][folder]
                assert mine.page.read() == text
                for name, data in (("picture", b"data"), (text, text.encode())):
                    with mine[name].blob.open() as file:
                        assert file.read() == data
            found = dict(records(db.storage))
        assert {oid: reason for oid, data in found.items() if (reason := verify_record(oid, data)[1])} == {}
        assert {each for data in found.values() for each in referencesf(data)} <= found.keys()
        assert len(found) > count, "the pack removed reachable objects"
        count = len(found)


def records(storage: Any) -> Iterator[tuple[bytes, bytes]]:
    """Yield the oid and current record of each object."""
    following = None
    while True:
        oid, _, data, following = storage.record_iternext(following)
        yield oid, data
        if following is None:
            return


def objects(site: Site) -> int:
    """Return the number of objects that the Control Panel shows."""
    text = site.one.manager.get(f"{DATABASE}/manage_main").text
    found = re.search(r'objects in the database</td>\s*<td class="code">(\d+)<', text)
    assert found, text
    return int(found[1])


def test_pack_in_the_control_panel_after_a_failover(site: Site, folder: str) -> None:
    page = f"{folder}/page"
    add_page(site.one.manager, folder, "page", "old")
    site.one.manager.upload(f"{folder}/manage_addProduct/OFSP/manage_addFile", {"id": "file"}, b"x" * 300_000)
    site.edit(page, "new")
    edit = undoable(site.one.manager)[0]
    site.one.manager.post(f"{folder}/manage_delObjects", {"ids:list": ["file"]})
    counted = objects(site)

    dead = site.kill_leader()
    response = site.one.manager.post(f"{DATABASE}/manage_pack", {"days:float": "0"})

    assert "Database packed to 0.0 days" in response.text
    for zope in site.zopes:
        assert undoable(zope.manager) == []
        history = zope.manager.get(f"{page}/manage_change_history_page").text
        assert history.count('name="keys:list"') == 1
        assert "UndoError" in undo(zope.manager, edit).text  # submitted from a form loaded before the pack
    assert site.shown(page) == "new"
    assert objects(site) < counted

    site.edit(page, "newer")
    (latest,) = undoable(site.other.manager)
    undo(site.other.manager, latest)
    assert site.shown(page) == "new"
    site.cluster.start(dead)
