"""The campaign's clients. Each runs in a process of its own, as `FUNCTION KEYWORD_ARGUMENTS_AS_JSON`."""

import json
import sys
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from unittest import mock

import ZODB
from raftstorage.client import BackupStorage, ClientStorage, CommitOutcomeUnknown
from raftstorage.client.cluster.calls.filling import read_fill_state
from raftstorage.node.engine.store.rocksdb import RocksStore
from transaction.interfaces import TransientError
from ZODB.FileStorage import FileStorage
from ZODB.utils import z64

from tests.campaigns.power import stepper
from tests.campaigns.power.oracle import (
    Loss,
    check_commits,
    check_joint_commits,
    check_reversal,
    commit_next,
    overwrite_contents,
    read_ledger,
)

#: The exit status of a client that has found a loss. Its last line of output describes the loss.
EXIT_LOSS = 77
#: Longer than the campaign waits, so that the campaign reports a delay as a timeout, and not as a failed client.
TIMEOUT_SECONDS = 3600


def open_storage(location, **options):
    """Open a Data.fs, `backup:DIRECTORY`, or a database. By default, the storage has an empty cache."""
    if location.endswith(".fs"):
        return FileStorage(location, blob_dir=str(Path(location).with_name("blobs")))
    options.setdefault("blob_dir", tempfile.mkdtemp())
    if location.startswith("backup:"):
        return BackupStorage(location.removeprefix("backup:"), **options)
    return ClientStorage(location, wait_timeout=TIMEOUT_SECONDS, **options)


@contextmanager
def _connect(locations, **options):
    with ExitStack() as stack:
        yield [stack.enter_context(closing(ZODB.DB(open_storage(each, **options)))).open() for each in locations]


def write(location, ledger, workload, count=None, pause=0.0, partners=(), **options):
    """Make `count` commits, or commit until killed, and record each acknowledgement.

    Each commit also changes the databases in `partners`.
    """
    with _connect([location, *partners], **options) as connections, Path(ledger).open("a", buffering=1) as file:
        done = 0
        while done != count:
            with suppress(TransientError, CommitOutcomeUnknown):
                file.write(commit_next(connections, workload).format_line())
                done += 1
            time.sleep(pause)


def write_and_close(location, ledger, workload, step="", occurrence=0, delay=0.0):
    """Commit to an embedded database, and log the steps of its node's shutdown. See `stepper.py`."""
    with closing(open_storage(location)):
        write(location, ledger, workload, count=3)
        stepper.watch_steps(step, occurrence, delay, [(RocksStore, "flush"), (RocksStore, "close")])
    print(stepper.FINISHED, file=sys.stderr)


def overwrite(location, ledger):
    """Destroy the contents of all commits, and print the tid of that change."""
    with _connect([location]) as (connection,):
        print(overwrite_contents(connection).hex())


def write_history(location, ledger, days, workload):
    """Create a Data.fs with one commit on each of the past days, under a mock clock."""
    times = [time.time() - 86400 * (age + 0.5) for age in reversed(range(days))]
    with (
        mock.patch.object(time, "time", return_value=times[0] - 1) as clock,
        closing(ZODB.DB(open_storage(location))) as db,
        Path(ledger).open("a") as file,
    ):
        connection = db.open()
        for now in times:
            clock.return_value = now
            file.write(commit_next([connection], workload).format_line())


def check(location, ledger, count=None, is_exact=False, **options):
    """Check the first `count` acknowledged commits, or all of them."""
    with closing(ZODB.DB(open_storage(location, **options))) as db, db.transaction() as connection:
        check_commits(connection.root(), read_ledger(Path(ledger))[:count], is_exact=is_exact)


def check_joint(location, ledger, partners):
    with _connect([location, *partners]) as connections:
        check_joint_commits([each.root() for each in connections], read_ledger(Path(ledger)))


def check_in_place_restore(location, ledger, overwritten_at):
    """Check that a restore has reversed `overwrite` completely or not at all. Print which."""
    with _connect([location]) as (connection,):
        is_reversed = check_reversal(connection.root(), read_ledger(Path(ledger)), bytes.fromhex(overwritten_at))
    print("restored" if is_reversed else "unchanged")


def check_points(location, ledger, counts):
    """Check that a backup has the state after each of these numbers of commits."""
    commits = read_ledger(Path(ledger))
    for count in counts:
        check(location, ledger, count, is_exact=True, at=commits[count - 1].tid)


def check_unfinished_restore(location, ledger):
    """Check that the target of a restore is empty, says that it is unfinished, or is complete. Print which."""
    with closing(open_storage(location, read_only=True)) as storage:
        state = read_fill_state(storage.cluster)
    if state.position.last_tid == z64:
        print("the target was empty")
    elif state.is_filling:
        restored = sum(each.tid <= state.position.last_tid for each in read_ledger(Path(ledger)))
        print(f"the target had {restored} commits, and was marked as unfinished")
    else:
        check(location, ledger, is_exact=True)
        print("the target was complete")


if __name__ == "__main__":
    try:
        globals()[sys.argv[1]](**json.loads(sys.argv[2]))
    except Loss as loss:
        print(loss, file=sys.stderr)
        sys.exit(EXIT_LOSS)
