"""The product destroys only what it made, or what the user asked it to destroy.

A row of the table is a use of a path, and a column is what the path already holds. Afterwards, every foreign file
must have the same checksum, mode and owner. A refusal passes. CI runs a seeded sample, and `--thorough` all cells.
"""

import hashlib
import os
import random
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import chdir, closing
from pathlib import Path

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.options import STORAGE_OPTIONS
from raftstorage.node.datadir.identity import DirectoryError, NodeDirectory
from raftstorage.ops.local import free_ports
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage

from tests.support.commands import COMMAND, ROOT
from tests.support.forks import ForkedPopen
from tests.support.ledger import run
from tests.unit.ops.safety.path_uses import PARAMETERS, USES, may_be_path

pytestmark = pytest.mark.integration

#: A user's files, with names close to the product's.
HOME = (
    "notes.txt", "lost+found/1", "snapshots/monday/Data.fs", "incoming/upload.pdf", "warm/list", "lock",
    "test-restore/result.txt", "removed-pages/page.html", "cluster.new", "tmp/report.txt", ".work/notes",
    "7/photo.jpg", "segments/a.zst", "blobs/ab/a.jpg", "sweeps/a", "epochs/a", "shop/app.py",
    "authority/.my-notes/a",
)  # fmt: skip
#: A user's files, with names that a node generates.
DECOYS = (
    "spare", "starts", "starts.tmp", "socket", "db-2026-12/CURRENT", "removed-db/a", "disposable-db-2026-12",
    "database", "database.tmp", "node.tmp", "incoming/files/a", "incoming/manifest", "warm/new",
    f"snapshots/{'a' * 32}/a", "test-restore/raftstorage-trial-1/a", "commit-hint", "newest-segment",
    "integrity.json", "before-corrupt-snapshot/a", "job-timers",
)  # fmt: skip
#: Any of these makes a directory look like a corrupt node's.
NODE_FILES = "node.json", "log/a", "db/a"
#: These directories hold the product's files too, which it may change.
SHARED_OCCUPANTS = "used node", "project"
SERVERS = "serve", "up", "browse", "follow"
SAMPLED_CELLS = 12
#: CI always runs these cells, in which the product does delete files of its own.
FIXED_CELLS = re.compile(r"serve --dir.*used node|certs withdraw.*project$|export.*create true.*mixed")


def pytest_generate_tests(metafunc):
    if "use" in metafunc.fixturenames:
        cells = {
            " ".join(f"{use.command} {use.parameter}: {use.arguments} {use.section} | {each}".split()): (use, each)
            for use in USES
            for each in use.occupants
        }
        options = metafunc.config.option
        sample = random.Random(options.seed).sample(list(cells), SAMPLED_CELLS)
        names = [name for name in cells if options.thorough or name in sample or FIXED_CELLS.match(name)]
        metafunc.parametrize(("use", "column"), [cells[name] for name in names], ids=names)


def write_files(directory, names):
    for name in names:
        (path := Path(directory, name)).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
        os.utime(path, (0, 0))  # some cleanups delete only old files


def write_blobs(storage):
    with closing(ZODB.DB(storage)) as db:
        for number in range(3):
            with db.transaction() as connection:
                connection.root()[number] = Blob(os.urandom(20))


def copy_tree(source, target):
    shutil.copytree(source, target, symlinks=True, dirs_exist_ok=True)


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    """A directory with each column's contents, and with `ours`, in a copy of which a row runs."""
    with chdir(root := tmp_path_factory.mktemp("paths")), pytest.MonkeyPatch.context() as patch:
        for directory, backup in (("ours/db", "ours/backup"), ("node", "backup")):
            write_blobs(ClientStorage(f"embedded:{directory}", blob_dir=f"caches/{directory}"))
            run("backup", backup, "--cluster", f"embedded:{directory}")
        run("export", "ours/earlier.fs", "--blob-dir", "ours/earlier", "--cluster", "embedded:ours/db")
        copy_tree("node", "offloaded")
        patch.setenv("RAFTSTORAGE_BLOB_STORE", str(root / "store"))
        run("blobs", "offload", "store", "--after", "0", "--min-size", "1", "--cluster", "embedded:offloaded")
        for ballast in list(root.rglob("spare")):
            ballast.unlink()
        Path("site").mkdir()
        write_blobs(FileStorage("site/Data.fs", blob_dir="site/blobstorage"))
        for name in ("blobstorage", "unmarked"):
            copy_tree("site/blobstorage", name)
        Path("unmarked/.layout").unlink()
        copy_tree("ours/earlier", "mixed/earlier")
        copy_tree("ours/db", "used node")
        for name in ("home", "decoys", "mixed", *SHARED_OCCUPANTS):
            write_files(name, HOME)
        write_files("decoys", DECOYS)
        write_files("used node", ["db-2026-12/CURRENT"])
        run("certs", "init", "--dir", "project")
        run("certs", "issue", "shop", "--role", "writer", "--dir", "project")
        run("backup", "keygen", "key")
        write_files(".", ["text"])
        with closing(sqlite3.connect("sqlite")) as database:
            database.execute("CREATE TABLE orders (id)")
        data = bytearray(Path(shutil.copy("site/Data.fs", ".")).read_bytes())
        data[4 + int.from_bytes(data[12:20]) + 8 + 12] ^= 1  # the length of the second transaction
        Path("damaged.fs").write_bytes(data)
    return root


