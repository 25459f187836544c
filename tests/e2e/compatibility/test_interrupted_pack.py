"""The previous release finishes a pack that this release began, and both leave the same keys and values."""

from __future__ import annotations

import os
import subprocess
from contextlib import closing

import pytest
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.store.kv import ALL_FAMILIES
from raftstorage.node.engine.store.rocksdb import open_store
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_writer import EngineWriter
from tests.support.released import PREVIOUS, software

FINISH = """
import pathlib, sys
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.store.rocksdb import open_store
for path in sys.argv[1:]:
    databases = Databases(open_store(pathlib.Path(path)))
    while databases.default.packs.pack_step(200):
        pass
    databases.close()
"""


def read_items(store):
    return {(family, key): value for family in ALL_FAMILIES for key, value in store.scan(family, b"")}


@pytest.mark.integration
def test_the_previous_release_finishes_a_pack_from_every_step(tmp_path):
    release, copies = software(PREVIOUS), []
    with closing(Databases(open_store(tmp_path / "db"))) as databases:
        writer = EngineWriter(databases)
        oids = [oid.to_bytes(8) for oid in writer.allocate(12)]
        for _ in range(3):
            tid = writer.commit(pb.NewRecord(oid=oid, data=b"new", blob=writer.upload(oid)) for oid in oids)
        writer.commit(pb.NewRecord(oid=oid, data=b"shared", blob=pb.Blob(same_as=tid)) for oid in oids[::2])
        writer.begin_pack([3, 4])
        is_removing = True
        while is_removing:
            copies.append(tmp_path / str(len(copies)))
            databases.checkpoint(copies[-1])
            # These tombstones make some steps end at a key that does not exist.
            databases.shared.store.write([("records", oids[5] + tid.to_bytes(8), None) for tid in range(9, 2000)])
            is_removing = writer.engine.packs.pack_step(100)
        expected = read_items(databases.shared.store)
    assert sum(family == "blobs" for family, _ in expected) == len(oids) - 2 and len(copies) > 5
    subprocess.run([release.python, "-c", FINISH, *copies], env=os.environ | release.environment, check=True)
    for copy in copies:
        with closing(open_store(copy)) as store:
            assert read_items(store) == expected, copy.name
