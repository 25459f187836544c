"""Imports a realistic database, reads all of it while a follower is killed, and exports it unchanged.

The data is the package index that Debian and Ubuntu machines have after `apt-get update`. Each package is a
persistent object in a BTree, with a reference to each dependency.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import transaction
import ZODB
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.mapping import PersistentMapping
from ZODB.FileStorage import FileIterator, FileStorage

from tests.support.command_helpers import raftstorage
from tests.support.commands import run_python
from tests.support.forks import ForkedPopen

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

MIN_OBJECTS = 4_000
#: Number of packages in a normal run. `--thorough` uses all packages.
STANZAS = 5_000
PACKAGES_IN_TRANSACTION = 200
_NAME = re.compile(r"[a-z0-9][a-z0-9+.-]*")


class Package(Persistent):
    """A package from the index. `depends` holds the dependencies that precede it in the index."""

    def __init__(self, fields: dict[str, str]) -> None:
        self.name = fields["Package"]
        self.fields = fields
        self.depends: list[Package] = []


def read_index() -> Iterator[dict[str, str]]:
    """Yield each stanza of the package index as a dictionary."""
    fields: dict[str, str] = {}
    key = ""
    with subprocess.Popen(
        ["apt-cache", "dumpavail"], stdout=subprocess.PIPE, text=True, errors="replace"
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if not line.strip():
                if "Package" in fields:
                    yield fields
                fields = {}
            elif line[0] in " \t":
                fields[key] += "\n" + line.strip()
            else:
                key, _, value = line.partition(":")
                fields[key] = value.strip()
        if "Package" in fields:
            yield fields
    assert process.returncode == 0


def dependencies(fields: dict[str, str]) -> list[str]:
    """Return the distinct package names in the Depends field."""
    names = (_NAME.match(part.strip()) for part in re.split(r"[,|]", fields.get("Depends", "")))
    return list(dict.fromkeys(match[0] for match in names if match))


def build(path: Path, max_packages: int | None) -> int:
    """Create a Data.fs from the first `max_packages` stanzas of the index, and return its number of packages."""
    db = ZODB.DB(FileStorage(str(path)))
    manager = transaction.TransactionManager()
    connection = db.open(manager)
    root = connection.root()
    root["packages"], root["sections"] = packages, sections = OOBTree(), OOBTree()
    manager.commit()
    stanzas = islice(read_index(), max_packages)
    while chunk := list(islice(stanzas, PACKAGES_IN_TRANSACTION)):
        for fields in chunk:
            if fields["Package"] in packages:
                continue
            packages[fields["Package"]] = package = Package(fields)
            package.depends = [packages[name] for name in dependencies(fields) if name in packages]
            section = fields.get("Section", "none")
            if section not in sections:
                sections[section] = OOBTree()
            sections[section][package.name] = package
        current = manager.get()
        current.user = "archive"
        current.note(f"packages {chunk[0]['Package']} to {chunk[-1]['Package']}: größer")
        current.setExtendedInfo("chunk", len(chunk))
        manager.commit()
        connection.cacheGC()
    # Add later revisions, an undo (whose record points to earlier data) and a transaction without records.
    for package in islice(sections["python"].values(), 500):
        package.depends = [packages[name] for name in dependencies(package.fields) if name in packages]
    manager.commit()
    root["note"] = PersistentMapping(text="to be undone")
    manager.commit()
    db.undo(db.undoInfo(0, 1)[0]["id"], manager.get())
    manager.commit()
    count = len(packages)
    connection.close()
    db.close()
    return count


@pytest.fixture(scope="module")
def index(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, int]]:
    """The Data.fs of the package index, and its number of packages."""
    if shutil.which("apt-cache") is None:
        pytest.skip("no Debian package index: this system has no apt-cache")
    path = tmp_path_factory.mktemp("index") / "Data.fs"
    count = build(path, None if request.config.option.thorough else STANZAS)
    if count < MIN_OBJECTS:
        pytest.skip(f"the package index has {count} packages: run `apt-get update`")
    yield path, count
    shutil.rmtree(path.parent)


def transactions(path: Path) -> Iterator[tuple[Any, ...]]:
    """Yield the metadata and records of every transaction in a Data.fs."""
    for t in FileIterator(str(path)):
        records = [(r.oid, r.tid, r.data) for r in t]
        yield t.tid, t.status, t.user, t.description, t.extension, t.extension_bytes, records


def describe(package: Package) -> tuple[Any, ...]:
    return package.name, package.fields, [other.name for other in package.depends]


def packages_of(db: Any, on_package: Callable[[int], None] = lambda n: None) -> Iterator[tuple[Any, ...]]:
    """Yield all packages in order, with the names of their dependencies."""
    with db.transaction() as connection:
        for number, package in enumerate(connection.root()["packages"].values()):
            yield describe(package)
            on_package(number)
            if number % 5000 == 4999:
                connection.cacheMinimize()


@pytest.mark.timeout(600)
def test_package_index_is_imported_read_and_exported_unchanged(
    index: tuple[Path, int], cluster: LocalCluster, disk_directory: Path
) -> None:
    from raftstorage.client import ClientStorage

    path, count = index
    done = raftstorage("import", str(path), "--cluster", cluster.addresses)
    assert done.returncode == 0
    assert "imported: " in done.stdout
    assert "compared: " in done.stdout

    follower = (cluster.leader(timeout=30) + 1) % 3

    def kill_half_way(number: int) -> None:
        if number == count // 2:
            cluster.kill(follower)

    original = ZODB.DB(FileStorage(str(path), read_only=True))
    db = ZODB.DB(ClientStorage(cluster.addresses))
    try:
        seen = 0
        for ours, theirs in zip(packages_of(db, kill_half_way), packages_of(original), strict=True):
            assert ours == theirs
            seen += 1
    finally:
        db.close()
        original.close()
    assert seen == count >= MIN_OBJECTS
    assert not cluster.is_running(follower), "the follower should have been killed during the import"

    out = disk_directory / "out.fs"
    done = raftstorage("export", str(out), "--cluster", cluster.addresses)
    assert done.returncode == 0
    assert sorted(p.name for p in disk_directory.iterdir()) == ["cluster", "out.fs", "out.fs.position"]
    for ours, theirs in zip(transactions(out), transactions(path), strict=True):
        assert ours == theirs

    # The exported file opens as a database.
    exported = ZODB.DB(FileStorage(str(out)))
    with exported.transaction() as connection:
        assert len(connection.root()["packages"]) == count
        assert "note" not in connection.root()
    exported.close()


def small_file(path: Path) -> Path:
    db = ZODB.DB(FileStorage(str(path)))
    with db.transaction() as connection:
        connection.root()["x"] = PersistentMapping(a=1)
    db.close()
    return path


def test_import_and_export_refuse_to_overwrite_data(single_node: LocalCluster, disk_directory: Path) -> None:
    path = small_file(disk_directory / "small.fs")
    empty = raftstorage("export", str(disk_directory / "empty.fs"), "--cluster", single_node.addresses)
    assert empty.returncode == 1
    assert "is empty" in empty.stderr

    assert raftstorage("import", str(path), "--cluster", single_node.addresses).returncode == 0
    other = small_file(disk_directory / "other.fs")
    again = raftstorage("import", str(other), "--cluster", single_node.addresses)
    assert again.returncode == 2
    assert "is not empty, and is not an earlier state of" in again.stderr

    before = other.read_bytes()
    over = raftstorage("export", str(other), "--cluster", single_node.addresses)
    assert over.returncode == 2
    assert "not an earlier state of" in over.stderr
    assert other.read_bytes() == before

    out = disk_directory / "out.fs"
    assert raftstorage("export", str(out), "--cluster", single_node.addresses).returncode == 0
    assert list(transactions(out)) == list(transactions(path))


def test_unreachable_cluster_gives_a_one_line_error(disk_directory: Path, nobody: str) -> None:
    path = small_file(disk_directory / "small.fs")
    done = raftstorage("import", str(path), "--cluster", nobody, "--timeout", "1")
    assert done.returncode == 1
    assert done.stderr.count("raftstorage: ") == 1
    status = raftstorage("status", "--cluster", nobody, "--timeout", "1")
    assert status.returncode == 1
    assert "no node responds" in status.stdout


# ---- interrupted transfers -------------------------------------------------------------------------------------


def long_file(path: Path, transactions: int) -> Path:
    db = ZODB.DB(FileStorage(str(path)))
    for n in range(transactions):
        with db.transaction(note=f"number {n}") as connection:
            connection.root()[n % 50] = PersistentMapping(data="x" * 3000)
    db.close()
    return path


def test_killed_import_resumes(cluster: LocalCluster, disk_directory: Path, wait_for: Callable[..., Any]) -> None:
    from raftstorage.client import ClientStorage

    path = long_file(disk_directory / "long.fs", 1500)
    storage = ClientStorage(cluster.addresses, consistency="linearizable")
    with ForkedPopen(
        [sys.executable, "-m", "raftstorage.ops.cli", "import", str(path), "--cluster", cluster.addresses],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as process:

        def begun() -> int:
            storage.sync()
            return sum(1 for _ in storage.iterator()) if storage.lastTransaction() != b"\0" * 8 else 0

        wait_for(lambda: begun() > 20, "the first transactions to be imported", timeout=60)
        process.kill()
    count = begun()
    storage.close()
    assert 20 < count < 1501
    cluster.kill(cluster.leader(timeout=30))

    done = raftstorage("import", str(path), "--cluster", cluster.addresses, "--verify")
    assert done.returncode == 0
    # Transactions that were in flight at the kill may have been committed after the count.
    (imported,) = re.findall(r"imported: ([\d,]+) transaction", done.stdout)
    assert 0 < int(imported.replace(",", "")) <= 1501 - count
    assert "compared: 1,501 transactions" in done.stdout


def test_import_into_a_full_cluster_reports_storage_full(
    start_cluster: Callable[..., LocalCluster], disk_directory: Path
) -> None:
    path = long_file(disk_directory / "long.fs", 50)
    cluster = start_cluster(disk_reserve_bytes=1 << 60)
    done = raftstorage("import", str(path), "--cluster", cluster.addresses, "--timeout", "3")
    assert done.returncode == 1
    assert "StorageFull" in done.stderr
    assert done.stderr.count("raftstorage: ") == 1


def test_export_resumes_after_the_target_ran_out_of_space(single_node: LocalCluster, disk_directory: Path) -> None:
    path, out = long_file(disk_directory / "long.fs", 400), disk_directory / "out.fs"
    assert raftstorage("import", str(path), "--cluster", single_node.addresses).returncode == 0
    limited = (
        "import resource, signal, sys\n"
        "signal.signal(signal.SIGXFSZ, signal.SIG_IGN)\n"
        "resource.setrlimit(resource.RLIMIT_FSIZE, (500_000, 500_000))\n"
        "from raftstorage.ops.cli import app\n"
        "app(sys.argv[1:])"
    )
    done = run_python("-c", limited, "export", str(out), "--cluster", single_node.addresses)
    print(done.stderr)
    assert done.returncode == 1
    assert "File too large" in done.stderr
    assert "Traceback" not in done.stderr
    assert not out.exists()
    partial = disk_directory / "out.fs.part"
    exported_count = sum(1 for _ in FileIterator(str(partial)))
    assert 0 < exported_count < 401
    done = raftstorage("export", str(out), "--cluster", single_node.addresses)
    assert done.returncode == 0
    assert f"exported: {401 - exported_count} transaction" in done.stdout
    assert list(transactions(out)) == list(transactions(path))
    assert sorted(each.name for each in disk_directory.glob("out*")) == ["out.fs", "out.fs.position"]


def test_corruption_is_reported_by_offset_and_exit_status(single_node: LocalCluster, disk_directory: Path) -> None:
    path = long_file(disk_directory / "long.fs", 30)
    offsets = [each._tpos for each in FileIterator(str(path))]
    data = bytearray(path.read_bytes())
    data[offsets[10] : offsets[10] + 50] = bytes(50)
    path.write_bytes(data)
    done = raftstorage("import", str(path), "--cluster", single_node.addresses)
    assert done.returncode == 3
    assert "imported: 30 transactions" in done.stdout
    assert f"skipped: at {offsets[10]}: " in done.stderr
    assert done.stderr.count("skipped: ") == 1


# ---- other storages --------------------------------------------------------------------------------------------


def test_import_from_and_export_to_a_zeo_server(single_node: LocalCluster, disk_directory: Path) -> None:
    import ZEO

    path = long_file(disk_directory / "long.fs", 100)
    address, stop = ZEO.server(str(path), threaded=False)
    try:
        config = disk_directory / "zeo.conf"
        config.write_text(f"%import ZEO\n<clientstorage>\n server {address[0]}:{address[1]}\n</clientstorage>\n")
        done = raftstorage("import", str(config), "--cluster", single_node.addresses)
        assert done.returncode == 0
        assert "imported: 101 transactions" in done.stdout
        assert "compared: 101 transactions" in done.stdout
        uri = f"zeo://{address[0]}:{address[1]}?wait_timeout=10"
        assert raftstorage("import", uri, "--cluster", single_node.addresses, "--verify").returncode == 0
    finally:
        stop()

    target = disk_directory / "target.fs"
    address, stop = ZEO.server(str(target), threaded=False)
    try:
        done = raftstorage("export", f"zeo://{address[0]}:{address[1]}", "--cluster", single_node.addresses)
        assert done.returncode == 0
    finally:
        stop()
    assert list(transactions(target)) == list(transactions(path))
