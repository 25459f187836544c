"""Records what a release leaves while it runs: `python -m tests.campaigns.upgrades.samples COMMIT`.

The samples are a killed node with its client's caches, an export, and a secondary site with its primary. The
release runs from the git history, with this environment's packages. One sample for each format is enough.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from pathlib import Path

import typer

from tests.campaigns.upgrades.processes import MixedCluster
from tests.released.samples import archive_directories
from tests.support.membership import eventually
from tests.support.released import DATA, Release, software

#: The feature level of the first release with `follow`.
FIRST_LEVEL_WITH_SITES = 10
COMMAND = "from raftstorage.ops.cli import app; app()"
#: Uses only what every release has. Prints the database's transactions, as `samples.list_contents` does.
WRITER = """
import hashlib, json, pathlib, sys, tempfile, transaction, ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from ZODB.blob import Blob, is_blob_record

address, blob_dir, cache_path, name = sys.argv[1:]
storage = ClientStorage(address, blob_dir=blob_dir, cache_path=cache_path)
if name == "first":  # later feature levels record more about a copy of a packed history
    with tempfile.TemporaryDirectory() as directory:
        source = ZODB.DB(f"{directory}/Data.fs")
        for number in range(3):
            with source.transaction() as connection:
                connection.root()[number] = PersistentMapping()
        source.pack()
        storage.copyTransactionsFrom(source.storage)
        source.close()
db = ZODB.DB(storage)
root = db.open().root()

def commit(**values):
    root.update(values)
    transaction.commit()

commit(garbage=PersistentMapping(name=name), picture=Blob(name.encode() * 300_000))
commit(garbage=None)
db.pack()
commit(large=[PersistentMapping(text=f"{name} {number}" * 400) for number in range(400)])
commit(undone=name)
db.undo(db.undoLog(0, 1)[0]["id"])
transaction.commit()
commit(name=name, icon=Blob(name.encode()))

def describe(record):
    row = [record.oid.hex(), None if record.data is None else hashlib.sha256(record.data).hexdigest()]
    if record.data is not None and is_blob_record(record.data):
        path = pathlib.Path(db.storage.loadBlob(record.oid, record.tid))
        row.append(hashlib.sha256(path.read_bytes()).hexdigest())
    return row

def describe_transaction(each):
    return [each.tid.hex(), each.user.decode(), each.description.decode(), {}, sorted(map(describe, each))]

print(json.dumps(list(map(describe_transaction, db.storage.iterator()))))
db.close()
"""


def _run(release: Release, *arguments: object) -> str:
    command = [release.python, *map(str, arguments)]
    return subprocess.check_output(command, env=release.add_to_environment(), text=True)


def _write(release: Release, cluster: MixedCluster, caches: Path, name: str) -> str:
    eventually(lambda: cluster.status(0).level == release.level(), "the release's feature level")
    caches.mkdir(exist_ok=True)
    return _run(release, "-c", WRITER, cluster.addresses, caches / "blobs", caches / "records", name)


def _write_killed_node(release: Release, home: Path) -> None:
    """Leave a copy of a frozen node, which equals a killed node, and the database of the node's clean stop."""
    with MixedCluster(release, nodes=1, directory=home / "stopped") as cluster:
        _write(release, cluster, home / "killed-caches", "first")
        (export := home / "killed-export").mkdir()
        arguments = "export", export / "Data.fs", "--blob-dir", export / "blobs", "--cluster", cluster.addresses
        _run(release, "-c", COMMAND, *arguments)
        (home / "killed.json").write_text(_write(release, cluster, home / "killed-caches", "second"))
        cluster.pause(0)
        shutil.copytree(home / "stopped", home / "killed")
        cluster.resume(0)
    (home / "stopped/node-1/db").rename(home / "killed/stopped-db")
    shutil.rmtree(home / "stopped")


def _write_sites(release: Release, home: Path) -> None:
    with (
        MixedCluster(release, nodes=1, directory=home / "sites/primary") as primary,
        MixedCluster(release, nodes=1, directory=home / "sites/secondary") as secondary,
        tempfile.TemporaryDirectory() as caches,
    ):
        contents = _write(release, primary, Path(caches), "first")
        last_tid = bytes.fromhex(json.loads(contents)[-1][0])
        command = [
            release.python,
            "-c",
            COMMAND,
            "follow",
            primary.addresses,
            "--cluster",
            secondary.addresses,
        ]
        with subprocess.Popen(command, env=release.add_to_environment()) as follower:
            try:
                eventually(lambda: secondary.status(0).last_tid == last_tid, "the secondary site")
            finally:
                follower.terminate()


def main(commit: str) -> None:
    """COMMIT is the name of the release's directory in tests/released."""
    release = software(commit)
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        _write_killed_node(release, home)
        if release.level() >= FIRST_LEVEL_WITH_SITES:
            _write_sites(release, home)
        archive_directories(home)
        shutil.copytree(home, DATA / commit, dirs_exist_ok=True)


if __name__ == "__main__":
    typer.run(main)
