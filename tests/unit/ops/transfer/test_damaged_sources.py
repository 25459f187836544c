"""However a damaged Data.fs is named, a copy neither changes it nor takes the damage for its end."""

import time
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import ZEO
import ZODB
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.exporter import export_database
from raftstorage.ops.transfer.opening import open_source, open_target
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileIterator, FileStorage

from tests.unit.ops.transfer.files import append_changes, content_of, make_datafs, offsets
from tests.unit.ops.transfer.histories import copy_between

FILE, COPY = Path("Data.fs"), Path("copy.fs")
SECTION = "<filestorage>\n path Data.fs\n</filestorage>"
WRITABLE = {
    "file URI": "file://Data.fs",
    "file URI with blobs": "file://Data.fs?blobstorage_dir=blobs",
    "section": SECTION,
    "nested section": f"<zodb>\n<blobstorage>\nblob-dir blobs\n{SECTION}\n</blobstorage>\n</zodb>",
    "zconfig URI": "zconfig://{}/source.conf",
}
SPELLINGS = WRITABLE | {
    "read-only URI": "file://Data.fs?read_only=1",
    "demo URI": "demo:(zconfig://{}/source.conf)/(file://missing.fs)",
    "demo section": f"<demostorage>\n{SECTION}\n</demostorage>",
}
#: The offset of the damaged byte, given a transaction.
DAMAGE = {
    "tid": lambda each: each._tpos,
    "length": lambda each: each._tpos + 12,
    "trailing length": lambda each: each._tend + 7,
    "record": lambda each: each._pos + 31,
}


