"""Undoes in pages give the same records and errors as FileStorage, which is the oracle, and need little memory."""

import random
import tracemalloc
from base64 import encodebytes
from contextlib import closing

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.storage.commit import changes as changes_module
from raftstorage.client.storage.history import snapshot_reader, transaction_reader, undo
from raftstorage.ops.inspection.undo import undo as undo_command
from ZODB.FileStorage import FileStorage
from ZODB.POSException import MultipleUndoErrors, POSKeyError
from ZODB.tests.MinPO import MinPO
from ZODB.tests.StorageTestBase import zodb_pickle, zodb_unpickle
from ZODB.utils import load_current, p64, z64

from tests.support.commits import commit, commit_with
from tests.support.memory import measure_in_new_process
from tests.unit.client.storage.helpers import counter

pytestmark = pytest.mark.integration

OIDS = [p64(number) for number in range(1, 25)]


def read_state(storage, oid):
    try:
        found = zodb_unpickle(load_current(storage, oid)[0])
    except POSKeyError:
        return None
    return vars(found)


def write(storage, changes):
    records = {}
    for oid, data in changes.items():
        exists = read_state(storage, oid) is not None
        records[oid] = (load_current(storage, oid)[1] if exists else z64, data)
    return commit(storage, records)


def try_undo(storage, tids):
    """Return the new tid or None, and the oids that were undone or else those that prevent the undo."""
    oids = []

    def store(metadata):
        oids.extend(sorted(storage.undo(encodebytes(tid).rstrip(), metadata)[1]) for tid in tids)

    try:
        return commit_with(storage, store), oids
    except MultipleUndoErrors as error:
        return None, sorted(oid for oid, _ in error._errs)


@pytest.mark.parametrize("seed", range(6))
def test_undo_in_pages_agrees_with_filestorage(db_address, tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(transaction_reader, "PAGE_BYTES", rng.choice((200, 3000)))
    monkeypatch.setattr(snapshot_reader, "MAX_LOAD_MANY_OIDS", rng.choice((2, 7)))
    monkeypatch.setattr(undo, "MAX_BUFFERED_BYTES", rng.choice((0, 1500)))
    monkeypatch.setattr(changes_module, "MAX_MEMORY_BYTES", rng.choice((0, 1 << 20)))

    def make_record(oid):
        is_counter = oid[-1] % 4 != 0
        return (
            counter(rng.randrange(1000)) if is_counter else zodb_pickle(MinPO(rng.randbytes(rng.randrange(900))))
        )

    with closing(ClientStorage(db_address)) as ours, closing(FileStorage(str(tmp_path / "Data.fs"))) as oracle:
        history = []
        outcomes = set()
        for step in range(30):
            if step == 0 or not history or rng.random() < 0.5:
                changes = {oid: make_record(oid) for oid in rng.sample(OIDS, rng.randint(1, 10) if step else 24)}
                tids = write(ours, changes), write(oracle, changes)
                history += [tids] if step else []  # the first transaction creates all objects, and stays
                continue
            chosen = sorted(rng.sample(history[-4:], min(len(history), rng.choice((1, 1, 2)))), reverse=True)
            our_tid, our_oids = try_undo(ours, [each[0] for each in chosen])
            their_tid, their_oids = try_undo(oracle, [each[1] for each in chosen])
            assert (our_tid is None, our_oids) == (their_tid is None, their_oids)
            assert [read_state(ours, oid) for oid in OIDS] == [read_state(oracle, oid) for oid in OIDS]
            outcomes.add(our_tid is None)
            if our_tid is not None and len(chosen) == 1:  # FileStorage cannot undo a record that stands twice
                history.append((our_tid, their_tid))
        assert outcomes == {False, True}


def measure_undo(address, tid, is_command):
    """Return the peak of the memory that an undo allocates, with buffers of a sixteenth of their size."""
    changes_module.MAX_MEMORY_BYTES //= 16
    undo.MAX_BUFFERED_BYTES //= 16
    transaction_reader.PAGE_BYTES //= 16
    snapshot_reader.MAX_LOAD_MANY_OIDS = 4
    with closing(ClientStorage(address, cache_size=0)) as storage:
        tracemalloc.start()
        if is_command:
            undo_command(storage, [tid], user="", note="", dry_run=False)
        else:
            commit_with(storage, lambda metadata: storage.undo(tid, metadata))
        return tracemalloc.get_traced_memory()[1]


@pytest.mark.parametrize("is_command", [False, True], ids=["storage", "command"])
def test_an_undo_holds_a_fraction_of_its_records(shared_nodes, is_command):
    """The undone transaction is small, so a single page refers to all the large earlier revisions."""
    oids = [p64(1000 * (1 + is_command) + number) for number in range(200)]
    large = zodb_pickle(MinPO(bytes(60_000)))
    with closing(ClientStorage(shared_nodes.addresses)) as storage:
        base = commit(storage, dict.fromkeys(oids, (z64, large)))
        tid = commit(storage, dict.fromkeys(oids, (base, zodb_pickle(MinPO(1)))))
        (peak,) = measure_in_new_process(measure_undo, (shared_nodes.addresses, tid, is_command))
        storage.sync()
        assert load_current(storage, oids[-1])[0] == large
    assert peak < len(oids) * len(large) / 2
