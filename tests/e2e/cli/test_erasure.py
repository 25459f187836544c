"""Follows the manual's steps to erase data, and searches every copy for the erased bytes."""

import io
import os
import subprocess
from contextlib import ExitStack, closing

import rocksdict
import ZODB
import zstandard
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.local import free_ports
from ZODB.blob import Blob

from tests.support.commands import COMMAND, ForkedProcess, install_forking_command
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

    steps = "".join(read_blocks("operations/packing.md", "A pack does not erase data"))
    steps = steps.replace("node-1:7441", old.addresses).replace("s3://bucket", str(tmp_path))
    environment = os.environ | {"PATH": install_forking_command(tmp_path / "bin")}
    subprocess.run(["bash", "-ec", steps], cwd=tmp_path, env=environment, check=True, timeout=SECONDS)
    old.stop_all()
    first, second = (f"127.0.0.1:{port}" for port in free_ports(2))
    with ExitStack() as stack:
        for name, *options in (("restored", first), ("joined", second, "--join", first)):
            arguments = ["serve", "--dir", str(tmp_path / name), "--listen", *options]
            node = stack.enter_context(ForkedProcess(COMMAND, arguments, tmp_path / "nodes.log"))
            stack.callback(node.terminate)
        with open_shop(second, "new cache") as db, db.transaction() as connection:
            assert list(connection.root()) == ["kept"]

    assert find_markers(old.node_directory(0)) == find_markers(tmp_path / "all") == ERASED | KEPT
    assert "erased blob" in find_markers(tmp_path / "old cache")
    for name in ("clean", "restored", "joined"):
        assert find_markers(tmp_path / name) == KEPT, name
