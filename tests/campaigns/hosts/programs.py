"""The programs that run on the hosts: `python -m tests.campaigns.hosts.programs NAME ARGUMENT...`.

A program with a result prints it as one line of JSON. `HOSTS_ADDRESSES` has the addresses of the nodes.
"""

from __future__ import annotations

import importlib
import json
import logging
import multiprocessing
import os
import random
import re
import resource
import signal
import socket
import sys
import tempfile
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

import prometheus_client
import raftstorage.client
import transaction
import ZODB
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, CommitOutcomeUnknown
from raftstorage.proto.transport import client_calls
from ZODB.blob import Blob
from ZODB.POSException import ConflictError

from tests.campaigns.hosts.history import BALANCE, LINEARIZABLE_CLIENT, LISTS, checksum

METRICS_PORT = 9441
#: The client that uses `open()`. The others use `ZODB.DB`.
OBJECTS_CLIENT = "c3"
#: The commits per second of all clients of `run_counters` together. Each commit notifies every session.
COUNTER_COMMITS_PER_SECOND, MAX_COUNTER_THINK_SECONDS = 4, 2.0
#: The arguments of each command that `run_commands` runs. `verify` waits this long for a node that lags.
COMMANDS = {"status": (), "member list": (), "verify": ("--timeout", "15")}
#: On a busy machine, a run waits for the `status` and `member list` that started this many rounds earlier.
MAX_OPEN_ROUNDS = 2


class Load(NamedTuple):
    """Concurrent writers, the commits of each, and the sizes of the blobs and records that each commit adds."""

    writers: int
    commits: int
    blobs: tuple[int, ...] = ()
    records: tuple[int, ...] = ()


LOADS = {
    "photo": Load(1, 1, blobs=(3_000_000,)),
    "photos": Load(4, 1, blobs=(2_500_000,)),
    "small-blobs": Load(8, 3, blobs=(250_000,) * 2),  # small enough to be carried in the commit's request
    "record-2MB": Load(1, 2, records=(2_000_000,)),
    "record-20MB": Load(1, 1, records=(20_000_000,)),
    "transaction-10MB": Load(1, 1, records=(50_000,) * 200),
    "transaction-50MB": Load(1, 1, records=(50_000,) * 1000),
}


def open_database(name: str, **options):
    addresses = os.environ["HOSTS_ADDRESSES"]
    options |= {"tls": "certs/app", "blob_dir": f"blobs-{name}", "name": name}
    if name == OBJECTS_CLIENT:
        return raftstorage.client.open(f"raftstorage://{addresses}", **options)
    return ZODB.DB(ClientStorage(addresses, **options))


def create_objects() -> None:
    with closing(open_database("setup")) as db, db.transaction() as connection:
        root = connection.root()
        root["lists"] = [PersistentList() for _ in range(LISTS)]
        root["accounts"] = [PersistentMapping(money=BALANCE, blob=Blob(b""), crc=0) for _ in range(LISTS)]
        root["spare"] = PersistentMapping()
        root["cold"] = PersistentList(PersistentMapping(number=number) for number in range(300))


class StopAfterVote:
    """A second resource of a transaction, which stops the process between the two phases of the commit."""

    def sortKey(self):
        return "votes last"

    def tpc_vote(self, _):
        os.kill(os.getpid(), signal.SIGSTOP)

    abort = tpc_begin = commit = tpc_finish = tpc_abort = lambda self, _: None


def _write(root, manager, event) -> None:
    event["id"] = name = f"{event['client']}-{os.urandom(5).hex()}"
    first, second = random.sample(range(LISTS), 2)
    manager.get().note(f"{name} {first} {second}")
    for number, amount in ((first, 7), (second, -7)):
        root["lists"][number].append(name)
        root["accounts"][number]["money"] += amount
    if random.random() < 0.25:
        data, account = os.urandom(random.choice((100, 5000, 60_000))), root["accounts"][first]
        with account["blob"].open("w") as file:
            file.write(data)
        account["crc"] = zlib.crc32(data)
    if (request := Path(f"{event['client']}.stop")).exists():
        request.unlink()
        manager.get().join(StopAfterVote())
    manager.commit()


def _read(root, manager, event) -> None:
    event["seen"] = [(len(each), checksum(each)) for each in root["lists"]]
    event["money"] = sum(each["money"] for each in root["accounts"])
    account = random.choice(root["accounts"])
    with account["blob"].open() as file:
        event["blob"] = zlib.crc32(file.read()) == account["crc"]


