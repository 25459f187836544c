"""The client process of `features.py`: `features_client.py SYSTEM ADDRESS DIRECTORY OBJECTS SEED`.

Each line of input names an operation, and is answered with its elapsed and CPU seconds as a JSON list. An
operation is a generator that prepares, yields `START`, and then does the measured work. It may then yield `STOP`,
and a result that must be the same in every system. This file imports nothing from the repository, so that it runs
in the environment of any release.
"""

from __future__ import annotations

import gc
import hashlib
import json
import random
import resource
import sqlite3
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cached_property, partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import transaction
import ZEO
import ZODB
from BTrees.IOBTree import IOBTree
from persistent import Persistent
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_objects
from raftstorage.client.collections import Collection, above
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage

CLUSTER, ZEO_SERVER, EMBEDDED, FILE, SQLITE = "cluster", "zeo", "embedded", "file", "sqlite"
#: The systems that have each interface.
INTERFACES = {
    "db": (CLUSTER, ZEO_SERVER, EMBEDDED, FILE),
    "open": (CLUSTER, ZEO_SERVER, EMBEDDED, SQLITE),
    "command": (CLUSTER, ZEO_SERVER, EMBEDDED, FILE),
}
#: Below this number of objects, the operations that do not depend on it shrink too, for the smoke test.
FULL_SIZE_OBJECTS = 5000
OBJECTS_PER_COMMIT, THREADS, MEMBERS_PER_CUSTOMER, REGIONS, WORDS = 500, 8, 20, 12, 5000
PROGRAMS = Path(sys.executable).parent
#: Arguments of `find`. Our commands verify blobs, and those of ZODB do not.
CHECKSUM_FILES = "-type f -exec cksum {} +"

START = STOP = None
Steps = Iterator[Any]
#: Libraries draw from the global generator, which would give each system other data.
rng = random.Random()


class Operation(NamedTuple):
    """`needs` names the earlier operations whose data `run` uses."""

    run: Callable[[Client], Steps]
    needs: tuple[str, ...]
    systems: tuple[str, ...]


#: All operations, in the order in which they run. A name begins with its interface.
OPERATIONS: dict[str, Operation] = {}


def operation(*needs: str, has_peer: bool = True) -> Callable[[Callable[[Client], Steps]], None]:
    def register(run: Callable[[Client], Steps]) -> None:
        interface, _, name = run.__name__.partition("_")
        systems = INTERFACES[interface] if has_peer else (CLUSTER, EMBEDDED)
        OPERATIONS[f"{interface}.{name}"] = Operation(run, needs, systems)

    return register


