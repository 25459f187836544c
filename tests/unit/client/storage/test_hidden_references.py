"""The keep-garbage mark is set where references from other databases cannot be seen."""

from __future__ import annotations

import tracemalloc
import zlib
from contextlib import closing

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.proto import records
from zc.zlibstorage import ServerZlibStorage, ZlibStorage
from ZEO import DB as open_through_zeo  # noqa: N811
from ZEO.StorageServer import StorageServer
from ZODB.DemoStorage import DemoStorage
from ZODB.FileStorage import FileStorage

pytestmark = pytest.mark.integration

OTHERS = {
    "file": (lambda path: FileStorage(str(path)), True),
    "wrapped": (lambda path: ZlibStorage(ClientStorage(f"embedded:{path}")), True),
    "ours": (lambda path: ClientStorage(f"embedded:{path}"), False),
    "memory": (lambda path: DemoStorage(), False),
}


@pytest.mark.parametrize("kind", OTHERS)
@pytest.mark.parametrize("order", [1, -1])
def test_a_member_with_unseen_records_marks_the_database(tmp_path, caplog, kind, order):
    make, is_marked = OTHERS[kind]
    storage, databases = ClientStorage(f"embedded:{tmp_path}/ours"), {}
    ours = ZlibStorage(storage) if kind == "wrapped" else storage
    for name, each in [("ours", ours), ("other", make(tmp_path / "other"))][::order]:
        ZODB.DB(each, database_name=name, databases=databases)
    with closing(databases["other"]), closing(databases["ours"]) as db:
        with db.transaction() as connection:
            assert gc_marker.has_mark(storage.cluster) == is_marked  # reading suffices to make a reference
            connection.root()["changed"] = True
        assert gc_marker.is_marked(storage.cluster) == is_marked
    assert ("the database 'other' uses" in caplog.text) == is_marked


@pytest.mark.parametrize("wrap", [lambda storage: storage, ServerZlibStorage])
@pytest.mark.parametrize("several", [True, False])
def test_a_zeo_server_with_several_storages_marks_the_database(tmp_path, caplog, wrap, several):
    storage = ClientStorage(f"embedded:{tmp_path}/ours")
    others = {"2": FileStorage(str(tmp_path / "other"))} if several else {}
    with closing(StorageServer(("127.0.0.1", 0), {"1": wrap(storage), **others})) as server:
        server.start_thread()
        with closing(open_through_zeo(server.addr)) as db:
            for number in range(2):
                with db.transaction() as connection:
                    connection.root()[number] = True
        assert gc_marker.has_mark(storage.cluster) == gc_marker.is_marked(storage.cluster) == several
    assert caplog.text.count("a ZEO server is in front") == several


def test_a_compressed_root_expands_only_up_to_the_limit(monkeypatch):
    monkeypatch.setattr(records, "MAX_UNWRAPPED_BYTES", 1 << 18)
    root = b".z" + zlib.compress(bytes(8 << 20))
    tracemalloc.start()
    try:
        assert not gc_marker.is_marked_root(root) and gc_marker.add_mark(root) is None
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


def test_a_root_that_must_be_sent_in_parts_can_be_marked(tmp_path):
    storage = ClientStorage(f"embedded:{tmp_path}")
    with closing(ZODB.DB(storage)) as db:
        with db.transaction() as connection:
            connection.root()["large"] = bytes(3 << 20)
        gc_marker.mark(storage.cluster)
        assert gc_marker.is_marked(storage.cluster)
