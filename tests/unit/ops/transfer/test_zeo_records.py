"""An import through ZEO does not succeed while it lacks an object that the server has omitted.

The oracle is the server's file before it was damaged.
"""

import base64
import time
from contextlib import closing, contextmanager
from datetime import date
from pathlib import Path
from unittest import mock

import pytest
import ZEO
import ZODB.config
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.clusters import ClusterEndpoint
from raftstorage.ops.transfer.importer import import_database
from raftstorage.ops.transfer.opening import open_source
from raftstorage.ops.transfer.zeo import read_undo_log
from ZEO.asyncio.client import Protocol
from ZEO.ClientStorage import ClientStorage as ZeoClient
from ZODB.FileStorage import FileIterator, FileStorage
from ZODB.POSException import UndoError
from ZODB.TimeStamp import TimeStamp

from tests.unit.ops.transfer.files import content, content_of, offsets, run_import
from tests.unit.ops.transfer.histories import copy_between, make_tid, write_history

pytestmark = pytest.mark.integration

FILE = Path("Data.fs")
SECTION = "<filestorage>\n path Data.fs\n</filestorage>"
ZLIB = "%import zc.zlibstorage\n<zlibstorage>\n{}\n</zlibstorage>"
SERVER_ZLIB = ZLIB.replace("zlibstorage>", "serverzlibstorage>")
HEX = "%import ZODB.tests\n<hexstorage>\n{}\n</hexstorage>"
#: The offsets of bytes in a record header.
FIELDS = {"transaction position": 31, "version length": 33, "length": 39}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def db_address(create_database):
    return create_database()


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


def run_copy(db_address, **options):
    return [note for note in run_import("source.conf", db_address, **options).notes if "could not check" in note]


def copy_prefix(db_address, count, wrapper="{}"):
    """Make a finished copy of the file's first transactions, without the import."""
    Path("prefix.fs").write_bytes(FILE.read_bytes()[: offsets(FILE)[count]])
    section = wrapper.format("<filestorage>\npath prefix.fs\nread-only true\n</filestorage>")
    with closing(ZODB.config.storageFromString(section)) as source, closing(ClientStorage(db_address)) as target:
        target.copyTransactionsFrom(source)


def list_records(statuses=" p"):
    transactions = (each for each in FileIterator(str(FILE)) if each.status in statuses)
    return [record for each in transactions for record in each if record.data]


def flip_bit(record, field="transaction position"):
    data = bytearray(FILE.read_bytes())
    data[record.pos + FIELDS[field]] ^= 0x01
    FILE.write_bytes(data)


def list_current(transactions):
    records = {oid: (tid, data) for each in transactions for oid, tid, data, _ in each[-1]}
    return {oid: record for oid, record in records.items() if record[1]}


@pytest.mark.parametrize("is_later_run", [False, True], ids=["first", "later"])
def test_random_damage_never_gives_a_success_without_an_object(is_later_run, create_database, rng, pytestconfig):
    create_source(rng)
    intact, expected = FILE.read_bytes(), list_current(content_of(FILE))
    damages = [(at, bytes(size)) for at in offsets(FILE)[-12:] for size in (8, 23)]
    damages += [(each.pos + 24, bytes(8)) for each in list_records()[-24:]]
    for at, zeros in damages if pytestconfig.option.thorough else rng.sample(damages, 3):
        address = create_database()
        if is_later_run:
            copy_prefix(address, -14)
        with serve():
            FILE.write_bytes(intact[:at] + zeros + intact[at + len(zeros) :])
            for _ in ("run", "repetition"):
                try:
                    assert run_copy(address), "a note must name what was not checked"
                except CommandError:
                    continue
                with closing(ClientStorage(address)) as copy:
                    assert expected.items() <= list_current(content(copy.iterator())).items(), at
                break
            FILE.write_bytes(intact)


