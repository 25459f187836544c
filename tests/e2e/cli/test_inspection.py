"""`raftstorage log`, `show`, `undo` and `verify` on a real cluster, including failovers and corrupt data."""

from __future__ import annotations

import json
import queue
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.snapshots.install import current_database

from tests.support.commands import run_command
from tests.support.polling import wait_for

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster


def raftstorage(*arguments: str, timeout: float = 120) -> subprocess.CompletedProcess[str]:
    done = run_command(*arguments, timeout=timeout)
    print(" ".join(arguments), "->", done.returncode, done.stdout, done.stderr[-2000:])
    assert "Traceback" not in done.stderr
    return done


@pytest.fixture
def db(cluster: LocalCluster) -> Iterator[ZODB.DB]:
    db = ZODB.DB(ClientStorage(cluster.addresses))
    yield db
    db.close()


def change(db: ZODB.DB, name: str, user: str = "ada") -> str:
    """Add an object to the root, and return the tid in hex."""
    manager = transaction.TransactionManager()
    connection = db.open(manager)
    connection.root()[name] = PersistentMapping(name=name)
    manager.get().user = user
    manager.get().note(f"made {name}")
    manager.get().setExtendedInfo("request", f"/{name}")
    manager.commit()
    connection.close()
    tid: str = db.lastTransaction().hex()
    return tid


def test_the_log_and_its_filters(cluster: LocalCluster, db: ZODB.DB, nobody: str) -> None:
    tids = [change(db, f"thing {n}", "ada" if n % 2 else "grace") for n in range(6)]

    def log(*arguments: str) -> list[dict[str, Any]]:
        done = raftstorage("log", "--json", "--cluster", cluster.addresses, *arguments)
        assert done.returncode == 0
        return [json.loads(line) for line in done.stdout.splitlines()]

    every = log()
    assert [each["tid"] for each in every][:-1] == tids[::-1]
    assert every[0]["user"] == "ada"
    assert every[0]["description"] == "made thing 5"
    assert every[0]["extension"] == {"request": "/thing 5"}
    assert [each["tid"] for each in log("--user", "grace")] == tids[4::-2]
    assert [each["tid"] for each in log("-n", "2")] == tids[:-3:-1]
    assert [each["tid"] for each in log("--since", tids[1], "--until", tids[3])] == tids[3:0:-1]
    assert [each["tid"] for each in log("--since", every[3]["time"])][:3] == tids[:-4:-1]
    assert log("--until", "2000-01-01") == []
    with db.transaction() as connection:
        oid = connection.root()["thing 2"]._p_oid.hex()
    assert [each["tid"] for each in log("--oid", oid)] == [tids[2]]

    text = raftstorage("log", "-n", "1", "--cluster", cluster.addresses).stdout
    assert text.split() == [tids[5], every[0]["time"], "ada", "made", "thing", "5"]

    for arguments, code in (
        (("--since", "soon"), 2),
        (("--oid", "x"), 2),
        (("--oid", "0xffff"), 1),
        (("--cluster", nobody, "--timeout", "1"), 1),
    ):
        done = raftstorage(
            "log", *(() if "--cluster" in arguments else ("--cluster", cluster.addresses)), *arguments
        )
        assert done.returncode == code
        assert done.stderr.count("raftstorage: ") == 1


def test_log_follow_continues_after_a_failover(cluster: LocalCluster, db: ZODB.DB) -> None:
    before = change(db, "before")
    with subprocess.Popen(
        [
            sys.executable, "-u", "-m", "raftstorage.ops.cli", "log", "--follow", "--json", "-n", "1",
            "--cluster", cluster.addresses,
        ],
        stdout=subprocess.PIPE,
        text=True,
    ) as process:  # fmt: skip
        assert process.stdout is not None
        lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        reader = threading.Thread(target=lambda: [lines.put(line) for line in process.stdout or ()])
        reader.start()

        def following() -> str:
            return str(json.loads(lines.get(timeout=60))["tid"])

        try:
            assert following() == before
            tids = [change(db, f"a {n}") for n in range(3)]
            cluster.kill(cluster.leader(timeout=30))
            tids += [change(db, f"b {n}") for n in range(3)]
            assert [following() for _ in tids] == tids
        finally:
            process.kill()
            reader.join(10)


