"""The queries of docs/guide/sql.md, on a mock of Plone's objects. `tests.campaigns.plone.agency` uses Plone."""

from __future__ import annotations

import re
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
import ZODB
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from raftstorage.client import ClientStorage
from ZODB.blob import Blob

from tests.support.manual import read_blocks, read_page
from tests.support.mirrors import query, update_mirror

pytestmark = pytest.mark.integration

PAGE, SIZE = "guide/sql.md", 10_000_001


class Mock(Persistent):
    def __init__(self, **attributes):
        vars(self).update(attributes)


def test_the_queries_run_on_both_targets(nodes, target, tmp_path):
    application = pytest.importorskip("OFS.Application").Application()
    large = Mock(_blob=Blob(bytes(SIZE)))
    files = {
        name: Mock(id=name, title=name, portal_type="File", _owner=(["acl_users"], "ann"), file=file)
        for name, file in (("large", large), ("small", Mock(_blob=Blob(b"x"))), ("version", large))
    }
    folder = Mock(id="folder", portal_type="Folder", versions=[files.pop("version")], _tree=OOBTree(files))
    application.Plone = Mock(id="Plone", _tree=OOBTree({"folder": folder} | {str(n): Mock() for n in range(99)}))
    with closing(ZODB.DB(ClientStorage(nodes.addresses, blob_dir=tmp_path / "b"))) as db, db.transaction() as site:
        site.transaction_manager.get().user = "ann"
        site.root()["Application"] = application
    update_mirror(nodes.addresses, target)
    content, latest, files, growth = read_blocks(PAGE, "Examples", "sql")
    assert query(target, content, files) == [
        ("ann", "/Plone/folder/large", SIZE),
        ("ann", "/Plone/folder/small", 1),
    ]
    assert [user for _, _, user in query(target, latest)] == 3 * ["ann"]
    reference = "SELECT CAST('{}' AS {}) AS x".format
    (expression,) = re.findall(r"`(coalesce\(x.*?)`", read_page(PAGE))
    for text in ('{"@ref": "01"}', '{"@ref": ["01", "a.B"]}'):
        value = reference(text, "jsonb" if target.startswith("postgresql://") else "text")
        assert query(target, f"SELECT {expression} FROM ({value}) AS value") == [("01",)]  # noqa: S608
    if target.startswith("postgresql://"):
        growth = growth.replace("date(time, '-6 days', 'weekday 1')", "date_trunc('week', time)")
        query(target, "CREATE ROLE analyst", *read_blocks(PAGE, "Give others only views", "sql"))
        assert ("/Plone/folder/small", "small") in query(target, "SET ROLE analyst", "SELECT * FROM titles")
        with pytest.raises(Exception, match="permission denied"):
            query(target, "SET ROLE analyst", "SELECT * FROM objects")
    ((week, size),) = [(week, size) for week, user, size in query(target, growth) if user == "ann"]
    monday = datetime.fromisoformat(str(week)[:10]).replace(tzinfo=UTC)
    assert monday.weekday() == 0 and abs(datetime.now(UTC) - monday) < timedelta(days=8) and size > SIZE