class Client:
    """The open database of one system. `address` is that of the servers, and `files` has the peer's Data.fs."""

    def __init__(self, system: str, address: str, directory: Path, objects: int) -> None:
        self.system, self.directory, self.objects = system, directory, objects
        self.address = f"embedded:{directory}/embedded" if system == EMBEDDED else address
        self.files = directory / "zeo"
        self.files.mkdir(exist_ok=True)
        self.db: Any = None
        self.root: Any = None

    def scale(self, count: int) -> int:
        return max(1, count * min(self.objects, FULL_SIZE_OBJECTS) // FULL_SIZE_OBJECTS)

    def sample_keys(self, count: int) -> list[int]:
        return rng.sample(range(self.objects), self.scale(count))

    def open_storage(self) -> Any:
        if self.system == FILE:
            return FileStorage(str(self.files / "Data.fs"), blob_dir=str(self.files / "blobs"))
        blob_dir = tempfile.mkdtemp(dir=self.directory)
        if self.system == ZEO_SERVER:
            host, port = self.address.split(":")
            return ZEO.client((host, int(port)), blob_dir=blob_dir, cache_size=64 << 20)
        return ClientStorage(self.address, blob_dir=blob_dir, warm_start=False)

    def reopen(self) -> Any:
        """Open `ZODB.DB` with empty caches, and return the root."""
        self.close()
        self.db = ZODB.DB(self.open_storage(), pool_size=THREADS + 1)
        self.root = self.db.open().root()
        return self.root

    def reopen_orders(self) -> IndexedOrders | SqlOrders:
        """Open the orders with empty caches."""
        self.close()
        if self.system == SQLITE:
            self.db = sqlite3.connect(self.directory / "orders.sqlite")
            return SqlOrders(self.db)
        self.db = open_objects(self.open_storage())
        return IndexedOrders(self.db)

    def close(self) -> None:
        transaction.abort()
        if self.db is not None:
            self.db.close()
        self.db = self.root = None

    def run_command(self, ours: list[Any], peers: list[Any] | None = None) -> Steps:
        """Measure a `raftstorage` command, or else the peer's program."""
        self.close()
        is_ours = peers is None or self.system in (CLUSTER, EMBEDDED)
        yield START
        self.call([sys.executable, "-m", "raftstorage.ops.cli", *ours] if is_ours else peers)

    def call(self, command: Any) -> None:
        done = subprocess.run(command, cwd=self.directory, capture_output=True, check=False)
        if done.returncode:
            raise RuntimeError(f"{command} exited with {done.returncode}: {done.stderr[-2000:].decode()}")

    def convert(self, source: str, destination: str) -> list[Any]:
        """Return the command that copies the FileStorage in one subdirectory to another."""
        (self.directory / destination).mkdir(exist_ok=True)
        section = "<filestorage {0}>\npath {1}/Data.fs\nblob-dir {1}/blobs\nread-only {2}\n</filestorage>\n".format
        path = self.directory / "convert.conf"
        path.write_text(section("source", source, True) + section("destination", destination, False))
        return [PROGRAMS / "zodbconvert", path]

    @cached_property
    def cluster(self) -> list[str]:
        return ["--cluster", self.address]


# ---- ZODB.DB ---------------------------------------------------------------------------------------------


def create_item(number: int) -> Any:
    return PersistentMapping(number=number, text=rng.randbytes(rng.randrange(50, 250)).hex())


def sum_numbers(tree: Any) -> int:
    return sum(item["number"] for item in tree.values())


def read_blobs(root: Any) -> Iterator[bytes]:
    for blob in root["blobs"].values():
        with blob.open() as file:
            yield file.read()


def count_records(storage: Any) -> int:
    return sum(len({record.oid for record in each}) for each in storage.iterator())


def list_descriptions(entries: list[Any]) -> list[str]:
    assert entries
    return [entry["description"] for entry in entries]


def undo_latest(client: Client) -> Steps:
    client.reopen()
    yield START
    client.db.undo(client.db.undoLog(0, 1)[0]["id"])
    transaction.commit()
    yield STOP
    root = client.reopen()
    yield sorted(root), sum_numbers(root.get("tree", {}))


@operation()
def db_load(client: Client) -> Steps:
    tree = client.reopen()["tree"] = IOBTree()
    yield START
    for number in range(client.objects):
        tree[number] = create_item(number)
        if (number + 1) % OBJECTS_PER_COMMIT == 0:
            transaction.commit()
    transaction.commit()
    yield STOP
    yield len(client.reopen()["tree"])


@operation()
def db_small_commits(client: Client) -> Steps:
    hot = client.reopen()["hot"] = create_item(0)
    yield START
    for number in range(client.scale(500)):
        hot["number"] = number
        transaction.get().note(f"edit {number}")
        transaction.commit()
    yield STOP
    yield client.reopen()["hot"]["number"]


@operation()
def db_threads(client: Client) -> Steps:
    def commit_repeatedly(thread: int) -> None:
        for number in range(client.scale(100)):
            with client.db.transaction() as connection:
                connection.root()["own"][thread]["number"] = number

    client.reopen()["own"] = [create_item(0) for _ in range(THREADS)]
    transaction.commit()
    yield START
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(commit_repeatedly, range(THREADS)))
    yield STOP
    yield [item["number"] for item in client.reopen()["own"]]


@operation()
def db_empty_transactions(client: Client) -> Steps:
    client.reopen()
    yield START
    for _ in range(client.scale(1000)):
        transaction.begin()
        transaction.commit()


