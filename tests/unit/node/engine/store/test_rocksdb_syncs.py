"""A node's RocksDB syncs its files as it writes them, and has the same options as an embedded one otherwise."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import closing

import pytest
from raftstorage.node.engine.store import rocksdb
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.types import EngineError

#: Counts the calls with which RocksDB waits for a part of a file.
SYNC_COUNTER = """
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int fd) { write(1, "s", 1); return 0; }
int sync_file_range(int fd, long at, long size, unsigned flags) { if (flags & 5) write(1, "s", 1); return 0; }
"""
FLUSH = """
import os, pathlib, sys
from raftstorage.node.engine.store.rocksdb import RocksStore
for name in ("server", "embedded"):
    for value_bytes in (8 << 10, 128 << 10):  # a table, and a blob file
        store = RocksStore(pathlib.Path(sys.argv[1], f"{name}{value_bytes}"), is_server=name == "server")
        store.write([("data", os.urandom(16), os.urandom(value_bytes)) for _ in range((7 << 20) // value_bytes)])
        store.flush()
        store.close()
        os.write(1, b" ")
"""


def read_options(directory):
    """Return the effective options, as RocksDB has saved them."""
    lines = max(directory.glob("OPTIONS-*")).read_text().splitlines()
    return {line.strip() for line in lines}


def test_the_options_file_changes_no_other_option(tmp_path):
    for name in ("server", "embedded"):
        with closing(RocksStore(tmp_path / name, is_server=name == "server")) as store:
            store.write([("meta", b"key", b"value")])
    server, embedded = read_options(tmp_path / "server"), read_options(tmp_path / "embedded")
    assert server - embedded == {"bytes_per_sync=1048576", "strict_bytes_per_sync=true"}
    assert embedded - server == {"bytes_per_sync=0", "strict_bytes_per_sync=false"}
    configs = {(tmp_path / name / "rocksdict-config.json").read_text() for name in ("server", "embedded")}
    assert len(configs) == 1


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler")
def test_rocksdict_really_syncs_each_mebibyte(tmp_path):
    library = tmp_path / "counter.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-o", library, "-"], input=SYNC_COUNTER.encode(), check=True)
    environment = os.environ | {"LD_PRELOAD": str(library)}
    output = subprocess.check_output([sys.executable, "-c", FLUSH, tmp_path], env=environment)
    table, blob_file, embedded_table, embedded_blob_file = map(len, output.split())
    assert table - embedded_table >= 4
    assert blob_file - embedded_blob_file >= 3  # RocksDB checks only when its write buffer is full


@pytest.mark.parametrize("contents", [None, b"", b"Corruption: \xff"], ids=["missing", "empty", "malformed"])
def test_a_bad_options_file_is_no_corruption(tmp_path, monkeypatch, contents):
    RocksStore(tmp_path / "db").close()
    files = sorted((tmp_path / "db").iterdir())
    monkeypatch.setattr(rocksdb, "_BASE_OPTIONS_DIRECTORY", tmp_path)
    if contents is not None:
        (tmp_path / "OPTIONS-000001").write_bytes(contents)
    with pytest.raises(EngineError, match="Install RaftStorage again") as raised:
        RocksStore(tmp_path / "db")
    assert not raised.value.is_corrupt
    assert sorted((tmp_path / "db").iterdir()) == files
    RocksStore(tmp_path / "db", is_server=False).close()