def test_objects_and_transactions_are_shown(cluster: LocalCluster, db: ZODB.DB) -> None:
    tid = change(db, "thing")
    with db.transaction() as connection:
        oid = connection.root()["thing"]._p_oid.hex()
        connection.root()["thing"]["more"] = 1

    def show(*arguments: str) -> dict[str, Any]:
        done = raftstorage("show", "--json", "--cluster", cluster.addresses, *arguments)
        assert done.returncode == 0
        found: dict[str, Any] = json.loads(done.stdout)
        return found

    found = show(tid)
    assert found["user"] == "ada"
    assert found["extension"] == {"request": "/thing"}
    assert {each["oid"]: each["class"] for each in found["records"]} == {
        "0" * 16: "persistent.mapping.PersistentMapping",
        oid: "persistent.mapping.PersistentMapping",
    }
    root = show("0")
    assert root["references"] == [{"oid": oid, "class": "persistent.mapping.PersistentMapping"}]
    assert root["history"][0]["tid"] == tid == root["tid"]
    now, then = show(oid), show(f"0x{oid}", "--at", tid)
    assert then["tid"] == tid
    assert then["next"] == now["tid"] == db.lastTransaction().hex()
    assert len(now["history"]) == 2
    assert show(oid, "--revisions", "1")["history"] == now["history"][:1]
    text = raftstorage("show", "0", "--cluster", cluster.addresses).stdout
    assert f"->  {oid}  persistent.mapping.PersistentMapping" in text
    for name, code in (("0xffff", 1), ("f" * 16, 1), ("thing", 2)):
        done = raftstorage("show", name, "--cluster", cluster.addresses)
        assert done.returncode == code
        assert done.stderr.count("raftstorage: ") == 1
    assert raftstorage("show", oid, "--at", "2000-01-01", "--cluster", cluster.addresses).returncode == 1


def test_undo_of_several_transactions_is_atomic(cluster: LocalCluster, db: ZODB.DB) -> None:
    first, second = change(db, "first"), change(db, "second")

    def names() -> set[str]:
        db.storage.sync()
        with db.transaction() as connection:
            return set(connection.root())

    where = ("--cluster", cluster.addresses)
    done = raftstorage("undo", first, *where)
    assert done.returncode == 1
    assert (
        f"nothing was undone, because transaction {first} cannot be undone: "
        "persistent.mapping.PersistentMapping 0x00: " in done.stderr
    )
    assert "modified by a later transaction" in done.stderr
    assert names() == {"first", "second"}
    last = db.lastTransaction()
    done = raftstorage("undo", first, second, "--dry-run", *where)
    assert done.returncode == 0
    assert "can be undone: 3 objects" in done.stdout
    assert f"  {'0' * 16}  changed   persistent.mapping.PersistentMapping" in done.stdout
    assert done.stdout.count("  removed   persistent.mapping.PersistentMapping") == 2
    found = json.loads(raftstorage("undo", first, second, "--dry-run", "--json", *where).stdout)
    assert found["tid"] is None
    assert sorted(each["effect"] for each in found["objects"]) == ["changed", "removed", "removed"]
    assert db.lastTransaction() == last
    done = raftstorage("undo", first, second, "--user", "grace", "--note", "not wanted", *where)
    assert done.returncode == 0
    assert names() == set()
    (line,) = raftstorage("log", "-n", "1", *where).stdout.splitlines()
    assert line.endswith("grace  not wanted")
    assert line.split()[0] in done.stdout
    redone = json.loads(raftstorage("undo", line.split()[0], "--json", *where).stdout)
    assert redone["tid"] == raftstorage("log", "--limit", "1", *where).stdout.split()[0]
    assert len(redone["objects"]) == 3
    assert names() == {"first", "second"}
    assert raftstorage("undo", "f" * 16, *where).returncode == 1
    assert raftstorage("undo", "first", *where).returncode == 2


# ---- verify ----------------------------------------------------------------------------------------------------


def verify(cluster: LocalCluster, *arguments: str) -> tuple[int, dict[str, Any]]:
    done = raftstorage("verify", "--json", "--cluster", cluster.addresses, "--timeout", "10", *arguments)
    return done.returncode, json.loads(done.stdout)