@operation("db.load")
def db_savepoints(client: Client) -> Steps:
    """Change half of the objects in one transaction. They are loaded first, because `db_scan` measures that."""
    root = client.reopen()
    root["old"] = client.db.lastTransaction()
    items = list(root["tree"].values())[::2]
    for item in items:
        item._p_activate()
    yield START
    for count, item in enumerate(items, 1):
        item["number"] += 1
        if count % 5000 == 0:
            transaction.savepoint(optimistic=True)
    transaction.commit()
    yield STOP
    yield sum_numbers(client.reopen()["tree"])


@operation()
def db_write_blobs(client: Client) -> Steps:
    root = client.reopen()
    contents = [rng.randbytes(rng.randrange(1000, 40_000)) for _ in range(client.scale(200))]
    yield START
    root["blobs"] = PersistentMapping(enumerate(map(Blob, contents)))
    transaction.commit()
    yield STOP
    assert list(read_blobs(client.reopen())) == contents


@operation("db.write_blobs")
def db_cold_blobs(client: Client) -> Steps:
    root = client.reopen()
    yield START
    contents = list(read_blobs(root))
    yield STOP
    yield list(map(zlib.crc32, contents))


@operation("db.write_blobs")
def db_cached_blobs(client: Client) -> Steps:
    expected = list(read_blobs(client.reopen()))
    yield START
    for _ in range(10):
        contents = list(read_blobs(client.root))
    yield STOP
    assert contents == expected


@operation()
def db_write_large_blob(client: Client) -> Steps:
    blob = client.reopen()["large"] = Blob()
    with blob.open("w") as file:
        for _ in range(client.scale(200)):
            file.write(rng.randbytes(1_000_000))
    yield START
    transaction.commit()


@operation("db.write_large_blob")
def db_cold_large_blob(client: Client) -> Steps:
    root = client.reopen()
    yield START
    with root["large"].open() as file:
        while file.read(1 << 20):  # FileStorage has read nothing when the file opens
            pass
        yield STOP
        file.seek(0)
        yield hashlib.file_digest(file, "sha256").hexdigest()


@operation("db.small_commits")
def db_history(client: Client) -> Steps:
    oid = client.reopen()["hot"]._p_oid
    yield START
    for _ in range(20):
        entries = client.db.history(oid, 500)
    yield STOP
    yield list_descriptions(entries)


@operation("db.small_commits")
def db_undo_log(client: Client) -> Steps:
    client.reopen()
    yield START
    for _ in range(client.scale(100)):
        entries = client.db.undoLog(0, 20)
    yield STOP
    yield list_descriptions(entries)


@operation("db.small_commits")
def db_undo_info(client: Client) -> Steps:
    client.reopen()
    yield START
    for _ in range(10):
        entries = client.db.undoInfo(0, 20, {"description": b"edit 0"})
    yield STOP
    yield list_descriptions(entries)


@operation("db.load")
def db_reopen(client: Client) -> Steps:
    client.reopen()
    yield START
    client.reopen()


@operation("db.savepoints")
def db_scan(client: Client) -> Steps:
    root = client.reopen()
    yield START
    total = sum_numbers(root["tree"])
    yield STOP
    yield total


@operation("db.savepoints")
def db_historical_scan(client: Client) -> Steps:
    at = client.reopen()["old"]
    yield START
    with closing(client.db.open(transaction.TransactionManager(), at=at)) as connection:
        total = sum_numbers(connection.root()["tree"])
    yield STOP
    assert total == sum(range(client.objects))


@operation("db.load")
def db_random_loads(client: Client) -> Steps:
    tree = client.reopen()["tree"]
    yield START
    numbers = [tree[key]["number"] for key in client.sample_keys(2000)]
    yield STOP
    yield sum(numbers)


@operation("db.load")
def db_iterator(client: Client) -> Steps:
    client.reopen()
    yield START
    count = count_records(client.db.storage)
    yield STOP
    yield count


@operation("db.load")
def db_record_iternext(client: Client) -> Steps:
    client.reopen()
    yield START
    position = None
    for _ in range(client.scale(2000)):
        *_, data, position = client.db.storage.record_iternext(position)
        assert data


@operation("db.load")
def db_export_file(client: Client) -> Steps:
    root = client.reopen()
    yield START
    root._p_jar.exportFile(root["tree"]._p_oid, str(client.directory / "tree.zexp")).close()
    yield STOP
    yield (client.directory / "tree.zexp").stat().st_size


