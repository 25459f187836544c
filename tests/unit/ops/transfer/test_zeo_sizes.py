"""What a later import concludes from the undo log's sizes. A FileStorage stands in for the ZEO client."""

from copy import copy
from unittest import mock

import pytest
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.endpoints import Endpoint
from raftstorage.ops.transfer.kinds import Family, StorageKind
from raftstorage.ops.transfer.transactions import TransactionProxy
from raftstorage.ops.transfer.zeo_records import check_new_records
from ZODB.FileStorage import FileStorage

from tests.unit.ops.transfer.histories import make_tid, write_history


class DecompressedTransaction(TransactionProxy):
    def __iter__(self):
        for record in map(copy, self._transaction):
            record.data = record.data and record.data + self.growth
            yield record


@pytest.mark.parametrize(
    ("history", "skipped", "server", "expected"),
    [
        ("1: 0; 2: 1; 3: 2; 4: 3", (), "plain", ""),
        ("1: 0; 2: 1; 3: 2", (3,), "plain", "has omitted"),
        ("1p: 0; 2p: 1; 3: 2", (1, 2), "plain", "has omitted"),
        ("1: 0; 2: 0; 3: 2", (1,), "plain", "deleted objects"),
        ("0: 1; 1: 0; 2: 1; 3: 1- 2", (1,), "plain", "deleted objects"),
        ("1: 0; 2: 1; 3: 1-", (), "decompressing", "compresses them"),
        ("1: 0; 2: 1; 3: 2", (2,), "decompressing", "has omitted"),
        ("1p: 0; 2p: 1; 3: 2", (), "decompressing", "deleted objects"),
        ("1: 0; 2: 1; 3: 2", (), "decompressing, with sizes in extensions", "deleted objects"),
    ],
)
def test_new_transactions_after_1_and_up_to_3(tmp_path, history, skipped, server, expected):
    path = write_history(tmp_path / "Data.fs", history, extension={"size": 1} if "sizes" in server else None)
    storage, has_wrapper = FileStorage(str(path)), server != "plain"
    sent = (each for each in storage.iterator(make_tid(1), make_tid(3)) if each.tid not in map(make_tid, skipped))
    storage.iterator = mock.Mock(
        return_value=(DecompressedTransaction(each, growth=b"x" * has_wrapper) for each in sent)
    )
    kind = StorageKind(storage, Family.ZEO, storage, has_index=True, has_server_wrapper=has_wrapper)
    with Endpoint("mock", kind) as source:
        if expected == "has omitted":
            with pytest.raises(CommandError, match=expected):
                check_new_records(source, make_tid(1), make_tid(3))
        else:
            notes = check_new_records(source, make_tid(1), make_tid(3))
            assert [expected in each for each in notes] == [True] * bool(expected)
