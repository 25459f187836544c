"""Import and export preserve every transaction, including blobs, undo and packed history, for all storage
types.
"""

from __future__ import annotations

import json
import random
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import ZEO
import ZODB
import ZODB.config
from raftstorage.ops.local import free_ports
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage
from ZODB.serialize import referencesf

from tests.support import sample_database as databases
from tests.support.command_helpers import raftstorage
from tests.support.commands import run_python
from tests.support.forks import ForkedPopen
from tests.support.polling import wait_for

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

#: Maximum memory growth during an import or export, regardless of blob size.
GROWTH = 64 << 20


@pytest.fixture
def source(disk_directory: Path, rng: random.Random) -> tuple[Path, Path]:
    """A Data.fs and its blob directory."""
    path, blobs = disk_directory / "Data.fs", disk_directory / "blobs"
    databases.fill(FileStorage(str(path), blob_dir=str(blobs)), rng)
    return path, blobs


def done(*arguments: object, status: int = 0) -> dict[str, Any]:
    """Run a command with --json, check its exit status, and return the parsed output."""
    process = raftstorage(*map(str, arguments), "--json")
    assert process.returncode == status, process.stderr
    found: dict[str, Any] = json.loads(process.stdout)
    return found


def add(storage: Any, name: str, data: bytes) -> None:
    db = ZODB.DB(storage)
    with db.transaction(note=name) as connection:
        connection.root()[name] = Blob(data)
    db.close()


# ---- Data.fs ---------------------------------------------------------------------------------------------------


def test_data_fs_with_blobs_round_trips(
    cluster: LocalCluster, disk_directory: Path, source: tuple[Path, Path], open_storage: Callable[..., Any]
) -> None:
    path, blobs = source
    out, out_blobs = disk_directory / "out.fs", disk_directory / "out-blobs"
    expected = databases.of_file(path, blobs)
    assert {each[1] for each in expected} == {" ", "p"}
    records = [record for each in expected for record in each[5]]
    assert any(record[2] is None for record in records)
    assert any(record[3] for record in records)
    count = databases.blobs_in(expected)
    assert count == databases.BLOBS
    assert done("import", path, "--blob-dir", blobs, "--cluster", cluster.addresses)["copied"]["blobs"] == count
    storage = open_storage(cluster.addresses, blob_dir=disk_directory / "cache", consistency="linearizable")
    assert databases.of_storage(storage) == expected
    report = done("export", out, "--blob-dir", out_blobs, "--cluster", cluster.addresses, "--verify")
    assert report["compared"]["blobs"] == count
    assert databases.of_file(out, out_blobs) == expected

    # Import and export incrementally, after a failover.
    cluster.kill(cluster.leader(timeout=30))
    add(FileStorage(str(path), blob_dir=str(blobs)), "new", b"new" * 100_000)
    assert done("import", path, "--blob-dir", blobs, "--cluster", cluster.addresses)["copied"]["blobs"] == 1
    assert done("export", out, "--blob-dir", out_blobs, "--cluster", cluster.addresses)["copied"]["blobs"] == 1
    assert databases.of_file(out, out_blobs) == databases.of_file(path, blobs)

    # After a pack, both files still verify against the cluster, and a new export equals the packed cluster.
    assert raftstorage("pack", "--days=0", "--cluster", cluster.addresses).returncode == 0
    assert (
        done("import", path, "--blob-dir", blobs, "--cluster", cluster.addresses, "--verify")["copied"]["blobs"]
        == 0
    )
    done("export", out, "--blob-dir", out_blobs, "--cluster", cluster.addresses, "--verify")
    packed, packed_blobs = disk_directory / "packed.fs", disk_directory / "packed-blobs"
    report = done("export", packed, "--blob-dir", packed_blobs, "--cluster", cluster.addresses, "--verify")
    assert report["compared"]["blobs"] == report["copied"]["blobs"] < count
    storage.sync()
    assert databases.of_file(packed, packed_blobs) == databases.of_storage(storage)


def test_export_killed_during_a_blob_resumes(
    single_node: LocalCluster, disk_directory: Path, source: tuple[Path, Path]
) -> None:
    path, blobs = source
    out, out_blobs = disk_directory / "out.fs", disk_directory / "out-blobs"
    done("import", path, "--blob-dir", blobs, "--cluster", single_node.addresses)
    program = (
        "import io, os, shutil, signal, sys\n"
        "copy = shutil.copyfileobj\n"
        "def dies(source, file, length=0):\n"
        f"    if not isinstance(source, io.BytesIO) and os.fstat(source.fileno()).st_size == {databases.LARGE}:\n"
        "        file.write(source.read(1 << 20)); file.flush()\n"
        "        os.kill(os.getpid(), signal.SIGKILL)\n"
        "    copy(source, file, length)\n"
        "shutil.copyfileobj = dies\n"
        "from raftstorage.ops.cli import app\n"
        "app(sys.argv[1:])"
    )
    arguments = ["export", str(out), "--blob-dir", str(out_blobs), "--cluster", single_node.addresses]
    killed = run_python("-c", program, *arguments)
    assert killed.returncode == -9
    assert not out.exists()
    (left,) = (out_blobs / "tmp").iterdir()
    assert left.stat().st_size == 1 << 20
    report = done(*arguments, "--verify")
    assert 0 < report["copied"]["transactions"] < report["compared"]["transactions"]
    assert databases.of_file(out, out_blobs) == databases.of_file(path, blobs)
    assert list((out_blobs / "tmp").iterdir()) == []