# ---- commands, on the data of ZODB.DB ----------------------------------------------------------------------


@operation("db.load", has_peer=False)
def command_status(client: Client) -> Steps:
    return client.run_command(["status", *client.cluster])


@operation("db.load")
def command_log(client: Client) -> Steps:
    return client.run_command(["log", *client.cluster], [PROGRAMS / "fstail", "-n", "20", "zeo/Data.fs"])


@operation("db.load", has_peer=False)
def command_show(client: Client) -> Steps:
    return client.run_command(["show", "0x1", *client.cluster])


@operation("db.load")
def command_sizes(client: Client) -> Steps:
    analyze = [sys.executable, "-m", "ZODB.scripts.analyze", "zeo/Data.fs"]
    return client.run_command(["show", "--sizes", *client.cluster], analyze)


@operation("db.load")
def command_verify(client: Client) -> Steps:
    script = f'"$0" -m ZODB.scripts.fstest zeo/Data.fs && find zeo/blobs {CHECKSUM_FILES}'
    return client.run_command(["verify", *client.cluster], ["sh", "-c", script, sys.executable])


@operation("db.load")
def command_backup(client: Client) -> Steps:
    (client.directory / "repozo").mkdir()
    script = '"$0" -B -F -z -r repozo -f zeo/Data.fs && cp -a zeo/blobs repozo && sync -f repozo'
    peers = ["sh", "-c", script, PROGRAMS / "repozo"]
    yield from client.run_command(["backup", "./backup", *client.cluster], peers)
    yield STOP
    # Otherwise the later pack would stop at the backup's position.
    list(client.run_command(["unsubscribe", client.directory / "backup", *client.cluster], ["true"]))


@operation("command.backup")
def command_verify_backup(client: Client) -> Steps:
    script = f'"$0" -V -r repozo && find repozo/blobs {CHECKSUM_FILES}'
    return client.run_command(["backup", "verify", "./backup"], ["sh", "-c", script, PROGRAMS / "repozo"])


@operation("command.backup")
def command_restore(client: Client) -> Steps:
    script = 'mkdir restored && "$0" -R -r repozo -o restored/Data.fs && cp -a repozo/blobs restored && sync -f .'
    return client.run_command(
        ["restore", "./backup", "--dir", "restored"], ["sh", "-c", script, PROGRAMS / "repozo"]
    )


@operation("db.load")
def command_export(client: Client) -> Steps:
    ours = ["export", "exported/Data.fs", "--blob-dir", "exported/blobs", *client.cluster]
    yield from client.run_command(ours, client.convert("zeo", "exported"))
    yield STOP
    with closing(FileStorage(str(client.directory / "exported/Data.fs"), read_only=True)) as exported:
        yield count_records(exported), len(list(client.directory.glob("exported/blobs/**/*.blob")))


@operation("command.export")
def command_import(client: Client) -> Steps:
    target = f"{client.address}/imported" if client.system == CLUSTER else "embedded:./copy"
    if client.system == CLUSTER:
        list(client.run_command(["database", "create", "imported", *client.cluster]))
    ours = ["import", "exported/Data.fs", "--blob-dir", "exported/blobs", "--cluster", target]
    return client.run_command(ours, client.convert("exported", "imported"))


@operation("db.load", has_peer=False)
def command_undo(client: Client) -> Steps:
    client.reopen()["undone"] = True
    transaction.commit()
    return client.run_command(["undo", client.db.lastTransaction().hex(), *client.cluster])


@operation("db.load", has_peer=False)
def command_pack_dry_run(client: Client) -> Steps:
    return client.run_command(["pack", "--days", "0", "--dry-run", *client.cluster])


# ---- operations of ZODB.DB that leave garbage, and the pack ------------------------------------------------


@operation("db.export_file")
def db_import_file(client: Client) -> Steps:
    root = client.reopen()
    yield START
    root["imported"] = root._p_jar.importFile(str(client.directory / "tree.zexp"))
    transaction.commit()
    yield STOP
    yield sum_numbers(client.reopen()["imported"])


