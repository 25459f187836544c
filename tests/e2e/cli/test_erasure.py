"""Follows the manual's steps to erase data, and searches every copy for the erased bytes."""

import io
import os
import subprocess
from contextlib import closing

import rocksdict
import ZODB
import zstandard
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog
from ZODB.blob import Blob

from tests.support.command_helpers import raftstorage
from tests.support.commands import install_forking_command
from tests.support.manual import read_blocks

SECONDS = 120
ERASED, KEPT = {"erased record", "erased blob"}, {"kept record", "kept blob"}


def read_contents(directory):
    """Yield the bytes of each file, and the decompressed contents of backup segments and of RocksDB."""
    for path in filter(os.path.isfile, directory.rglob("*")):
        yield (data := path.read_bytes())
        if path.suffix == ".zst":
            yield zstandard.ZstdDecompressor().stream_reader(io.BytesIO(data), read_across_frames=True).read()
        elif path.name == "CURRENT" and data.startswith(b"MANIFEST"):
            options, access = rocksdict.Options(raw_mode=True), rocksdict.AccessType.read_only()
            with closing(rocksdict.Rdict(str(path.parent), options, {"default": options}, access)) as database:
                yield from database.values()


def test_the_printed_steps_erase_what_a_pack_leaves(start_cluster, tmp_path, rng):
    def find_markers(directory):
        return {name for data in read_contents(directory) for name, marker in markers.items() if marker in data}

    def open_shop(address, cache):
        return closing(ZODB.DB(ClientStorage(f"{address}/shop", blob_dir=tmp_path / cache)))

    markers = {name: rng.randbytes(24) for name in sorted(ERASED | KEPT)}
    old = start_cluster(1)
    Catalog(old.addresses).create("shop")
    with open_shop(old.addresses, "old cache") as db:
        with db.transaction() as connection:
            for name in ("erased", "kept"):
                scan = Blob(rng.randbytes(900_000) + markers[f"{name} blob"])
                connection.root()[name] = PersistentMapping(mail=markers[f"{name} record"], scan=scan)
        with db.transaction() as connection:
            del connection.root()["erased"]

    def run(steps):
        steps = steps.replace("node-1:7441", old.addresses)
        subprocess.run(["bash", "-ec", steps], cwd=tmp_path, env=environment, check=True, timeout=SECONDS)

    environment = os.environ | {"PATH": install_forking_command(tmp_path / "bin")}
    run("raftstorage backup old --all --cluster node-1:7441")
    run(*read_blocks("operations/packing.md", "One person"))
    assert find_markers(old.node_directory(0) / "log") == ERASED | KEPT
    run(read_blocks("operations/packing.md", "Erase data")[0])
    run("raftstorage backup clean --all --cluster node-1:7441; raftstorage restore clean --all --dir restored")
    with open_shop(old.addresses, "new cache") as db, db.transaction() as connection:
        assert list(connection.root()) == ["kept"]
    old.stop_all()

    assert find_markers(tmp_path / "old") == ERASED | KEPT
    assert "erased blob" in find_markers(tmp_path / "old cache")
    for directory in (old.node_directory(0), tmp_path / "clean", tmp_path / "restored"):
        assert find_markers(directory) == KEPT, directory


def test_only_the_role_for_the_whole_cluster_erases_over_tls(start_cluster, tmp_path):
    cluster = start_cluster(1, tls=True)
    authority = cluster.directory / "certs"
    for role, status in (("writer", 1), ("writer/shop", 1), ("operator", 0)):
        name = role.replace("/", "-")
        assert raftstorage("certs", "issue", f"as-{name}", "--role", role, "--dir", str(authority)).returncode == 0
        assert raftstorage("erase", cluster.addresses, "--tls", str(authority / f"as-{name}")).returncode == status
        assert (cluster.status(0, 30).first_index > 1) == (status == 0)
