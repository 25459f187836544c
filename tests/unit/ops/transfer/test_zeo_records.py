"""A copy from a ZEO server stores no transaction whose records the server has omitted.

The oracle is the server's file before it was damaged.
"""

import base64
import time
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

import pytest
import ZEO
import ZODB.config
from persistent.mapping import PersistentMapping
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.exporter import export_database
from raftstorage.ops.transfer.opening import open_source, open_target
from raftstorage.ops.transfer.zeo_records import read_undo_log, require_all_records
from zc.zlibstorage import compress
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileIterator, FileStorage
from ZODB.FileStorage.format import DATA_HDR_LEN
from ZODB.POSException import UndoError
from ZODB.TimeStamp import TimeStamp
from ZODB.utils import p64

from tests.unit.ops.transfer.files import content, content_of, offsets
from tests.unit.ops.transfer.histories import make_tid, write_history

FILE, COPY = Path("Data.fs"), Path("copy.fs")
SECTION = "<filestorage>\n path Data.fs\n</filestorage>"
ZLIB = "%import zc.zlibstorage\n<zlibstorage>\n{}\n</zlibstorage>"
SERVER_ZLIB = ZLIB.replace("zlibstorage>", "serverzlibstorage>")
HEX = "%import ZODB.tests\n<hexstorage>\n{}\n</hexstorage>"
#: The offsets of bytes in a record header.
FIELDS = {"transaction position": 31, "version length": 33, "length": 39}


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
        return [note for note in export_database(source, target, **options).notes if "could not check" in note]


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
            flip_bit(record, field := rng.choice(["transaction position", "length"]))
            for _ in ("first", "resumed"):
                with pytest.raises(CommandError, match=rf"omitted .* {record.tid.hex()}.*plain path"):
                    run_copy(verify=False)
            assert content_of(COPY) == [each for each in expected if each[0] < record.tid]
            flip_bit(record, field)
            for each in Path().glob("copy.fs*"):
                each.unlink()
        assert run_copy() == []
    assert content_of(COPY) == expected


@pytest.mark.parametrize("later", ["1", "1-"], ids=["replaced", "deleted"])
@pytest.mark.parametrize("case", ["plain", "extension", "packed", "resumed during a pack"])
def test_an_omitted_revision_that_is_no_longer_current_is_found(case, later, monkeypatch):
    history = f"1p: 0; 2{'p' if case == 'packed' else ''}: 2 1; 3: {later}"
    write_history(FILE, history, extension={"key": 1} if case == "extension" else None)
    if case == "resumed during a pack":
        write_history(COPY, "1p: 0")
        monkeypatch.setattr(FileStorage, "undoLog", mock.Mock(side_effect=UndoError("mock pack")))
    with serve():
        flip_bit(list_records()[2])
        with pytest.raises(CommandError, match=f"omitted .* {make_tid(2).hex()}"):
            run_copy()


def test_an_object_that_the_server_cannot_load_is_not_the_end_of_its_index():
    write_history(FILE, "1p: 0 2 1")
    with serve():
        _, first, second = list_records()
        flip_bit(first)  # the iterator ends the transaction here
        flip_bit(second, "version length")
        with pytest.raises(CommandError, match="loading its objects failed"):
            run_copy()


@pytest.mark.parametrize("method", ["undoLog", "record_iternext"])
def test_packed_transactions_count_as_checked_only_with_the_undo_log_and_the_index(method, monkeypatch):
    write_history(FILE, "1p: 0")
    monkeypatch.setattr(FileStorage, method, mock.Mock(side_effect=UndoError("mock failure")))
    with serve():
        (note,) = run_copy()
    assert "of 1 transaction" in note


def test_a_read_error_is_not_the_end_of_the_index(monkeypatch):
    write_history(FILE, "1p: 0 1")
    results = [(p64(0), make_tid(1), b"", p64(1)), OSError("mock failure")]
    monkeypatch.setattr(FileStorage, "record_iternext", mock.Mock(side_effect=results))
    with serve(), pytest.raises(CommandError, match="loading its objects failed"):
        run_copy()


@pytest.mark.parametrize("key", ["id", "size"])
def test_an_extension_does_not_give_an_emptied_transaction_a_matching_size(key):
    write_history(FILE, "1: 0", extension={key: 40})
    with serve():
        flip_bit(list_records()[0])
        with pytest.raises(CommandError, match="omitted"):
            run_copy()


def make_entry(tid, size):
    return {"id": base64.b64encode(tid), "time": TimeStamp(tid).timeTime(), "size": size}


def test_the_size_of_a_removed_transaction_does_not_count_for_the_next_transaction(monkeypatch):
    write_history(FILE, "2: 0")
    header_bytes = list_records()[0].pos - offsets(FILE)[0]
    mock_log = [make_entry(make_tid(1), header_bytes)]
    monkeypatch.setattr(FileStorage, "undoLog", lambda _, first, last: mock_log[first:])
    with serve():
        flip_bit(list_records()[0])
        with pytest.raises(CommandError, match="omitted"):
            run_copy(verify=False)


def test_the_undo_log_is_read_without_repetitions_and_values_from_extensions():
    sizes = {make_tid(4): 100, make_tid(3): "large", make_tid(2): -1, make_tid(1): 1 << 63}
    entries = [make_entry(*each) for each in sizes.items()]
    pages = [[entries[0] | {"id": "AAAAAAAAAAE="}, entries[0]], entries, []]
    found = list(read_undo_log(mock.Mock(undoLog=mock.Mock(side_effect=pages))))
    assert found == list(zip(sizes, [100, 0, 0, 0], strict=True))


@pytest.mark.parametrize("remaining", ["", "2: 0"], ids=["none", "later"])
def test_a_transaction_that_a_pack_removes_during_its_check_counts_as_unchecked(remaining):
    write_history(FILE, "1: 0")
    packed, notes = write_history(Path("packed.fs"), remaining), []
    with serve(client_wrapper=ZLIB), open_source("source.conf") as source:
        source.storage.base.iterator = mock.Mock(return_value=FileIterator(str(packed)))
        assert len(list(require_all_records(source, FileIterator(str(FILE)), make_tid(1), notes))) == 1
    assert "of 1 transaction" in notes[0]


def test_an_iteration_that_ends_one_tid_early_fails():
    data = bytearray(write_history(FILE, "1: 0; 2: 0").read_bytes())
    data[offsets(FILE)[-1]] ^= 0x40  # the header's tid is now beyond the end
    with serve():
        FILE.write_bytes(data)
        with pytest.raises(CommandError, match="its iteration ended"):
            run_copy()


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
