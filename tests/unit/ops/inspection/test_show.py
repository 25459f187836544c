"""Tests of `raftstorage show OID`."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from raftstorage.client import ClientStorage
from raftstorage.ops.inspection.show import describe, format_lines
from ZODB import DB
from ZODB.blob import Blob


@pytest.mark.integration
def test_an_object_has_the_blob_size_of_the_shown_revision(db_address: str, tmp_path: Path) -> None:
    storage, sizes = ClientStorage(db_address, blob_dir=tmp_path / "blobs"), {}
    with closing(DB(storage)) as db:
        for size in (0, 2000):
            with db.transaction() as connection, connection.root().setdefault("file", Blob()).open("w") as file:
                file.write(bytes(size))
            sizes[db.lastTransaction()] = size
        root = describe(storage, "0")
        assert "blob_size" not in root
        oid = root["references"][0]["oid"]
        assert {tid: describe(storage, oid, at=tid)["blob_size"] for tid in sizes} == sizes
        assert "blob of 2,000 bytes" in format_lines(describe(storage, oid))