def run_client(name: str, think_seconds: str) -> None:
    """Run one writer and one reader until SIGTERM. Both record one line of JSON per attempt."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    options = {LINEARIZABLE_CLIENT: {"consistency": "linearizable"}, OBJECTS_CLIENT: {}}
    db = open_database(name, **options.get(name, {"cache_size": 1000}))
    prometheus_client.start_http_server(METRICS_PORT)
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())

    def repeat(operation, function):
        manager = transaction.TransactionManager(explicit=True)
        connection = db.connect(manager) if name == OBJECTS_CLIENT else db.open(manager)
        while not stop.wait(float(think_seconds)):
            event = {"client": name, "operation": operation, "begin": time.monotonic(), "result": "ok"}
            try:
                manager.begin()
                function(connection.root(), manager, event)
            except ConflictError:
                event["result"] = "conflict"
            except Exception as error:
                event["result"] = "unknown" if isinstance(error, CommitOutcomeUnknown) else "failed"
                event["error"] = f"{type(error).__name__}: {error}"
            history.write(json.dumps({**event, "end": time.monotonic()}) + "\n")
            with suppress(transaction.interfaces.NoTransaction):
                manager.abort()

    with closing(db), Path(f"{name}.history").open("a", buffering=1) as history:
        threads = [threading.Thread(target=repeat, args=each) for each in (("write", _write), ("read", _read))]
        for thread in threads:
            thread.start()
        while not stop.wait(0.1):  # another thread may receive the signal, which would not interrupt `join`
            pass
        for thread in threads:
            thread.join()


def run_counters(name: str, count: str, think: str = "") -> None:
    """Run `count` clients until the process is killed. Each increments its own counter. Records handshakes."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    clients = [f"{name}-{number}" for number in range(int(count))]
    think_seconds = (
        float(think) if think else min(len(clients) / COUNTER_COMMITS_PER_SECOND, MAX_COUNTER_THINK_SECONDS)
    )
    with closing(open_database(name)) as db:
        connection = db.open()
        for attempt in transaction.manager.attempts(20):
            with attempt:
                connection.root()["spare"].update({client: PersistentMapping(value=0) for client in clients})

    def repeat(client):
        manager, possible = transaction.TransactionManager(explicit=True), {0}
        connection = open_database(client).open(manager)
        while True:
            time.sleep(random.uniform(0.5, 1.5) * think_seconds)
            event = {"client": client, "operation": "count", "begin": time.monotonic(), "result": "ok"}
            try:
                with manager:
                    counter = connection.root()["spare"][client]
                    event["is_next"] = counter["value"] in possible
                    counter["value"] = value = counter["value"] + 1
                possible = {value}
            except Exception as error:
                event["result"], event["error"] = "failed", f"{type(error).__name__}: {error}"
                if isinstance(error, CommitOutcomeUnknown):
                    possible.add(value)
                with suppress(transaction.interfaces.NoTransaction):
                    manager.abort()
            history.write(json.dumps({**event, "end": time.monotonic()}) + "\n")

    def record_handshake(*arguments):
        event = {"client": name, "operation": "handshake", "result": "ok", "end": time.monotonic()}
        history.write(json.dumps(event) + "\n")
        return create_transport(*arguments)

    with Path(f"{name}.history").open("a", buffering=1) as history:
        create_transport, client_calls._create_transport = client_calls._create_transport, record_handshake
        for client in clients:
            threading.Thread(target=repeat, args=(client,)).start()
        signal.pause()