def test_large_blob_is_transferred_in_bounded_memory(single_node: LocalCluster, disk_directory: Path) -> None:
    megabytes = 128
    program = (
        "import json, sys\n"
        "from pathlib import Path\n"
        "from tests.support.blob_client import make, measured\n"
        "from tests.unit.ops.transfer.files import run_export, run_import\n"
        "import ZODB\n"
        "from ZODB.blob import Blob\n"
        "from ZODB.FileStorage import FileStorage\n"
        "base = Path(sys.argv[1])\n"
        "def more(name, megabytes):\n"
        "    make(base / 'made', megabytes)\n"
        "    db = ZODB.DB(FileStorage(str(base / 'Data.fs'), blob_dir=str(base / 'blobs')))\n"
        "    with db.transaction() as connection:\n"
        "        connection.root()[name] = blob = Blob()\n"
        "        blob.consumeFile(str(base / 'made'))\n"
        "    db.close()\n"
        "where, blobs, out_blobs = sys.argv[2], base / 'blobs', base / 'out'\n"
        "def in_():\n"
        "    assert run_import(base / 'Data.fs', where, blob_dir=blobs).compared.blobs\n"
        "def out():\n"
        "    assert run_export(base / 'out.fs', where, blob_dir=out_blobs).compared.blobs\n"
        "more('small', 1); in_(); out()\n"
        "more('large', int(sys.argv[3]))\n"
        "print(json.dumps([measured(in_), measured(out)]))\n"
    )
    found = subprocess.run(
        [sys.executable, "-c", program, str(disk_directory), single_node.addresses, str(megabytes)],
        capture_output=True,
        text=True,
        timeout=280,
    )
    assert found.returncode == 0, found.stderr
    print(found.stdout)
    for each in json.loads(found.stdout):
        assert each["growth"] < GROWTH


# ---- ZEO -------------------------------------------------------------------------------------------------------


@contextmanager
def zeo_server(path: Path, blobs: Path, directory: Path) -> Iterator[tuple[Path, Any]]:
    """Run a ZEO server, and yield its client configuration file and its address.

    It uses a subprocess, because ZEO.server would fork this process, which may have gRPC threads.
    """
    address = "127.0.0.1", free_ports(1)[0]
    (directory / "zeo-server.conf").write_text(
        f"<zeo>\n address {address[0]}:{address[1]}\n</zeo>\n"
        f"<filestorage>\n path {path}\n blob-dir {blobs}\n</filestorage>\n"
    )
    config = directory / "zeo.conf"
    config.write_text(
        f"%import ZEO\n<clientstorage>\n server {address[0]}:{address[1]}\n wait-timeout 60\n"
        f" blob-dir {directory}/zeo-cache\n</clientstorage>\n"
    )
    with ForkedPopen(
        [sys.executable, "-m", "ZEO.runzeo", "-C", str(directory / "zeo-server.conf")], cwd=directory
    ) as server:
        try:
            # A ZEO client that is refused tries again only after a second or more.
            wait_for(lambda: socket.create_connection(address), "the ZEO server", retry_on=(OSError,)).close()
            yield config, address
        finally:
            server.terminate()


def test_zeo_server_with_blobs_is_imported_while_in_use(
    single_node: LocalCluster, disk_directory: Path, source: tuple[Path, Path]
) -> None:
    path, blobs = source
    count = databases.blobs_in(databases.of_file(path, blobs))
    out, out_blobs = disk_directory / "out.fs", disk_directory / "out-blobs"
    with zeo_server(path, blobs, disk_directory) as (config, address):
        report = done("import", config, "--cluster", single_node.addresses)
        assert report["copied"]["blobs"] == report["compared"]["blobs"] == count
        add(ZEO.client(address, blob_dir=str(disk_directory / "application")), "new", b"new" * 300_000)
        report = done("import", config, "--cluster", single_node.addresses, "--verify")
        assert (report["copied"]["blobs"], report["compared"]["blobs"]) == (1, count + 1)
    done("export", out, "--blob-dir", out_blobs, "--cluster", single_node.addresses)
    assert databases.of_file(out, out_blobs) == databases.of_file(path, blobs)


def test_export_of_blobs_to_zeo_fails_with_a_clear_error(
    single_node: LocalCluster, disk_directory: Path, source: tuple[Path, Path]
) -> None:
    path, blobs = source
    done("import", path, "--blob-dir", blobs, "--cluster", single_node.addresses)
    with zeo_server(disk_directory / "target.fs", disk_directory / "target", disk_directory) as (config, _):
        process = raftstorage("export", str(config), "--cluster", single_node.addresses)
    assert process.returncode == 1
    assert "does not support blobs, but object" in process.stderr
    assert process.stderr.count("raftstorage: ") == 1