@operation()
def db_large_commit(client: Client) -> Steps:
    client.reopen()["copy"] = IOBTree({number: create_item(number) for number in range(client.objects)})
    yield START
    transaction.commit()
    yield STOP
    yield len(client.reopen()["copy"])


@operation("db.large_commit")
def db_undo(client: Client) -> Steps:
    return undo_latest(client)


@operation("db.savepoints", "db.undo")
def db_pack(client: Client) -> Steps:
    client.reopen()
    yield START
    client.db.storage.pack(time.time(), ZODB.serialize.referencesf)
    yield STOP
    client.reopen()
    yield count_records(client.db.storage)


@operation("db.load")
def db_undo_changes(client: Client) -> Steps:
    """Undo changes to half of the objects. `db_undo` undoes the creation of objects."""
    for item in list(client.reopen()["tree"].values())[::2]:
        item["number"] += 1
    transaction.commit()
    return undo_latest(client)


# ---- open() and collections --------------------------------------------------------------------------------


class Order(Persistent):  # type: ignore[misc]
    def __init__(self, number: int, customer: int, region: int, total: int, title: str) -> None:
        self.number, self.customer, self.region, self.total, self.title = number, customer, region, total, title


class IndexedOrders:
    """Orders in a collection. Each method is one transaction."""

    def __init__(self, db: Any) -> None:
        self._db = db

    def _run(self, work: Callable[[Any], Any]) -> Any:
        with self._db.transaction() as connection:
            return work(connection.root["orders"])

    def create(self) -> None:
        with self._db.transaction() as connection:
            connection.root["orders"] = Collection(
                Order, key="number", indexes=["customer", "total"], text=["title"]
            )

    def add(self, rows: list[Any]) -> None:
        self._run(lambda orders: orders.update(Order(*row) for row in rows))

    def get(self, number: int) -> Any:
        return self._run(lambda orders: orders[number].title)

    def find(self, customer: int) -> Any:
        return self._run(lambda orders: [each.title for each in orders.find(customer=customer)])

    def find_top(self, total: int) -> Any:
        return self._run(
            lambda orders: [each.title for each in orders.find(total=above(total)).order_by("total")[:20]]
        )

    def sum_by_region(self) -> Any:
        return self._run(lambda orders: sorted(orders.find().group_by("region").sum("total").items()))

    def search(self, word: str) -> Any:
        return self._run(lambda orders: [each.title for each in orders.search(word)[:20]])

    def change(self, number: int) -> None:
        self._run(lambda orders: setattr(orders[number], "total", rng.randrange(10_000)))

    def delete(self, customer: int) -> None:
        self._run(lambda orders: orders.find(customer=customer).delete())


