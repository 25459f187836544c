"""Records and extensions are untrusted pickles. Neither nodes nor inspection commands may import or call what they
name.
"""

from __future__ import annotations

import json
import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from raftstorage.client import ClientStorage
from raftstorage.proto import storage_pb2 as pb
from ZODB.Connection import TransactionMetaData
from ZODB.utils import maxtid, p64, z64

from tests.e2e.cluster.helpers import StableCluster
from tests.support.command_helpers import raftstorage

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

#: A module that only subprocesses can import. It creates a file when it is imported or called.
TRAP = """
import os, pathlib
def spring(what):
    path = pathlib.Path(os.environ["TRAP_DIRECTORY"]) / what
    path.touch()
spring("imported")
"""

#: Pickles that call trap.spring("called"), using protocol 0's GLOBAL and protocol 4's STACK_GLOBAL.
GLOBAL = b"ctrap\nspring\n(S'called'\ntR."
STACK_GLOBAL = b"\x80\x04\x8c\x04trap\x8c\x06spring\x93(\x8c\x06calledtR."
#: Records that name the trap as their class, and as the class of a referenced object.
RECORD = b"ctrap\nspring\n." + pickle.dumps({"state": 1})
REFERENCE = b"ctrap\nspring\n.(U\x08" + p64(77) + b"ctrap\nspring\ntQ."
PICKLES = [GLOBAL, STACK_GLOBAL, GLOBAL + GLOBAL, STACK_GLOBAL + STACK_GLOBAL, RECORD, REFERENCE]


@pytest.fixture
def triggered_traps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], list[str]]:
    """Install the trap for subprocesses, and return a function that lists what triggered it."""
    modules, directory = tmp_path / "modules", tmp_path / "sprung"
    modules.mkdir()
    directory.mkdir()
    (modules / "trap.py").write_text(TRAP)
    path = os.pathsep.join(filter(None, [str(modules), os.environ.get("PYTHONPATH")]))
    monkeypatch.setenv("PYTHONPATH", path)
    monkeypatch.setenv("TRAP_DIRECTORY", str(directory))
    return lambda: sorted(entry.name for entry in directory.iterdir())


@pytest.mark.parametrize("data", [GLOBAL, STACK_GLOBAL], ids=["global", "stack_global"])
def test_the_trap_works(triggered_traps: Callable[[], list[str]], data: bytes) -> None:
    script = "import pickle, sys; pickle.loads(sys.stdin.buffer.read())"
    subprocess.run([sys.executable, "-c", script], input=data, check=True, timeout=60)
    assert triggered_traps() == ["called", "imported"]


def test_nodes_never_load_a_pickle(
    triggered_traps: Callable[[], list[str]],
    start_cluster: Callable[..., LocalCluster],
    raw: Callable[..., Any],
    wait_for: Callable[..., Any],
) -> None:
    cluster = start_cluster(kind=StableCluster)
    leader = raw(cluster.address(cluster.leader(timeout=30)))
    tids = []
    for n, data in enumerate(PICKLES):
        for serial in (z64, None):  # create, then modify
            record = pb.NewRecord(oid=p64(n + 1), base_serial=serial or tids[-1], data=data)
            transaction = pb.Transaction(extension=data, records=[record]).SerializeToString()
            identity = n.to_bytes(8, "big") + (serial or b"changed.")
            if serial:
                response = leader.ask(commit=pb.Commit(transaction_id=identity, transaction=transaction))
            else:
                assert not leader.ask(vote=pb.Vote(transaction_id=identity, transaction=transaction)).conflicts
                response = leader.ask(finish=pb.Finish(transaction_id=identity))
            tids.append(response.tid)
    # The response to a conflict contains the committed data.
    stale = pb.Transaction(records=[pb.NewRecord(oid=p64(1), base_serial=p64(5), data=GLOBAL)]).SerializeToString()
    (conflict,) = leader.ask(vote=pb.Vote(transaction_id=b"s" * 16, transaction=stale)).conflicts
    assert conflict.data == GLOBAL

    for restart in (False, True):
        if restart:  # the nodes now read from the log and the database
            for i in range(3):
                cluster.kill(i)
            cluster.start_all()
            cluster.wait_ready(60)
            wait_for(lambda: all(cluster.status(i).last_tid == tids[-1] for i in range(3)), "replicas to catch up")
        for i in range(3):
            read_everything(raw(cluster.address(i)), tids)
    follow_everything(cluster, raw, tids[-1])
    assert all(cluster.is_running(i) for i in range(3))
    assert triggered_traps() == []


