"""A copy from a ZEO server stores no transaction whose records the server has omitted.

The oracle is the server's file before it was damaged.
"""

import time
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import ZEO
import ZODB.config
from persistent.mapping import PersistentMapping
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.copy import copy
from raftstorage.ops.transfer.datafs_writer import open_target
from raftstorage.ops.transfer.endpoints import open_source
from zc.zlibstorage import compress
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileIterator, FileStorage
from ZODB.FileStorage.format import DATA_HDR_LEN
from ZODB.POSException import UndoError
from ZODB.utils import p64

from tests.unit.ops.transfer.files import content, content_of, offsets

FILE, COPY = Path("Data.fs"), Path("copy.fs")
SECTION = "<filestorage>\n path Data.fs\n</filestorage>"
ZLIB = "%import zc.zlibstorage\n<zlibstorage>\n{}\n</zlibstorage>"
SERVER_ZLIB = ZLIB.replace("zlibstorage>", "serverzlibstorage>")
HEX = "%import ZODB.tests\n<hexstorage>\n{}\n</hexstorage>"
#: The offsets of bytes in a record header.
FIELDS = {"transaction position": 31, "length": 39}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.sync", lambda: None)


def create_source(rng, wrapper="{}", extension=None):
    """Write packed transactions, more than a page of undoable ones, and objects whose creation is undone."""
    with closing(ZODB.DB(ZODB.config.storageFromString(wrapper.format(SECTION)))) as db:
        for number in range(28):
            with db.transaction(f"größer {number}") as connection:
                if number % 2:
                    connection.transaction_manager.get().extension.update(extension or {"number": number})
                for key in rng.sample(range(12), 2):
                    connection.root().setdefault(key, PersistentMapping())["text"] = "x" * (200 + number)
                if number in (10, 26):
                    connection.root.undone = PersistentMapping()
            if number == 5:
                db.pack(time.time() + 1)
            elif number in (10, 26):
                with db.transaction() as connection:
                    db.undo(db.undoLog(0, 1)[0]["id"], connection.transaction_manager.get())


@contextmanager
def serve(server_wrapper="{}", client_wrapper="{}"):
    (host, port), stop = ZEO.server(storage_conf=server_wrapper.format(SECTION), threaded=True)
    Path("source.conf").write_text(client_wrapper.format(f"<zeoclient>\nserver {host}:{port}\n</zeoclient>"))
    try:
        yield
    finally:
        stop()


def run_copy(**options):
    COPY.touch()
    with open_source("source.conf") as source, open_target(str(COPY)) as target:
        return [note for note in copy(source, target, **options).notes if "could not check" in note]


def list_records(statuses=" p"):
    transactions = (each for each in FileIterator(str(FILE)) if each.status in statuses)
    return [record for each in transactions for record in each if record.data]


def flip_bit(record, field="transaction position"):
    data = bytearray(FILE.read_bytes())
    data[record.pos + FIELDS[field]] ^= 0x01
    FILE.write_bytes(data)


@pytest.mark.parametrize("wrapper", ["{}", ZLIB], ids=["plain", "zlib"])
@pytest.mark.parametrize("status", [" ", "p"])
def test_every_run_stops_before_an_incomplete_transaction(status, wrapper, rng, pytestconfig):
    create_source(rng, wrapper)
    with closing(ZODB.config.storageFromString(wrapper.format(SECTION))) as storage:
        expected, records = content(storage.iterator()), list_records(status)
    with serve(client_wrapper=wrapper):
        for record in records if pytestconfig.option.thorough else rng.sample(records, 2):
            flip_bit(record, field := rng.choice(list(FIELDS)))
            for _ in ("first", "resumed"):
                with pytest.raises(CommandError, match=rf"omitted .* {record.tid.hex()}.*plain path"):
                    run_copy(verify=False)
            assert content_of(COPY) == [each for each in expected if each[0] < record.tid]
            flip_bit(record, field)
            for each in Path().glob("copy.fs*"):
                each.unlink()
        assert run_copy() == []
    assert content_of(COPY) == expected


def test_verify_finds_what_an_earlier_copy_has_missed(rng):
    create_source(rng)
    with serve():
        flip_bit(list_records()[-1])
        with closing(FileStorage(str(COPY))) as storage:
            storage.copyTransactionsFrom(FileIterator(str(FILE)))
        with pytest.raises(CommandError, match="omitted"):
            run_copy(verify=True)


@pytest.mark.parametrize("keeps_history", [True, False])
def test_a_server_with_relstorage_needs_no_check(keeps_history):
    pytest.importorskip("relstorage")
    options = f"keep-history {keeps_history}\n<sqlite3>\ndata-dir sqlite\n</sqlite3>"
    section = f"%import relstorage\n<relstorage>\n{options}\n</relstorage>"
    with closing(ZODB.DB(ZODB.config.storageFromString(section))) as db, db.transaction() as connection:
        connection.root.child = PersistentMapping()
    with serve(section):
        assert run_copy() == []


@pytest.mark.parametrize("wrapper", ["{}", SERVER_ZLIB], ids=["plain", "serverzlib"])
def test_an_incremental_copy_does_not_read_the_index(wrapper, rng, monkeypatch):
    create_source(rng, ZLIB)
    COPY.write_bytes(FILE.read_bytes()[: offsets(FILE)[-22]])
    calls = []
    monkeypatch.setattr(FileStorage, "record_iternext", calls.append)
    with serve(wrapper):
        assert (run_copy(), calls) == ([], [])


@pytest.mark.parametrize("cause", ["zlib", "hex", "size", "id", "pack"])
def test_without_sizes_current_revisions_are_checked_and_a_note_names_the_rest(cause, rng, monkeypatch):
    def mock_undo_log_during_pack(*_):
        raise UndoError("Undo is currently disabled for database maintenance")

    wrapper = ZLIB if "zlib" in cause else HEX if "hex" in cause else "{}"
    create_source(rng, wrapper, {cause: 100_000})
    if cause == "pack":
        monkeypatch.setattr(FileStorage, "undoLog", mock_undo_log_during_pack)
    with serve(wrapper):
        flip_bit(record := list_records()[-1])
        for _ in ("first", "resumed"):
            with pytest.raises(CommandError, match="omitted"):
                run_copy()
        flip_bit(record)
        assert "all old revisions and deletions of" in run_copy(verify=True)[-1]


@pytest.mark.parametrize("is_replaced", [False, True], ids=["current", "replaced"])
@pytest.mark.parametrize("missing_bytes", [-100, 0, 100])
def test_a_resumed_copy_stops_whatever_size_decompression_gives(missing_bytes, is_replaced, rng):
    def commit(*records):
        storage.tpc_begin(transaction := TransactionMetaData())
        for number, data in enumerate(records):
            storage.store(p64(number), storage.lastTransaction(), data, "", transaction)
        storage.tpc_vote(transaction)
        storage.tpc_finish(transaction)

    sent = b"x" * 1000
    omitted = rng.randbytes(len(sent) - len(compress(sent)) - DATA_HDR_LEN + missing_bytes)
    with closing(ZODB.config.storageFromString(ZLIB.format(SECTION))) as storage:
        commit(b"a", b"b")
        COPY.write_bytes(before := FILE.read_bytes())
        commit(sent, omitted)
        if is_replaced:
            commit(b"c", b"d")
    with serve(ZLIB):
        flip_bit(list_records()[3])
        with pytest.raises(CommandError, match="omitted"):
            run_copy()
    assert COPY.read_bytes() == before
