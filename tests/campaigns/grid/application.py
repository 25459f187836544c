"""The client of an operation, as a program of either release: `application COUNTS OPERATION ARGUMENT...`.

It prints a line when it is ready, and starts after a line of input. It then prints SENDING before it first sends
the operation's data, and ACKNOWLEDGED after each commit. Its exit status is the outcome. The file
COUNTS gets its requests and round trips.
"""

from __future__ import annotations

import io
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, redirect_stdout, suppress
from pathlib import Path

import transaction
import ZODB
from BTrees.Length import Length
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.errors import CommitOutcomeUnknown
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ConflictError
from ZODB.serialize import ObjectWriter
from ZODB.utils import p64, z64

from tests.campaigns.grid import content
from tests.campaigns.grid.calls import THREAD_CALLS, THREADS_VARIABLE, repeating_calls
from tests.campaigns.grid.traffic import TrafficCounter

SENDING, ACKNOWLEDGED = "sending", "acknowledged"
UNKNOWN_OUTCOME_STATUS, WRONG_DATA_STATUS = 75, 76
#: The Plone guide's timeouts.
TIMEOUTS = {"wait_timeout": 5, "commit_timeout": 5}
#: Opening is not the subject of any cell, and dozens of TLS handshakes can be slow.
OPEN_TIMEOUT_SECONDS = 60
#: Like Zope, the application repeats a small transaction after a conflict.
MAX_ATTEMPTS = 4


def report(event: str) -> None:
    os.write(1, f"{event}\n".encode())  # in one write, because several threads report


def wait_for_start(traffic: TrafficCounter) -> None:
    report("ready")
    input()
    traffic.reset()


def create_metadata() -> TransactionMetaData:
    return TransactionMetaData(content.USER, content.DESCRIPTION, dict(content.EXTENSION))


def commit() -> None:
    current = transaction.get()
    current.user = content.USER
    current.description = content.DESCRIPTION
    current.extension.update(content.EXTENSION)
    current.commit()
    report(ACKNOWLEDGED)


def connect(location: str, **options: object) -> ClientStorage:
    """Return a storage that has TIMEOUTS once it is open."""
    storage = ClientStorage(
        location, warm_start=False, **TIMEOUTS | {"wait_timeout": OPEN_TIMEOUT_SECONDS}, **options
    )
    storage.cluster.wait_timeout = TIMEOUTS["wait_timeout"]
    return storage


def open_storage(database: str) -> ClientStorage:
    """Open another storage of the cluster in the command line."""
    addresses, blob_dir = sys.argv[3:5]
    return connect(f"{addresses}/{database}", blob_dir=f"{blob_dir}-{database}")


def commit_result(connection, key: int, value: object) -> None:
    """Store a result, and count it in the counter that the editor shares."""
    connection.root()["results"][key] = value
    connection.root()["counter"].change(1)
    commit()


def commit_small_transactions(db: ZODB.DB, count: int) -> None:
    connection = db.open()
    report(SENDING)
    for number in range(count):
        for attempt in range(1, MAX_ATTEMPTS + 1):
            try:
                if content.COPY_DATABASE in db.databases:
                    connection.get_connection(content.COPY_DATABASE).root()["count"] = number + 1
                commit_result(connection, number, PersistentMapping(value=content.make_bytes(number, 200)))
                break
            except ConflictError:
                transaction.abort()
                if attempt == MAX_ATTEMPTS:
                    raise


def commit_jointly(db: ZODB.DB, count: int) -> None:
    storage = open_storage(content.COPY_DATABASE)
    with closing(ZODB.DB(storage, database_name=content.COPY_DATABASE, databases=db.databases)):
        try:
            commit_small_transactions(db, count)
        finally:
            transaction.abort()