class SqlOrders:
    """The methods of `IndexedOrders` in SQLite, which also syncs each commit."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")

    def _run(self, statement: str, *values: object) -> Any:
        with self._db:
            return self._db.execute(statement, values).fetchall()

    def _select_titles(self, statement: str, value: object) -> list[str]:
        return [title for (title,) in self._run(statement, value)]

    def create(self) -> None:
        self._db.executescript("""
            CREATE TABLE orders (number INTEGER PRIMARY KEY, customer, region, total, title);
            CREATE INDEX customers ON orders (customer);
            CREATE INDEX totals ON orders (total);
            CREATE VIRTUAL TABLE titles USING fts5 (title);
        """)

    def add(self, rows: list[Any]) -> None:
        with self._db:
            self._db.executemany("INSERT INTO orders VALUES (?, ?, ?, ?, ?)", rows)
            self._db.executemany(
                "INSERT INTO titles (rowid, title) VALUES (?, ?)", [(row[0], row[-1]) for row in rows]
            )

    def get(self, number: int) -> Any:
        return self._select_titles("SELECT title FROM orders WHERE number = ?", number)[0]

    def find(self, customer: int) -> Any:
        return self._select_titles("SELECT title FROM orders WHERE customer = ?", customer)

    def find_top(self, total: int) -> Any:
        return self._select_titles("SELECT title FROM orders WHERE total > ? ORDER BY total LIMIT 20", total)

    def sum_by_region(self) -> Any:
        return self._run("SELECT region, sum(total) FROM orders GROUP BY region ORDER BY region")

    def search(self, word: str) -> Any:
        return self._select_titles("SELECT title FROM titles WHERE titles MATCH ? ORDER BY rank LIMIT 20", word)

    def change(self, number: int) -> None:
        self._run("UPDATE orders SET total = ? WHERE number = ?", rng.randrange(10_000), number)

    def delete(self, customer: int) -> None:
        self._db.execute(
            "DELETE FROM titles WHERE rowid IN (SELECT number FROM orders WHERE customer = ?)", [customer]
        )
        self._run("DELETE FROM orders WHERE customer = ?", customer)


def choose_word() -> str:
    return f"word{rng.randrange(WORDS)}"


def choose_customer(client: Client) -> int:
    return rng.randrange(client.objects) // MEMBERS_PER_CUSTOMER


def repeat_query(
    client: Client, method: str, count: int, choose: Callable[[], object], summarize: Callable[[Any], Any] = sorted
) -> Steps:
    """`summarize` returns the part of an answer that is the same in every system."""
    query = getattr(client.reopen_orders(), method)
    yield START
    answers = [query(choose()) for _ in range(client.scale(count))]
    yield STOP
    yield list(map(summarize, answers))


def repeat_change(client: Client, method: str, count: int, choose: Callable[[], object]) -> Steps:
    change = getattr(client.reopen_orders(), method)
    yield START
    for _ in range(client.scale(count)):
        change(choose())
    yield STOP
    yield client.reopen_orders().sum_by_region()


@operation()
def open_load(client: Client) -> Steps:
    def create_row(number: int) -> Any:
        title = " ".join(choose_word() for _ in range(4))
        return number, choose_customer(client), rng.randrange(REGIONS), rng.randrange(10_000), title

    orders = client.reopen_orders()
    orders.create()
    rows = iter([create_row(number) for number in range(client.objects)])
    yield START
    while batch := list(islice(rows, 10 * OBJECTS_PER_COMMIT)):
        orders.add(batch)
    yield STOP
    yield client.reopen_orders().sum_by_region()


@operation("open.load")
def open_lookups(client: Client) -> Steps:
    return repeat_query(client, "get", 1000, partial(rng.randrange, client.objects), str)


@operation("open.load")
def open_finds(client: Client) -> Steps:
    return repeat_query(client, "find", 300, partial(choose_customer, client))


@operation("open.load")
def open_ranges(client: Client) -> Steps:
    return repeat_query(client, "find_top", 100, partial(rng.randrange, 10_000))


@operation("open.load")
def open_searches(client: Client) -> Steps:
    return repeat_query(client, "search", 100, choose_word, len)  # the rankings differ


@operation("open.load")
def open_sum_by_group(client: Client) -> Steps:
    orders = client.reopen_orders()
    yield START
    sums = orders.sum_by_region()
    yield STOP
    yield sums


@operation("open.load")
def open_updates(client: Client) -> Steps:
    return repeat_change(client, "change", 300, partial(rng.randrange, client.objects))


@operation("open.load")
def open_deletions(client: Client) -> Steps:
    return repeat_change(client, "delete", 20, partial(choose_customer, client))


def read_clocks() -> tuple[float, float]:
    """Return the elapsed time, and the CPU time of this process and its finished commands."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.perf_counter(), time.process_time() + children.ru_utime + children.ru_stime


def main(system: str, address: str, directory: str, objects: str, seed: str) -> None:
    with closing(Client(system, address, Path(directory), int(objects))) as client:
        for name in map(str.strip, sys.stdin):
            rng.seed(seed + name)
            steps = OPERATIONS[name].run(client)
            next(steps)
            gc.collect()  # the garbage of earlier operations
            print("prepared", flush=True)
            sys.stdin.readline()  # the driver reads the servers' CPU time
            before = read_clocks()
            next(steps, None)
            print(json.dumps([end - start for start, end in zip(before, read_clocks(), strict=True)]), flush=True)
            sys.stdin.readline()  # the check of the result must not count as the servers' CPU time
            print(json.dumps(list(steps)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