@pytest.mark.parametrize("size", [8, 23], ids=["tid", "header"])
@pytest.mark.parametrize("is_later_run", [False, True], ids=["first", "later"])
def test_a_skipped_transaction_is_refused_by_every_run(size, is_later_run, db_address):
    """FileStorage searches backwards for a tid in the later half of its time span, and stops at the damage."""
    late = 1 << 40
    write_history(FILE, f"1: 0; {late}: 1; {late + 10_000}: 2; {late + 20_000}: 3; {late + 30_000}: 4")
    if is_later_run:
        copy_prefix(db_address, 2)
    with serve(), FILE.open("r+b", buffering=0) as file:
        file.seek(offsets(FILE)[2])
        file.write(bytes(size))
        for _ in range(2):
            with pytest.raises(CommandError, match="plain path"):
                run_copy(db_address)


@pytest.mark.parametrize(
    ("server", "client", "reads_index", "note"),
    [
        pytest.param("{}", "{}", False, "", id="plain"),
        pytest.param("{}", ZLIB, False, "", id="compressing client"),
        pytest.param(SERVER_ZLIB, ZLIB, False, "", id="serverzlibstorage"),
        pytest.param(ZLIB, "{}", False, "compresses them. --verify", id="compressing server"),
        pytest.param(HEX, "{}", True, "deleted objects", id="expanding server"),
    ],
)
def test_an_intact_server_is_copied(server, client, reads_index, note, db_address, stored, rng):
    create_source(rng, wrapper := server if client == "{}" else client)
    copy_prefix(db_address, -22, wrapper)
    iternext = FileStorage.record_iternext
    with (
        mock.patch.object(FileStorage, "record_iternext", autospec=True, side_effect=iternext) as index,
        serve(server, client),
    ):
        assert [note in each for each in run_copy(db_address)] == [True] * bool(note)
        assert index.called == reads_index
        (unchecked,) = run_copy(db_address, verify=True)
        assert "old revisions" in unchecked and "plain path" in unchecked and index.called
    with closing(ZODB.config.storageFromString(wrapper.format(SECTION))) as storage:
        assert stored() == content(storage.iterator())


def test_the_requests_of_a_repetition_do_not_grow_with_the_database(create_database, monkeypatch):
    monkeypatch.setattr("raftstorage.ops.transfer.resume.OVERLAP_TRANSACTIONS", 2)
    counts, call = [], Protocol.call_sync
    for size in (25, 100):
        FILE.unlink(missing_ok=True)
        write_history(FILE, ";".join(f"{number}: {number}" for number in range(size)))
        copy_prefix(address := create_database(), -3)
        with serve(), mock.patch.object(Protocol, "call_sync", autospec=True, side_effect=call) as requests:
            run_copy(address)
        counts.append(requests.call_count)
    assert counts[0] == counts[1]


def test_a_first_run_does_not_read_the_undo_log(db_address):
    write_history(FILE, "1p: 0; 2: 1 2 3; 3: 1- 3-")
    with mock.patch.object(FileStorage, "undoLog") as undo_log, serve():
        assert len(run_copy(db_address)) == 1
    undo_log.assert_not_called()


@pytest.mark.parametrize("later", ["3", "1"], ids=["current", "replaced"])
@pytest.mark.parametrize("case", ["plain", "key", "size", "id", "packed", "during a pack", "wrapper"])
def test_a_later_run_writes_nothing_if_a_new_record_is_omitted(case, later, db_address, stored, monkeypatch):
    extension = {case: 40} if case in ("key", "size", "id") else None
    write_history(FILE, f"1p: 0; 2{'p' if case == 'packed' else ''}: 2 1; 3: {later}", extension=extension)
    copy_prefix(db_address, 1)
    if case == "during a pack":
        monkeypatch.setattr(FileStorage, "undoLog", mock.Mock(side_effect=UndoError("mock pack")))
    with serve(SERVER_ZLIB if case == "wrapper" else "{}"):
        flip_bit(list_records()[2])
        with pytest.raises(CommandError, match=f"omitted .* {make_tid(2).hex()}. Nothing was written.*plain path"):
            run_copy(db_address)
    assert len(stored()) == 1