def test_intact_nodes_verify_during_writes(
    cluster: LocalCluster, db: ZODB.DB, start_writers: Callable[..., Any]
) -> None:
    tid = change(db, "thing")
    with start_writers(2, cluster.addresses, pause=0.02) as busy:
        busy.more(50)
        code, found = verify(cluster, "--tid", tid, "--references")
        assert code == 0
        assert found["tid"] == tid
        assert {node["records"] for node in found["nodes"]} == {3}
        code, found = verify(cluster)
        assert code == 0
        assert {node["records"] > 50 for node in found["nodes"]} == {True}
        busy.more(1)
    assert len({node["digest"] for node in found["nodes"]}) == 1
    db.pack()
    assert verify(cluster)[0] == 0
    cluster.kill((cluster.leader(timeout=30) + 1) % 3)
    code, found = verify(cluster)
    assert code == 1
    assert sorted(bool(node["error"]) for node in found["nodes"]) == [False, False, True]


def test_verify_identifies_a_node_with_a_corrupt_record(cluster: LocalCluster, db: ZODB.DB) -> None:
    for n in range(20):
        change(db, f"thing {n}")
    assert verify(cluster)[0] == 0
    liar = (cluster.leader(timeout=30) + 1) % 3

    def write(change_it: Callable[[bytes, bytes], bytes]) -> bytes:
        """Stop the node, modify one record on its disk, and restart it. Return the record's key."""
        cluster.stop(liar)
        directory = cluster.node_directory(liar)
        store = RocksStore(directory / current_database(directory).name)
        key, value = list(store.scan("records", b""))[-1]
        store.write([("records", key, change_it(key, value))])
        store.flush()
        store.close()
        cluster.start(liar)
        return key

    original: list[bytes] = []

    def broken(key: bytes, value: bytes) -> bytes:
        original.append(value)
        return value[:-5] + bytes([value[-5] ^ 1]) + value[-4:]

    key = write(broken)
    code, found = verify(cluster)
    assert code == 1
    (node,) = [node for node in found["nodes"] if node["problems"]]
    assert node["node_id"] == cluster.node_id(liar)
    assert node["problems"] == [
        f"object {key[:8].hex()} of transaction {key[8:].hex()}: checksum mismatch for records {key.hex()}: "
        "the stored value is corrupt"
    ]

    wait_for(lambda: (state := cluster.status(liar, 30).integrity).repairs and not state.finding, "the repair")

    # A wrong record with a valid checksum is detected only by comparison with the other nodes.
    write(lambda key, value: seal(unseal("records", key, original[0])[:-1] + b"!"))
    code, found = verify(cluster)
    assert code == 1
    assert [node["problems"] for node in found["nodes"]] == [[], [], []]
    (difference,) = found["differences"]
    assert difference.startswith("the data differs between nodes: ")
    assert str(cluster.node_id(liar)) in difference


def test_verify_lists_the_records_affected_by_a_flipped_byte(cluster: LocalCluster, db: ZODB.DB) -> None:
    """RocksDB cannot read any record in the corrupt block. All other records must still be verified."""
    with db.transaction() as connection:
        for n in range(500):
            connection.root()[str(n)] = PersistentMapping(text=f"{n:0300}")
    objects = 501
    tid = db.lastTransaction().hex()
    db.close()  # a load from the corrupt block would start the repair early
    assert verify(cluster)[0] == 0
    liar = (cluster.leader(timeout=30) + 1) % 3
    cluster.stop(liar)
    (current,) = cluster.node_directory(liar).rglob("CURRENT")
    table = max(current.parent.glob("*.sst"), key=lambda file: file.stat().st_size)
    raw = bytearray(table.read_bytes())
    raw[len(raw) // 4] ^= 1
    table.write_bytes(raw)
    cluster.start(liar)

    code, found = verify(cluster)
    assert code == 1
    (node,) = [node for node in found["nodes"] if node["problems"]]
    assert node["node_id"] == cluster.node_id(liar)
    assert (node["error"], node["digest"], node["done"]) == ("", "", True)
    # plus the root's first revision
    assert {each["records"] for each in found["nodes"] if each is not node} == {objects + 1}
    named = [problem for problem in node["problems"] if problem.startswith("object ")]
    assert 0 < len(named) < 100
    assert node["records"] == objects + 1 - len(named)
    assert all(f"of transaction {tid}: " in problem and "block checksum mismatch" in problem for problem in named)
    wait_for(lambda: (state := cluster.status(liar, 30).integrity).repairs and not state.finding, "the repair")
    text = raftstorage("verify", "--cluster", cluster.addresses)
    assert text.returncode == 0
    assert f"node {cluster.node_id(liar)} at {cluster.address(liar)}" in text.stdout
    assert text.stdout.count(": intact") == 3
    assert cluster.is_running(liar)