@pytest.fixture(autouse=True)
def source(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.sync", lambda: None)
    make_datafs(FILE)


def locate(spelling):
    text = SPELLINGS[spelling]
    Path("source.conf").write_text(text if "<" in text else SECTION)
    return "source.conf" if "<" in text else text.format(Path.cwd())


def flip_bit(damage, index=4):
    data = bytearray(FILE.read_bytes())
    data[DAMAGE[damage](list(FileIterator(str(FILE)))[index])] ^= 0x40
    FILE.write_bytes(data)


def leave_unfinished(size=None):
    """Append the first `size` bytes of a transaction that has voted."""
    append_changes(FILE, 50, 1)
    data, start = bytearray(FILE.read_bytes()), offsets(FILE)[-1]
    data[start + 16] = ord("c")
    FILE.write_bytes(data[: size and start + size])


def run_copy(location, **options):
    with open_source(location) as source, open_target(str(COPY)) as target:
        return export_database(source, target, **options)


@contextmanager
def serve():
    (host, port), stop = ZEO.server(path=str(FILE.absolute()), threaded=True)
    try:
        yield f"zeo://{host}:{port}"
    finally:
        stop()


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_damaged_file_is_refused_and_its_plain_path_works(spelling, damage):
    count = len(offsets(FILE))
    flip_bit(damage)
    before = FILE.read_bytes()
    for _ in ("with an index", "without"):
        with pytest.raises(CommandError, match=r"is corrupt.*plain path"):
            run_copy(locate(spelling))
        if spelling in WRITABLE and damage != "record":
            with pytest.raises(CommandError, match="is corrupt"):
                open_target(locate(spelling))
        Path("Data.fs.index").unlink(missing_ok=True)
    assert run_copy(str(FILE)).problems
    assert (FILE.read_bytes(), len(offsets(COPY))) == (before, count - 1)


@pytest.mark.parametrize("size", [10, 40, None])
@pytest.mark.parametrize("spelling", SPELLINGS)
def test_an_unfinished_transaction_is_no_damage_and_stays(spelling, size):
    run_copy(locate(spelling))
    append_changes(FILE, 20, 2)
    expected = content_of(FILE)
    leave_unfinished(size)
    before = FILE.read_bytes()
    assert not run_copy(locate(spelling), verify=True).problems
    assert (FILE.read_bytes(), content_of(COPY)) == (before, expected)


@pytest.mark.parametrize(
    ("damage", "index", "has_crashed"),
    [("length", 0, False), ("length", 4, False), ("length", 4, True), ("length", -1, False)]
    + [(damage, index, False) for damage in ("tid", "trailing length") for index in (4, -1)],
)
def test_a_copy_fails_if_a_zeo_server_ends_early(damage, index, has_crashed):
    if has_crashed:  # the server then reports a last tid that it does not have
        leave_unfinished()
    with serve() as uri:
        flip_bit(damage, index)
        for options in ({"current_only": True}, {"verify": False}):
            with pytest.raises(CommandError, match=r"its iteration ended.*plain path") as raised:
                run_copy(uri, **options)
            assert raised.value.exit_code == 1


def test_a_copy_that_had_ended_early_is_not_confirmed():
    COPY.write_bytes(FILE.read_bytes()[: offsets(FILE)[4]])
    with serve() as uri:
        flip_bit("length")
        with pytest.raises(CommandError, match="its iteration ended"):
            run_copy(uri, verify=True)


@pytest.mark.parametrize("cause", ["crash", "pack"])
def test_a_live_server_need_not_have_its_last_transaction(cause):
    if cause == "crash":
        leave_unfinished()
    else:
        with closing(FileStorage(str(FILE))) as storage:
            empty = TransactionMetaData()
            for step in (storage.tpc_begin, storage.tpc_vote, storage.tpc_finish):
                step(empty)
    with serve() as uri, open_source(uri) as source, open_target(str(COPY)) as target:
        if cause == "pack":
            source.storage.pack(time.time() + 1, wait=True)
        expected, store = content_of(FILE), target.store_transactions
        assert expected[-1][0] < source.last_tid()

        def commit_and_store(*arguments):
            with ZODB.DB(source.storage).transaction() as connection:
                connection.root.later = True
            store(*arguments)

        target.store_transactions = commit_and_store
        export_database(source, target, verify=True)
    assert content_of(COPY) == expected


@pytest.mark.parametrize("spelling", ["path", "section"])
def test_an_unfinished_transaction_of_a_target_is_copied_again(spelling):
    append_changes(FILE, 50, 1)
    COPY.write_bytes(data := bytearray(FILE.read_bytes()))
    data[offsets(FILE)[-1] + 16] = ord("c")
    FILE.write_bytes(data)
    Path("Data.fs.index").unlink()
    copy_between(COPY, FILE if spelling == "path" else locate(spelling))
    assert content_of(FILE) == content_of(COPY)


@pytest.mark.filterwarnings("ignore:demostorage option is deprecated")
@pytest.mark.parametrize("setting", ["read_only=1", "demostorage=1", "section"])
def test_create_does_not_erase_a_target_that_is_only_read(setting):
    before = FILE.read_bytes()
    Path("target.conf").write_text(SECTION.replace("path", "create true\nread-only true\npath"))
    with pytest.raises((CommandError, ValueError)):
        open_target("target.conf" if setting == "section" else f"file://Data.fs?create=1&{setting}")
    assert FILE.read_bytes() == before


def test_create_replaces_a_damaged_target_without_blobs():
    run_copy(str(FILE))
    flip_bit("length")
    copy_between(COPY, "file://Data.fs?create=1")
    assert content_of(FILE) == content_of(COPY)


@pytest.mark.parametrize("changes", ["empty.fs", "missing.fs?create=1", "missing.fs?blobstorage_dir=blobs"])
def test_a_demo_storage_without_changes_is_copied(changes):
    Path("empty.fs").touch()
    run_copy(f"demo:(file://Data.fs)/(file://{changes})")
    assert content_of(COPY) == content_of(FILE)
    assert not Path("blobs").exists()


def test_a_file_that_ends_with_the_header_of_a_committed_transaction_is_damaged():
    FILE.write_bytes(FILE.read_bytes()[: offsets(FILE)[-1] + 23])
    with pytest.raises(CommandError, match="is corrupt"):
        run_copy(locate("section"))