def describe_file(path):
    return path.is_file() and (hashlib.sha256(path.read_bytes()).digest(), path.stat().st_mode, path.stat().st_uid)


def run_use(use, directory, place):
    """Run a row's command, or a server until it prints its first line. Returns the status and the output."""
    arguments = use.arguments.replace("ADDRESS", "127.0.0.1:PORT").replace("PORT", str(free_ports(1)[0]))
    words = [each.replace("PLACE", str(place)) for each in shlex.split(f"{use.command} {arguments}")]
    (directory / "s.conf").write_text(f"<filestorage>\n{use.section.replace('PLACE', str(place))}\n</filestorage>")
    variable = {"location": "RAFTSTORAGE_BLOB_STORE", "TMPDIR": "TMPDIR"}.get(use.parameter)
    environment = os.environ | ({variable: str(place)} if variable else {})
    with (directory / "errors").open("w") as errors:
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": errors}
        command = [sys.executable, "-m", COMMAND, *words]
        with ForkedPopen(command, cwd=directory, env=environment, encoding="utf-8", **streams) as process:
            try:
                output = process.stdout.readline() if use.command in SERVERS else process.stdout.read()
                if use.command not in SERVERS:
                    process.wait()
            finally:
                process.terminate()
            output += process.stdout.read()
    return process.returncode, output + (directory / "errors").read_text()


def test_foreign_files_survive(use, column, template, tmp_path):
    occupant, _, link = column.partition("@")
    source, place = template / occupant, tmp_path / "place"
    copy_tree(template / "ours", tmp_path)
    (copy_tree if source.is_dir() else shutil.copy)(source, place)
    (tmp_path / "link").symlink_to(place)
    files = [each for each in (place, *place.rglob("*")) if each.is_file()]
    before = {
        each: describe_file(each) for each in files if occupant not in SHARED_OCCUPANTS or not each.stat().st_mtime
    }
    status, output = run_use(use, tmp_path, tmp_path / (link or "place"))
    print(f"status {status}: {output}")
    assert not re.search("No such (option|command)|Missing (option|argument)|extra arg|Traceback", output), (
        "a bad row"
    )
    assert before
    assert [each for each in before if describe_file(each) != before[each]] == []
    shutil.rmtree(tmp_path)  # each database has a ballast file


def test_every_path_parameter_has_a_row():
    paths = {
        (command, name) for command in PARAMETERS for name in PARAMETERS[command] if may_be_path(command, name)
    }
    paths |= {
        ("shell", name) for name, each in STORAGE_OPTIONS.items() if re.search("path|directory", each.expected)
    }
    assert paths - {(use.command, use.parameter) for use in USES} == set()


def test_every_documented_name_in_a_data_directory_has_a_decoy():
    table = (ROOT / "docs/reference/formats.md").read_text().partition("## Data directory")[2].partition("##")[0]
    names = re.findall(r"`([^`/]+)/?`", "".join(re.findall(r"^\| `.*?\|", table, re.MULTILINE)))
    decoys = {each.partition("/")[0].replace("2026-12", "INDEX-TERM") for each in (*HOME, *DECOYS, *NODE_FILES)}
    assert names and set(names) <= decoys


@pytest.mark.parametrize("name", [*DECOYS, *NODE_FILES])
def test_a_node_refuses_a_new_directory_only_for_a_name_that_it_generates(name, tmp_path):
    write_files(tmp_path, HOME)
    (tmp_path / "node.tmp").touch()  # left by a killed first start
    NodeDirectory.open(tmp_path).close()
    write_files(tmp_path, [name])
    with pytest.raises(DirectoryError):
        NodeDirectory.open(tmp_path)


@pytest.mark.parametrize(
    ("command", "status"),
    [
        ("restore backup --in-place --yes --at '' --cluster embedded:db", 2),
        ("revert 0x0 --at '' --cluster embedded:db", 2),
        ("revert 0x0 --at '' --backup backup --cluster embedded:db", 2),
        ("pack --days '' --cluster embedded:db", 2),
        ("pack --time '' --cluster embedded:db", 2),
        ("backup prune backup --keep ''", 2),
        ("restore backup --in-place --yes --cluster embedded:db", 0),
        ("restore backup --at '' --cluster embedded:new", 0),
        ("backup fresh --keep '' --cluster embedded:db", 0),
        ("export earlier.fs --blob-dir earlier --since '' --cluster embedded:db", 0),
    ],
)
def test_an_empty_argument_is_refused_if_its_default_destroys_more(command, status, template, tmp_path):
    copy_tree(template / "ours", tmp_path)
    with chdir(tmp_path):
        run(*shlex.split(command), status=status)
