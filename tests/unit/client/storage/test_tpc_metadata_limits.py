"""Transaction metadata has the same size limits as in a Data.fs, so that every database can be exported to one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import transaction
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.storage.errors import InvalidRequest
from ZODB import POSException
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.utils import p64, z64

from tests.support.commits import commit

pytestmark = pytest.mark.integration

MAX_LENGTH = 65_535


def extension(size: int) -> dict[str, Any]:
    """Return an extension whose pickle has the given size."""
    spare = size - len(TransactionMetaData(extension={"x": "x" * 1000}).extension_bytes)
    return {"x": "x" * (1000 + spare)}


def test_metadata_of_maximum_size_fits_into_a_data_fs(embedded: ClientStorage, tmp_path: Path) -> None:
    texts = {
        "user": "u" * MAX_LENGTH,
        "description": "ö" * (MAX_LENGTH // 2) + "d",
        "extension": extension(MAX_LENGTH),
    }
    commit(embedded, {p64(1): (z64, b"data")}, **texts)
    file = FileStorage(str(tmp_path / "Data.fs"))
    file.copyTransactionsFrom(embedded)
    (found,) = file.iterator()
    assert [len(each) for each in (found.user, found.description, found.extension_bytes)] == [MAX_LENGTH] * 3
    file.close()


@pytest.mark.parametrize("name", ["user", "description", "extension"])
def test_longer_metadata_is_refused_by_tpc_begin(embedded: ClientStorage, tmp_path: Path, name: str) -> None:
    longer = {"user": "u" * (MAX_LENGTH + 1), "description": "ö" * 32_768, "extension": extension(MAX_LENGTH + 1)}[
        name
    ]
    t = TransactionMetaData(**{name: longer})
    with pytest.raises(InvalidRequest, match=f"^{name} is longer than 65535 bytes$"):
        embedded.tpc_begin(t)
    embedded.tpc_abort(t)
    with pytest.raises(InvalidRequest, match=f"^transaction 0{{15}}5: {name} is longer than 65535 bytes$"):
        embedded.tpc_begin(t, p64(5))
    assert commit(embedded, {p64(1): (z64, b"data")})  # the commit lock was released


def test_application_continues_after_refused_metadata(embedded: ClientStorage) -> None:
    db = ZODB.DB(embedded)
    connection = db.open()
    connection.root()["x"] = 1
    transaction.get().note("x" * (MAX_LENGTH + 1))
    with pytest.raises(POSException.StorageError, match="description is longer"):
        transaction.commit()
    transaction.abort()
    connection.root()["x"] = 2
    transaction.commit()
    connection.close()
    db.close()
