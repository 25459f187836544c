"""What a later run compares, and which receipts it must not rely on."""

import json
from contextlib import closing
from pathlib import Path

import pytest
import ZODB
from raftstorage.ops.output.errors import CommandError
from ZODB.blob import Blob
from ZODB.FileStorage import FileIterator

from tests.unit.ops.transfer.files import run_import
from tests.unit.ops.transfer.histories import copy_between, write_history

pytestmark = pytest.mark.integration
FILE, RECEIPT = Path("Data.fs"), Path("Data.fs.position")


@pytest.fixture
def address(create_database, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return create_database()


@pytest.mark.parametrize("command", ["import", "export"])
def test_a_run_compares_nothing_or_its_own_transactions_or_all(command, address):
    run, target = (run_import, address) if command == "import" else (copy_between, "copy.fs")
    for number, (verify, compared) in enumerate([(False, 0), (None, 1), (True, 3)]):
        outcome = run(write_history(FILE, f"{number}: 0"), target, verify=verify)
        assert (outcome.copied.transactions, outcome.compared.transactions) == (1, compared)


def commit(value):
    with closing(ZODB.DB(str(FILE), blob_dir="blobs")) as db, db.transaction() as connection:
        connection.root.value = value


@pytest.mark.parametrize("origin", ["an earlier run", "another database", "another cluster"])
def test_a_receipt_for_another_state_does_not_hide_a_missing_blob(origin, address, create_database, db_address):
    commit(0)
    run_import(FILE, address, blob_dir=Path("blobs"))
    earlier = RECEIPT.read_bytes()
    commit(Blob(b"data"))
    Path("empty").mkdir()
    assert run_import(FILE, address, blob_dir=Path("empty")).problems
    if origin == "an earlier run":
        RECEIPT.write_bytes(earlier)
    else:
        run_import(FILE, create_database() if origin == "another database" else db_address, blob_dir=Path("blobs"))
    with pytest.raises(CommandError, match="import into an empty database"):
        run_import(FILE, address, blob_dir=Path("blobs"))


@pytest.mark.parametrize(("saved", "verify"), [(None, False), ([], True)], ids=["older receipt", "verify"])
def test_damage_outside_the_samples_is_reported_whatever_the_receipt_lists(saved, verify, address, monkeypatch):
    monkeypatch.setattr("raftstorage.ops.transfer.resume.OVERLAP_TRANSACTIONS", 1)
    data = bytearray(write_history(FILE, "; ".join(f"{number}: 0" for number in range(8))).read_bytes())
    records = [record for transaction in FileIterator(str(FILE)) for record in transaction]
    data[records[3].pos + 31] ^= 1  # the position of its transaction
    FILE.write_bytes(data)
    (problem,) = run_import(FILE, address).problems
    assert run_import(FILE, address).problems == [problem]
    RECEIPT.write_text(json.dumps(json.loads(RECEIPT.read_text()) | {"corruptions": saved}))
    assert run_import(FILE, address, verify=verify).problems == [problem]
