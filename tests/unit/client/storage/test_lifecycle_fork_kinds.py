"""Each use of an inherited database, after every kind of fork. Only a `multiprocessing` child keeps old data."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from raftstorage import client
from raftstorage.ops.cli import app
from typer.testing import CliRunner

pytestmark = pytest.mark.integration

REFUSED = "OpenedBeforeFork"
#: These methods need neither the data nor the parent's connection.
LOCAL_METHODS = {
    *("close", "detach_after_fork", "getName", "isReadOnly", "registerDB", "supportsUndo"),
    *("tpc_abort", "tpc_transaction", "tryToResolveConflict"),
}
LOCAL_MEMORY_METHODS = {"new_oid", "sortKey", "sync_for_new_connection", "temporaryDirectory", "tpc_begin"}


def run_probe(request, kind, table):
    location = "memory:"
    if kind == "cluster":
        location = request.getfixturevalue("shared_cluster").addresses
    elif kind == "embedded":
        location = "embedded:database"
    command = [sys.executable, "-P", Path(__file__).with_name("fork_probe.py"), location, table]
    done = subprocess.run(command, cwd=request.getfixturevalue("tmp_path"), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def probe(request, kind, table):
    """Return the outcome of each use, which must be the same after every kind of fork."""
    by_use = run_probe(request, kind, table)
    assert not {
        use: found for use, found in by_use.items() if any(each != found["hooks"] for each in found.values())
    }
    return {use: found["hooks"] for use, found in by_use.items()}


@pytest.mark.parametrize("kind", ["cluster", "embedded", "memory"])
def test_a_transaction_in_a_child_reads_new_data_or_fails(request, kind):
    outcomes = probe(request, kind, "transactions")
    if kind == "memory":  # its inherited connections fail immediately, even if they only share the manager
        assert outcomes.pop("own storage, inherited manager") == REFUSED
    else:
        assert outcomes.pop("own storage, inherited manager") == "own"
    assert outcomes == dict.fromkeys(outcomes, REFUSED) | {
        "close": "closed",
        "open(location)": REFUSED if kind == "memory" else "new",
        "own storage": ["own", REFUSED, "still own"],
    }


@pytest.mark.parametrize("kind", ["embedded", "memory"])
def test_every_method_of_an_inherited_storage_fails(request, kind):
    outcomes = probe(request, kind, "methods")
    assert outcomes.pop("is_connected", False) is False
    assert outcomes["loadBefore"] == REFUSED
    # A child has no active transaction, so the later steps of a commit raise StorageTransactionError.
    others = {name for name, outcome in outcomes.items() if outcome not in (REFUSED, "StorageTransactionError")}
    assert others <= LOCAL_METHODS | (LOCAL_MEMORY_METHODS if kind == "memory" else set()), outcomes


def test_only_a_direct_multiprocessing_child_keeps_loaded_objects_and_only_until_it_begins(request):
    for steps, by_kind in run_probe(request, "cluster", "boundaries").items():
        for kind, outcome in by_kind.items():
            is_direct = kind == "multiprocessing"
            value = "loaded" if not steps or (is_direct and "begin" not in steps) else REFUSED
            warnings = int(is_direct and steps not in ("", "begin"))
            assert outcome == [value, value, warnings], (steps, kind)


EARLIER_HOOK = """
import os
opened = []
os.register_at_fork(after_in_child=lambda: opened.append(client.MemoryStorage()))
from raftstorage import client

client.MemoryStorage().close()
if os.fork() == 0:
    print(len(opened[0]), flush=True)
    os._exit(0)
os.wait()
"""


def test_a_storage_that_an_earlier_fork_hook_opens_belongs_to_the_child():
    assert subprocess.check_output([sys.executable, "-c", EARLIER_HOOK], text=True) == "0\n"


EXITS_WITH_EQUAL_PID = """
import os, sys
os.getpid = lambda pid=os.getpid(): pid  # a mock of a new PID namespace, which needs privileges
from raftstorage import client

storage = client.open(sys.argv[1], cache_path="cache").storage
paths = [storage.temporaryDirectory(), "cache.lock"]
if os.fork() == 0:
    sys.exit()
print(os.wait()[1], *map(os.path.exists, paths))
storage.close()
print(*map(os.path.exists, paths))
"""


def test_a_child_with_the_pid_of_its_parent_cleans_up_nothing_at_exit(shared_cluster, tmp_path):
    command = [sys.executable, "-c", EXITS_WITH_EQUAL_PID, shared_cluster.addresses]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120)
    assert output.splitlines() == ["0 True True", "False False"]


KEEPS_BLOBS = """
import os, sys
from raftstorage import client

opened = client.BackupStorage(sys.argv[2]) if sys.argv[1] == "backup" else client.open(sys.argv[1])
directory = getattr(opened, "storage", opened).temporaryDirectory()
for end in (opened.close, list):
    if os.fork() == 0:
        end()
        sys.exit()
    assert os.wait()[1] == 0
    assert os.path.isdir(directory)
opened.close()
assert not os.path.exists(directory)
"""


@pytest.mark.parametrize("location", ["memory:", "embedded:database", "backup"])
def test_a_child_that_closes_or_exits_leaves_the_temporary_blobs_of_its_parent(location, tmp_path):
    if location == "backup":
        client.open(source := f"embedded:{tmp_path}/source").close()
        done = CliRunner().invoke(app, ["backup", str(tmp_path / "backup"), "--cluster", source])
        assert done.exit_code == 0, done.output
    subprocess.run([sys.executable, "-c", KEEPS_BLOBS, location, "backup"], cwd=tmp_path, check=True)
