"""A scan must distinguish the end of the records from a record that cannot be read."""

import binascii
from contextlib import closing

import pytest
import ZODB
from persistent.list import PersistentList
from raftstorage.client.migrations.scan import iter_records
from ZODB.utils import p64


@pytest.fixture
def storage(tmp_path):
    with closing(ZODB.DB(str(tmp_path / "Data.fs"))) as db:
        with db.transaction() as connection:
            connection.root.lists = [PersistentList(), PersistentList()]
        yield db.storage


@pytest.mark.parametrize("start", range(4))
def test_a_scan_ends_after_the_last_record(storage, start):
    assert [oid for oid, _ in iter_records(storage, p64(start))] == list(map(p64, range(start, 3)))


@pytest.mark.parametrize(("start", "error"), [(0, ValueError), (0, binascii.Error), (1, binascii.Error)])
def test_a_decoding_error_is_not_taken_for_the_end(storage, start, error):
    read = storage.record_iternext

    def mock_wrapper(position):
        if position == p64(1):
            raise error("cannot decode")
        return read(position)

    storage.record_iternext = mock_wrapper
    with pytest.raises(error, match="cannot decode"):
        list(iter_records(storage, p64(start)))