# ---- RelStorage ------------------------------------------------------------------------------------------------


#: RelStorage keeps blobs either in a shared directory or in database rows. This mark tests both.
BOTH = pytest.mark.parametrize("shared", [True, False], ids=["shared", "cache"])


@pytest.fixture
def shared() -> bool:
    return False


@pytest.fixture
def relstorage(shared: bool, disk_directory: Path) -> Callable[..., Path]:
    """Return a function that writes the configuration file of a RelStorage on SQLite."""

    def write(name: str, *, keep_history: bool = True) -> Path:
        (disk_directory / name).mkdir()
        config = disk_directory / f"{name}.conf"
        config.write_text(
            f"%import relstorage\n<relstorage>\n keep-history {str(keep_history).lower()}\n"
            f" blob-dir {disk_directory}/{name}-blobs\n shared-blob-dir {str(shared).lower()}\n"
            f"<sqlite3>\n data-dir {disk_directory}/{name}\n</sqlite3>\n</relstorage>"
        )
        return config

    return write


def opened(config: Path) -> Any:
    return ZODB.config.storageFromString(config.read_text())


def of_config(config: Path) -> list[tuple[Any, ...]]:
    storage = opened(config)
    try:
        return databases.of_storage(storage)
    finally:
        storage.close()


@BOTH
def test_a_relstorage_is_a_source(
    single_node: LocalCluster, disk_directory: Path, relstorage: Callable[..., Path], rng: random.Random
) -> None:
    """The import continues incrementally after the source is changed and packed."""
    config = relstorage("source")
    databases.fill(opened(config), rng)
    expected = of_config(config)
    report = done("import", config, "--cluster", single_node.addresses)
    assert report["copied"]["blobs"] == databases.blobs_in(expected) == databases.BLOBS
    add(opened(config), "new", b"new" * 300_000)
    assert done("import", config, "--cluster", single_node.addresses, "--verify")["copied"]["blobs"] == 1
    storage = opened(config)
    storage.pack(time.time() + 1000, referencesf)
    storage.close()
    assert of_config(config) != expected
    assert done("import", config, "--cluster", single_node.addresses, "--verify")["copied"]["transactions"] == 0
    out, out_blobs = disk_directory / "out.fs", disk_directory / "out-blobs"
    done("export", out, "--blob-dir", out_blobs, "--cluster", single_node.addresses)
    assert databases.of_file(out, out_blobs)[: len(expected)] == expected


@BOTH
def test_a_relstorage_is_a_target(
    single_node: LocalCluster, source: tuple[Path, Path], relstorage: Callable[..., Path]
) -> None:
    path, blobs = source
    config = relstorage("target")
    done("import", path, "--blob-dir", blobs, "--cluster", single_node.addresses)
    report = done("export", config, "--cluster", single_node.addresses, "--verify")
    assert report["compared"]["blobs"] == databases.BLOBS
    # RelStorage does not store the `data_txn` of undo records.
    assert databases.without_hints(of_config(config)) == databases.without_hints(databases.of_file(path, blobs))
    add(FileStorage(str(path), blob_dir=str(blobs)), "new", b"new" * 300_000)
    done("import", path, "--blob-dir", blobs, "--cluster", single_node.addresses)
    assert done("export", config, "--cluster", single_node.addresses)["copied"]["blobs"] == 1
    assert databases.without_hints(of_config(config)) == databases.without_hints(databases.of_file(path, blobs))


def test_history_free_relstorage_is_reported(
    single_node: LocalCluster, disk_directory: Path, source: tuple[Path, Path], relstorage: Callable[..., Path]
) -> None:
    path, blobs = source
    done("import", path, "--blob-dir", blobs, "--cluster", single_node.addresses)
    config = relstorage("free", keep_history=False)
    report = done("export", config, "--cluster", single_node.addresses, "--verify")
    assert "keeps no history" in report["notes"][0]
    latest = {r[0]: r for each in databases.of_file(path, blobs) for r in each[5]}
    assert {r[0]: r for each in of_config(config) for r in each[5] if r[2]} == {
        oid: (*r[:3], None, r[4]) for oid, r in latest.items() if r[2]
    }
    back = f"embedded:{disk_directory}/back"
    assert "keeps no history" in done("import", config, "--cluster", back, "--verify")["notes"][0]
    add(opened(config), "new", b"new")
    assert done("import", config, "--cluster", back, "--verify")["copied"]["blobs"] == 1


def test_truncated_description_is_reported_by_the_exit_status(
    disk_directory: Path, relstorage: Callable[..., Path]
) -> None:
    config, db_address = relstorage("long"), f"embedded:{disk_directory}/database"
    add(opened(config), "before", b"blob")
    add(opened(config), "x" * 70_000, b"blob")
    add(opened(config), "behind it", b"blob")
    (problem,) = done("import", config, "--cluster", db_address, status=3)["problems"]
    assert problem.startswith("4465 bytes at the end of the description of transaction ")
    add(opened(config), "later", b"blob")
    repeated = done("import", config, "--cluster", db_address, "--verify", status=3)
    assert (repeated["copied"]["transactions"], repeated["problems"]) == (1, [problem])
