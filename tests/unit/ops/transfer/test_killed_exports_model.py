"""An export that is killed at any step can be repeated, and deletes only the blobs of the export that it replaces.

The state of the files before each system call stands for a kill there. The oracle is the source: a finished target
has its transactions and blobs, as ZODB reads them, and all foreign files.
"""

import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest
import ZODB
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.exporter import export_database
from raftstorage.ops.transfer.opening import open_source, open_target
from ZODB.blob import Blob

from tests.unit.ops.transfer.files import content_of

SECTION = "<filestorage>\n path site/Data.fs\n{}</filestorage>"
TARGETS = {
    "path": "site/Data.fs",
    "URI": "file://site/Data.fs?blobstorage_dir=site/blobs",
    "section": SECTION.format("blob-dir site/blobs\n"),
    "create in a URI": "file://site/Data.fs?create=1&blobstorage_dir=site/blobs",
    "create in a wrapper": "<blobstorage>\nblob-dir site/blobs\n"
    + SECTION.format("create true\n")
    + "\n</blobstorage>",
    "create": SECTION.format("create true\nblob-dir site/blobs\n"),
    "create without a record": SECTION.format("create true\nblob-dir site/blobs\n"),
}
SYSTEM_CALLS = {"open", "unlink", "remove", "rename", "replace", "flush", "fsync", "fdatasync"}
SAMPLED_KILLS = 6


def read_files(root, pattern="*"):
    return {str(each.relative_to(root)): each.read_bytes() for each in Path(root).rglob(pattern) if each.is_file()}


def write_files(files):
    for name, data in files.items():
        Path("site", name).parent.mkdir(parents=True, exist_ok=True)
        Path("site", name).write_bytes(data)


def create_database(name, blobs=3):
    Path(name).mkdir()
    with closing(ZODB.DB(f"{name}/Data.fs", blob_dir=f"{name}/blobs")) as db:
        for number in range(blobs):
            with db.transaction() as connection:
                connection.root()[number] = Blob(f"{name} {number}".encode())


def replace_source(blobs=3):
    shutil.rmtree("source")
    create_database("source", blobs)


def export(location):
    if "<" in location:
        Path("target.conf").write_text(location)
        location = "target.conf"
    blob_dir = Path("site/blobs") if location == TARGETS["path"] else None
    with open_source("source/Data.fs", Path("source/blobs")) as source, open_target(location, blob_dir) as target:
        export_database(source, target, verify=False)


def list_killed_states(location):
    states = []

    def record_state(frame, event, function):
        if event == "c_call" and function.__name__ in SYSTEM_CALLS and not isinstance(function.__self__, str):
            state = read_files("site")
            if state not in states:
                states.append(state)

    sys.setprofile(record_state)
    try:
        export(location)
    finally:
        sys.setprofile(None)
    return states


def return_to(state):
    shutil.rmtree("site")
    write_files(state)


@pytest.fixture(autouse=True)
def source(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.sync", lambda: None)
    create_database("source")


@pytest.mark.parametrize("kind", TARGETS)
def test_a_killed_export_can_be_repeated(kind, rng, pytestconfig):
    foreign = {"blobs/.layout": b"bushy", "blobs/notes": b"a", "blobs/tmp/notes": b"b", "blobs/0x00/notes": b"c"}
    if "create" in kind:
        create_database("site")  # like the export of an older release, which recorded nothing
        foreign |= {f"blobs/other/0x0{number}.blob": b"d" for number in range(3)}
    earlier = set()
    if kind == "create":
        export(TARGETS[kind])
        earlier = set(read_files("source/blobs", "*.blob"))
        replace_source()
    write_files(foreign)
    expected = {name: data for name, data in read_files("site/blobs", "*.blob").items() if name not in earlier}
    expected |= read_files("source/blobs", "*.blob")
    states = list_killed_states(TARGETS[kind])
    for state in states if pytestconfig.option.thorough else rng.sample(states, SAMPLED_KILLS):
        print({name: len(data) for name, data in state.items()})
        return_to(state)
        if rng.random() < 0.1:
            return_to(rng.choice(list_killed_states(TARGETS[kind])))
        export(TARGETS[kind])
        assert content_of(Path("site/Data.fs")) == content_of(Path("source/Data.fs"))
        assert read_files("site/blobs", "*.blob") == expected
        assert foreign.items() <= read_files("site").items()


def test_a_kill_while_erasing_leaves_the_earlier_export_whole_or_hidden():
    Path("site").mkdir()
    replace_source(1)
    export(TARGETS["create"])
    write_files({"blobs/other/0x01.blob": b"foreign"})
    earlier = read_files("site")
    blobs = read_files("site", "*.blob")
    replace_source(0)
    for state in list_killed_states(TARGETS["create"]):
        if state.get("Data.fs") == earlier["Data.fs"]:
            assert blobs.items() <= state.items()
        elif "Data.fs" not in state:
            assert "Data.fs.index" not in state
            return_to(state)
            export(TARGETS["create"])
            assert read_files("site/blobs", "*.blob") == {"other/0x01.blob": b"foreign"}


def test_create_spares_another_copy_of_the_same_blobs_but_follows_a_move():
    Path("site").mkdir()
    export(TARGETS["create"])
    shutil.copytree("site/blobs", "weekly")
    before, changed = read_files("weekly"), TARGETS["create"].replace("site/blobs", "weekly")
    with pytest.raises(CommandError, match="already has files"):
        export(changed)
    assert read_files("weekly") == before
    assert content_of(Path("site/Data.fs")) == content_of(Path("source/Data.fs"))
    shutil.rmtree("site/blobs")
    export(changed)


@pytest.mark.parametrize("lost", ["site/Data.fs.export.blobs", "site/blobs", "site/blobs/0x00"])
def test_create_never_deletes_blobs_that_precede_its_record(lost, capsys):
    Path("site").mkdir()
    export(TARGETS["create"])
    shutil.copytree("site/blobs", "weekly")
    Path(lost).rename("elsewhere")
    before, changed = read_files("weekly", "*.blob"), TARGETS["create"].replace("site/blobs", "weekly")
    export(changed)
    for blobs in (2, 0, 1):
        replace_source(blobs)
        export(changed)
        assert read_files("weekly", "*.blob") == before | read_files("source/blobs", "*.blob")
    assert capsys.readouterr().err.count("will not delete") == 1


def test_create_erases_no_file_that_is_in_use():
    create_database("site")
    with closing(ZODB.DB("site/Data.fs")):
        before = read_files("site")
        with pytest.raises(CommandError, match="in use"):
            export(TARGETS["create"])
        assert read_files("site") == before


def test_create_leaves_the_blobs_and_the_layout_of_a_wrapper_alone():
    Path("site").mkdir()
    expected = set()
    for blobs in (1, 1, 0, 1):
        replace_source(blobs)
        export(TARGETS["create in a URI"] + "&blobstorage_layout=lawn")
        expected |= {each.name for each in Path("source").rglob("*.blob")}
        assert {each.name for each in Path("site/blobs").glob("*/*.blob")} == expected