def commit_concurrently(db: ZODB.DB, writers: int) -> None:
    ready = threading.Barrier(writers, lambda: report(SENDING))

    def write(writer: int, storage: ClientStorage) -> None:
        metadata = create_metadata()
        try:
            storage.tpc_begin(metadata)
            for record in content.make_concurrent_records(writer):
                storage.store(storage.new_oid(), z64, record, "", metadata)
        finally:
            ready.wait()
        storage.tpc_vote(metadata)
        storage.tpc_finish(metadata)
        report(ACKNOWLEDGED)

    with ExitStack() as stack:
        storages = [stack.enter_context(closing(open_storage(content.SITE_DATABASE))) for _ in range(writers)]
        with ThreadPoolExecutor(writers) as threads:
            list(threads.map(write, range(writers), storages))


def upload_blob(db: ZODB.DB, megabytes: int) -> None:
    blob = content.create_large_blob(megabytes)
    report(SENDING)
    commit_result(db.open(), 0, blob)


def download_blob(db: ZODB.DB, megabytes: int) -> None:
    blob = db.open().root()["blob"]
    report(SENDING)
    if not content.is_large_blob(blob, megabytes):
        sys.exit(WRONG_DATA_STATUS)


def commit_large_records(db: ZODB.DB, megabytes: int) -> None:
    values = (content.make_large_value(number, megabytes) for number in range(content.LARGE_RECORDS))
    records = [PersistentMapping(value=value) for value in values]
    report(SENDING)
    commit_result(db.open(), 0, records)


def commit_many_objects(db: ZODB.DB, count: int) -> None:
    storage, metadata = db.storage, create_metadata()
    with db.transaction() as connection:
        counter = connection.root()["counter"]
        changed = ObjectWriter().serialize(Length(counter() + 1))
        serial = counter._p_serial
    storage.tpc_begin(metadata)
    storage.store(p64(content.COUNTER_OID), serial, changed, "", metadata)
    for number in range(count):
        storage.store(storage.new_oid(), z64, content.make_small_record(number), "", metadata)
    report(SENDING)
    storage.tpc_vote(metadata)
    storage.tpc_finish(metadata)
    report(ACKNOWLEDGED)


def undo_blanking(db: ZODB.DB, megabytes: int) -> None:
    oid = db.open().root()["records"][0]._p_oid
    blanked = db.history(oid)[0]["time"]
    (entry,) = db.undoLog(0, 1, lambda each: each["time"] <= blanked)
    report(SENDING)
    db.undo(entry["id"])
    commit()


PROGRAMS = {
    function.__name__: function
    for function in (
        commit_small_transactions,
        commit_jointly,
        commit_concurrently,
        upload_blob,
        download_blob,
        commit_large_records,
        commit_many_objects,
        undo_blanking,
    )
}


def run_program(traffic: TrafficCounter, name: str, size: str) -> None:
    with ExitStack() as stack:
        db = stack.enter_context(closing(ZODB.DB(open_storage(content.SITE_DATABASE), large_record_size=1 << 30)))
        wait_for_start(traffic)
        if path := os.environ.get(THREADS_VARIABLE):
            output = stack.enter_context(Path(path).open("ab"))
            stack.enter_context(repeating_calls([(db, kind) for kind in THREAD_CALLS], output.fileno()))
        try:
            PROGRAMS[name](db, int(size))
        except CommitOutcomeUnknown:
            sys.exit(UNKNOWN_OUTCOME_STATUS)
        finally:
            transaction.abort()


def run_command(traffic: TrafficCounter, *arguments: str) -> None:
    from raftstorage.ops.cli import app

    # The help imports the command, so that the middle of the run is not still the start of Python.
    with suppress(SystemExit), redirect_stdout(io.StringIO()):
        app([arguments[0], "--help"])
    wait_for_start(traffic)
    report(SENDING)
    with redirect_stdout(sys.stderr):
        app(list(arguments), prog_name="raftstorage")


if __name__ == "__main__":
    counter = TrafficCounter(Path(sys.argv[1]))
    if sys.argv[2] in PROGRAMS:
        run_program(counter, sys.argv[2], size=sys.argv[5])
    else:
        run_command(counter, *sys.argv[2:])