def test_no_command_loads_a_pickle(triggered_traps: Callable[[], list[str]], disk_directory: Path) -> None:
    """Inspecting a database must not run code from it."""
    storage = ClientStorage(f"embedded:{disk_directory}/database")
    tids: list[bytes] = []
    for n, data in enumerate(PICKLES):
        for change in (b"", b"changed", b"changed again"):
            meta = TransactionMetaData("mallory", "hostile", data)
            storage.tpc_begin(meta)
            storage.store(p64(n), tids[-1] if change else z64, data + change, "", meta)
            storage.tpc_vote(meta)
            tids.append(storage.tpc_finish(meta))
    storage.close()

    where = ("--cluster", f"embedded:{disk_directory}/database")
    for arguments in (("log",), ("log", "--json"), ("verify", "--references"), ("log", "--oid", p64(0).hex())):
        raftstorage(*arguments, *where)
    for n in range(len(PICKLES)):
        shown = json.loads(raftstorage("show", p64(n).hex(), "--json", *where).stdout)
        assert [each["tid"] for each in shown["history"]] == [tid.hex() for tid in tids[3 * n : 3 * n + 3]][::-1]
        assert {(each["user"], each["description"]) for each in shown["history"]} == {("mallory", "hostile")}
    for tid in tids[::3]:
        assert raftstorage("show", tid.hex(), *where).returncode == 0
    for n in range(len(PICKLES)):  # modified again later, so the undo conflicts
        done = raftstorage("undo", tids[3 * n + 1].hex(), *where)
        assert done.returncode == 1
        assert "modified by a later transaction (with --resolve, the objects' classes" in done.stderr
    assert raftstorage("undo", tids[-1].hex(), *where).returncode == 0
    out, back = disk_directory / "out.fs", f"embedded:{disk_directory}/back"
    assert raftstorage("export", str(out), "--cluster", where[1], "--verify").returncode == 0
    assert raftstorage("import", str(out), "--cluster", back, "--verify").returncode == 0
    assert raftstorage("import", str(out), "--cluster", back + "-2", "--current", "--verify").returncode == 0
    assert triggered_traps() == []
    raftstorage("undo", tids[1].hex(), "--resolve", *where)  # only --resolve imports classes
    assert triggered_traps() == ["called", "imported"]


def test_object_whose_extension_names_a_missing_module_is_shown(disk_directory: Path) -> None:
    storage = ClientStorage(f"embedded:{disk_directory}/database")
    meta = TransactionMetaData("ada", "made", b"cno.such.module\nThing\n.")
    storage.tpc_begin(meta)
    storage.store(p64(1), z64, RECORD, "", meta)
    storage.tpc_vote(meta)
    storage.tpc_finish(meta)
    storage.close()
    done = raftstorage("show", p64(1).hex(), "--cluster", f"embedded:{disk_directory}/database")
    assert done.returncode == 0
    assert "ada" in done.stdout


def follow_everything(cluster: LocalCluster, raw: Callable[..., Any], last: bytes) -> None:
    """Run garbage collection and reference verification, which both extract references from pickles."""
    leader = raw(cluster.address(cluster.leader(timeout=30)))
    missing = f"object {p64(6).hex()} of transaction {last.hex()} refers to {p64(77).hex()}, which does not exist"
    unreadable = (
        "cannot check the references of 2 current records: they are not ZODB pickles "
        "(a client may be encrypting them)"
    )
    serial = z64
    # The first two records have one pickle instead of two, so garbage collection works only if they are
    # unreachable.
    for first, code, removed, problems in ((1, 3, 0, {missing, unreadable}), (3, 0, 2, {missing})):
        references = b"".join(b"U\x08" + p64(n) + b"Q" for n in range(first, len(PICKLES) + 1))
        record = pb.NewRecord(oid=z64, base_serial=serial, data=b"ctrap\nspring\n.](" + references + b"e.")
        root = pb.Transaction(records=[record]).SerializeToString()
        serial = leader.ask(commit=pb.Commit(transaction_id=b"refers to " + p64(first)[2:], transaction=root)).tid

        packed = raftstorage("pack", "--days=0", "--collect", "--json", "--cluster", cluster.addresses)
        report = json.loads(packed.stdout)
        assert (packed.returncode, report["removed_objects"], report["tid"]) == (code, removed, serial.hex())
        assert ("the references of object" in report["problem"]) == bool(code)
        verified = raftstorage("verify", "--references", "--json", "--cluster", cluster.addresses)
        found = json.loads(verified.stdout)
        assert (verified.returncode, found["differences"]) == (1, [])
        assert [(node["done"], node["error"]) for node in found["nodes"]] == [(True, "")] * 3
        assert [set(node["problems"]) for node in found["nodes"]] == [problems] * 3
    for i in range(3):
        call = pb.LoadBefore(oid=p64(6), before=maxtid, at_least=serial)
        assert raw(cluster.address(i)).ask(load_before=call).data == REFERENCE


def read_everything(session: Any, tids: list[bytes]) -> None:
    """Make every call that returns a pickle, and check that the bytes are unchanged."""
    for n, data in enumerate(PICKLES):
        oid = p64(n + 1)
        assert session.ask(load_before=pb.LoadBefore(oid=oid, before=maxtid, at_least=tids[-1])).data == data
        assert session.ask(load_serial=pb.LoadSerial(oid=oid, serial=tids[2 * n])).data == data
        history = session.ask(history=pb.History(oid=oid, size=10))
        assert [revision.extension for revision in history.revisions] == [data, data]
    transactions = session.ask(read_transactions=pb.ReadTransactions(start=z64, max_bytes=1 << 20))
    assert [t.tid for t in transactions.transactions] == tids
