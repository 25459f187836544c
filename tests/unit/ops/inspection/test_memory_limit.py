"""A small record cannot make `undo` or `browse` allocate more memory than their limit."""

from __future__ import annotations

import math
import pickle
import resource
import subprocess
import sys
from contextlib import contextmanager
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest
from raftstorage.ops.inspection.memory_limit import limit_memory, measure_container_room
from ZODB.utils import p64, z64

from tests.support.commits import commit
from tests.support.in_process import SECONDS
from tests.unit.node.databases import Hosting

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit")

#: Runs a command with a small allowance. RLIMIT_AS protects the machine if the command's own limit fails.
PROGRAM = """
import resource
from raftstorage.ops.cli import app
from raftstorage.ops.inspection import memory_limit
resource.setrlimit(resource.RLIMIT_AS, (8 << 30, 8 << 30))
memory_limit.MAX_MEMORY_FRACTION, memory_limit.MIN_ALLOWANCE_BYTES = 0, 200 << 20
app()
"""
COLLECTION = b"\x80\x03craftstorage.client.collections.collection\nCollection\n."
#: Each of these values needs 512 MiB.
LARGE_MEMO = pickle.NONE + pickle.LONG_BINPUT + (1 << 25).to_bytes(4, "little")
LARGE_CALL = b"cbuiltins\nbytearray\n(I%d\ntR" % (1 << 29)


@pytest.fixture
def hosting(nodes):
    with Hosting(nodes) as hosting:
        yield hosting


def store(storage, number, record, serial=z64):
    return commit(storage, {p64(number): (serial, record)})


@contextmanager
def start(*arguments):
    command = [sys.executable, "-c", PROGRAM, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.integration
def test_undo_fails_at_the_limit_and_changes_nothing(hosting):
    storage = hosting.database().storage
    first = store(storage, 1, b"\x80\x03cshop\nOrder\n.}V_trees\n" + LARGE_MEMO + b"s.")
    second = store(storage, 1, b"\x80\x03cshop\nOrder\n.}.", first)
    with start("undo", second.hex(), "--cluster", hosting.addresses) as process:
        assert "ulimit -d" in process.communicate(timeout=SECONDS)[0]
        assert process.returncode == 1
    assert hosting.storage().lastTransaction() == second


@pytest.mark.integration
def test_browse_fails_only_the_page_that_reaches_the_limit(hosting):
    storage, fetch = hosting.database().storage, build_opener(ProxyHandler({})).open
    with start("browse", "--no-open", "--cluster", hosting.addresses) as process:
        url = process.stdout.readline().strip()
        for number, value in enumerate([LARGE_MEMO, LARGE_CALL], 1):
            store(storage, number, COLLECTION + b"}V_trees\n" + value + b"s.")
            with pytest.raises(HTTPError) as failure:
                fetch(f"{url}object/{number}")
            with failure.value as page:
                assert b"ulimit -d" in page.read()
        with fetch(url) as page:
            assert page.status == 200


def test_an_existing_limit_is_kept_and_a_new_limit_is_removed():
    before = resource.getrlimit(resource.RLIMIT_DATA)
    with limit_memory():
        soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
        resource.setrlimit(resource.RLIMIT_DATA, (soft - 1, hard))
        with limit_memory():
            assert resource.getrlimit(resource.RLIMIT_DATA) == (soft - 1, hard)
    assert resource.getrlimit(resource.RLIMIT_DATA) == before


@pytest.mark.parametrize(
    ("cgroup", "files", "room"),
    [
        ("0::/", {"memory.max": "1000\n", "memory.stat": "anon 300\nfile 600\n"}, 700),
        ("0::/", {"memory.max": "max\n", "memory.stat": "anon 300\n"}, math.inf),
        ("0::/pod/app", {"pod/memory.max": "500", "pod/memory.stat": "anon 400", "pod/app/memory.max": ""}, 100),
        ("4:memory:/host", {"memory/memory.limit_in_bytes": "900", "memory/memory.stat": "total_rss 50"}, 850),
        ("0::/", {}, math.inf),
    ],
)
def test_the_room_in_a_container_is_read_from_mock_cgroup_files(tmp_path, cgroup, files, room):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()} | {"proc/self/cgroup": cgroup}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert measure_container_room(tmp_path) == room