def run_commands(count: str, interval_seconds: str) -> list[dict]:
    """Run each of the COMMANDS `count` times, and return the results. The runs overlap.

    Each run is a fork that has not connected to anything, so it behaves like a new process without the imports.
    """
    from raftstorage.ops.cli import app

    os.environ |= {"RAFTSTORAGE_URI": os.environ["HOSTS_ADDRESSES"], "RAFTSTORAGE_TLS": "certs/admin"}
    for module in ("status", "member", "verify"):
        importlib.import_module(f"raftstorage.ops.commands.{module}")

    def run(command, output, errors):
        os.dup2(output.fileno(), 1)
        os.dup2(errors.fileno(), 2)
        app([*command.split(), "--json", *COMMANDS[command]], prog_name="raftstorage")

    with ExitStack() as stack:
        started = []
        for command in [*COMMANDS] * int(count):
            files = [stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(2)]
            process = multiprocessing.get_context("fork").Process(target=run, args=(command, *files))
            started.append(({"command": command, "begin": time.monotonic()}, process, files))
            process.start()
            for earlier, waited_for, _ in started[: -MAX_OPEN_ROUNDS * len(COMMANDS)]:
                if earlier["command"] != "verify":
                    waited_for.join()
            time.sleep(random.uniform(0.5, 1.5) * float(interval_seconds) / len(COMMANDS))
        for result, process, files in started:
            process.join()
            result["status"] = process.exitcode
            for key, file in zip(("output", "errors"), files, strict=True):
                file.seek(0)
                result[key] = file.read()
    return [result for result, _, _ in started]


def dump() -> dict:
    with closing(open_database("dump", consistency="linearizable")) as db, db.transaction() as connection:
        notes = [each.description.decode().split() for each in db.storage.iterator()]
        order = [note for note in notes if note and re.match(r"c\d-", note[0])]
        return {"order": order, "lists": [list(each) for each in connection.root()["lists"]]}


def commit_large(kind: str, mebibytes: str) -> dict:
    """Commit one large "blob" or "record"."""
    data, begin = os.urandom(int(mebibytes) << 20), time.monotonic()
    with closing(open_database(f"large-{os.getpid()}")) as db, db.transaction() as connection:
        connection.root()["spare"]["large"] = Blob(data) if kind == "blob" else PersistentMapping(data=data)
    return {"seconds": round(time.monotonic() - begin, 1)}


def commit_load(name: str) -> None:
    """Run one of the LOADS to its end. Each writer is a client of its own, and no commit may fail."""
    load = LOADS[name]

    def write(number):
        with closing(open_database(f"{name}-{os.getpid()}-{number}")) as db:
            for _ in range(load.commits):
                with db.transaction() as connection:
                    for size in load.blobs:
                        connection.add(Blob(os.urandom(size)))
                    for size in load.records:
                        connection.add(PersistentMapping(data=os.urandom(size)))

    with ThreadPoolExecutor(load.writers) as pool:
        list(pool.map(write, range(load.writers)))


def _time_new_client(number: int) -> float:
    begin = time.monotonic()
    with closing(open_database(f"new-{number}", consistency="latest")) as db:
        with db.transaction() as connection:
            connection.add(PersistentMapping(count=len(connection.root())))
        return time.monotonic() - begin


def time_new_clients_at(address: str, count: str) -> dict:
    """Time `count` new clients that know only `address`, until each has committed its first transaction."""
    os.environ["HOSTS_ADDRESSES"] = address
    return {"seconds": [_time_new_client(number) for number in range(int(count))]}


def time_new_clients(load: str) -> dict:
    """While a load runs, time one new client after the other until it has committed its first transaction."""
    seconds = []
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(commit_load, load)
        while not running.done():
            seconds.append(_time_new_client(len(seconds)))
        running.result()
    return {"seconds": seconds}


def create_file_storage(path: str, megabytes: str) -> None:
    """Write a FileStorage with transactions of 100 kB."""
    with closing(ZODB.DB(path)) as db:
        for _ in range(10 * int(megabytes)):
            with db.transaction() as connection:
                for _ in range(10):
                    connection.add(PersistentMapping(data=os.urandom(10_000)))


def load_uncached(count: str) -> dict:
    """Load single objects from the nodes, one after the other."""
    with closing(open_database("loads", cache_size=1000, read_ahead=0)) as db:
        with db.transaction() as connection:
            oids = [each._p_oid for each in connection.root()["cold"]]
        for number in range(int(count)):
            db.storage.loadBefore(oids[number % len(oids)], b"\x7f" + b"\xff" * 7)
            time.sleep(0.002)  # as an application works between two loads
    return {"loads": count}


def leak_connections(node: str, port: str, count: str) -> None:
    """Open connections and leave them idle, as a monitor or a pool with a leak does."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
    held = []
    for _ in range(int(count)):
        with suppress(OSError):
            held.append(socket.create_connection((node, int(port)), timeout=0.3))
    signal.pause()


if __name__ == "__main__":
    result = globals()[sys.argv[1]](*sys.argv[2:])
    sys.stdout.write(f"\n{json.dumps(result)}\n")