def test_an_object_that_the_server_cannot_load_is_not_the_end_of_its_index(db_address):
    write_history(FILE, "1p: 0 2 1")
    with serve():
        _, first, second = list_records()
        flip_bit(first)  # the iterator ends the transaction here
        flip_bit(second, "version length")
        with pytest.raises(CommandError, match="loading its objects failed"):
            run_copy(db_address)


def make_entry(tid, size):
    return {"id": base64.b64encode(tid), "time": TimeStamp(tid).timeTime(), "size": size}


def test_the_undo_log_is_read_without_repetitions_and_values_from_extensions():
    sizes = {make_tid(4): 100, make_tid(3): "large", make_tid(2): -1, make_tid(1): 1 << 63}
    entries = [make_entry(*each) for each in sizes.items()]
    pages = [[entries[0] | {"id": "AAAAAAAAAAE="}, entries[0]], entries, []]
    found = list(read_undo_log(mock.Mock(undoLog=mock.Mock(side_effect=pages))))
    assert found == list(zip(sizes, [100, 0, 0, 0], strict=True))


def test_an_iteration_that_ends_one_tid_early_fails(db_address):
    data = bytearray(write_history(FILE, "1: 0; 2: 0").read_bytes())
    data[offsets(FILE)[-1]] ^= 0x40  # the header's tid is now beyond the end
    with serve():
        FILE.write_bytes(data)
        with pytest.raises(CommandError, match="its iteration ended"):
            run_copy(db_address)


@pytest.mark.parametrize("keeps_history", [True, False])
def test_a_server_with_relstorage_is_checked_without_its_index(keeps_history, db_address):
    pytest.importorskip("relstorage")
    options = f"keep-history {keeps_history}\n<sqlite3>\ndata-dir sqlite\n</sqlite3>"
    section = f"%import relstorage\n<relstorage>\n{options}\n</relstorage>"
    Path("relstorage.conf").write_text(section)
    copy_between(write_history(FILE, "1: 0>1>9 1 2; 2: 2- 1"), "relstorage.conf")  # with a dangling reference
    with mock.patch.object(ZeoClient, "record_iternext") as index, serve(section):
        (note,) = run_copy(db_address)
    assert "has no index" in note and not index.called


def test_a_server_inside_a_demo_storage_is_checked_by_loads(create_database):
    write_history(FILE, "1: 0; 2: 0>1 1")
    copy_prefix(address := create_database(), 1)
    with serve(client_wrapper="<demostorage>\n{}\n</demostorage>"):
        flip_bit(list_records()[-1])
        assert "--verify checks" in run_copy(address)[0]
        with pytest.raises(CommandError, match="omitted"):
            run_copy(address, verify=True)


def test_a_wrapper_around_a_demo_storage_does_not_hide_its_server(db_address):
    write_history(FILE, "1: 0>1 1")
    with serve(client_wrapper=ZLIB.format("<demostorage>\n{}\n</demostorage>")):
        flip_bit(list_records()[-1])
        with pytest.raises(CommandError, match="omitted"):
            run_copy(db_address)


@pytest.mark.timeout(60)
@pytest.mark.parametrize("case", ["new", "copied", "reconnected", "unknown to the server"])
def test_an_extension_that_zeo_cannot_send_fails_with_advice(case, db_address, wait_for):
    extension = b"cmissing_module\nName\n." if "unknown" in case else {"day": date(2020, 1, 1)}
    write_history(write_history(FILE, "1: 0", extension=extension), "2: 0")
    if case == "copied":
        copy_prefix(db_address, 1)
    with serve(), open_source("source.conf") as source, ClusterEndpoint(db_address, 30) as cluster:
        if case == "reconnected":
            connection = source.storage._server.client
            first = connection.protocol
            connection.loop.call_soon_threadsafe(first.sm_protocol.transport.abort)
            wait_for(
                lambda: connection.protocol not in (first, None) and connection.operational, "a new connection"
            )
        with pytest.raises(CommandError, match=r"extension .* plain path"):
            import_database(source, cluster)
