"""ops/plone/reports.sql on a mock of Plone's objects. `tests.campaigns.plone.reports` compares it with Plone."""

from __future__ import annotations

import sys
from contextlib import closing
from types import ModuleType

import pytest
import ZODB
from BTrees.IOBTree import IOBTree
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from raftstorage.client import ClientStorage
from ZODB.blob import Blob

from tests.support.manual import read_blocks
from tests.support.mirrors import REPORTS, connect, open_reports, query, update_mirror

pytestmark = pytest.mark.integration


class Mock(Persistent):
    def __init__(self, **attributes):
        vars(self).update(attributes)


class Item(Mock):
    def __getnewargs__(self):  # ZODB then omits the class from references
        return ()


class KeyReference:
    def __init__(self, target):
        self.object = target


@pytest.fixture
def mock(monkeypatch):
    """A function that creates an instance of a mock class with one of Plone's names."""

    mocked = set()

    def create(dotted_name, **attributes):
        module, name = dotted_name.rsplit(".", 1)
        for each in {module, module.partition(".")[0]} - mocked:
            monkeypatch.setitem(sys.modules, each, ModuleType(each))
            mocked.add(each)
        cls = vars(sys.modules[module]).setdefault(name, type(name, (Mock,), {"__module__": module}))
        return cls(**attributes)

    return create


def build_site(mock):
    def relate(to_id):
        return mock("z3c.relationfield.relation.RelationValue", to_id=to_id, from_attribute="relatedItems")

    current, old = Blob(bytes(700)), Blob(bytes(50))
    file = Item(portal_type="File", file=Mock(_blob=current), cmf_uid=Mock(_uid=7), **{"_plone.uuid": "abc"})
    text = Mock(value='<a href="../resolveuid/abc/view"> <a href="resolveuid/gone">')
    page = Item(portal_type="Document", text=text, relatedItems=[relate(1), relate(2), relate(None)])
    folder = Item(
        portal_type="Folder", _tree=OOBTree({f"a{n}": Mock() for n in range(99)} | {"file": file, "page": page})
    )
    file.__parent__ = folder
    versions = {
        number: {
            "metadata": {"sys_metadata": {"principal": name, "timestamp": 86400.5}},
            "vc_info": Mock(history_id="70"),
        }
        for number, name in enumerate(["ann", "bob", "purged"])
    }
    shadow = mock("Products.CMFEditions.ZVCStorageTool.ShadowHistory", _full=IOBTree(versions), _available=[0, 1])
    histories = OOBTree({"70": Mock(versions=[Mock(blob=old, parent=folder), Mock(blob=current)])})
    storage = Mock(
        _shadowStorage=mock("Products.CMFEditions.ZVCStorageTool.ShadowStorage", _storage=OOBTree({7: shadow})),
        zvc_repo=mock("Products.ZopeVersionControl.ZopeRepository.ZopeRepository", _histories=histories),
    )
    catalog = mock(
        "Products.ZCatalog.Catalog.Catalog",
        uids=OOBTree({"/customers/Plone/folder/page": -5}),
        indexes={"review_state": Mock(_unindex=IOBTree({-5: "published"}))},
    )
    intids = mock("five.intid.intid.IntIds", refs=IOBTree({1: KeyReference(file), 2: KeyReference(Item())}))
    children = OOBTree(
        {"folder": folder, "portal_catalog": Mock(_catalog=catalog), "portal_historiesstorage": storage}
    )
    components = Mock(_utility_registrations=Mock(intids=intids))
    return mock("Products.CMFPlone.Portal.PloneSite", _tree=children, _components=components), text


def test_the_reports_answer_and_leave_the_mirror_alone(nodes, tmp_path, mock):
    site, text = build_site(mock)
    customers = Mock(_objects=({"id": "Plone"},), Plone=site)
    application = mock("OFS.Application.Application", _objects=({"id": "customers"},), customers=customers)
    with closing(ZODB.DB(ClientStorage(nodes.addresses, blob_dir=tmp_path / "b"))) as db, db.transaction() as root:
        root.root()["Application"] = application
    update_mirror(nodes.addresses, target := str(tmp_path / "m.sqlite"))
    folder = "/customers/Plone/folder"
    with closing(open_reports(target)) as reports:

        def read(statement):
            return reports.execute(statement).fetchall()

        assert read("SELECT path, type, review_state, editor, edited FROM plone_items ORDER BY path") == [
            ("/customers/Plone", "Plone Site", None, None, None),
            (folder, "Folder", None, None, None),
            (f"{folder}/file", "File", None, "bob", "1970-01-02 00:00:00"),
            (f"{folder}/page", "Document", "published", None, None),
        ]
        assert read("SELECT path, kind, blob_size FROM plone_space WHERE blob_size ORDER BY kind") == [
            (f"{folder}/file", "content", 700),
            (f"{folder}/file", "versions", 50),
        ]
        total = read("SELECT sum(size) FROM reachable WHERE oid != '0000000000000000'")
        assert read("SELECT sum(size) FROM plone_space") == total
        assert read("SELECT * FROM plone_broken_links") == [(f"{folder}/page", "gone")]
        assert read("SELECT path, field FROM plone_broken_relations") == 2 * [(f"{folder}/page", "relatedItems")]
        (command,) = read_blocks("guide/sql.md", "Reports on Plone")
        example = command.split('"')[1].replace("0000000000001a2b", text._p_oid.hex())
        assert read(example) == [(f"{folder}/page",)]

    schema = query(target, "SELECT * FROM sqlite_master")
    with closing(connect(target)) as session:
        for _ in range(2):
            session.executescript(REPORTS.read_text())
        with closing(ZODB.DB(ClientStorage(nodes.addresses))) as db, db.transaction() as root:
            root.root()["later"] = True
        assert update_mirror(nodes.addresses, target).transactions == 1
    assert query(target, "SELECT * FROM sqlite_master") == schema
