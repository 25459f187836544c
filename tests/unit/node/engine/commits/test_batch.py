"""Consecutive commits share one write batch, and no result depends on where a batch ends."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from raftstorage.node.engine import state
from raftstorage.node.engine.commits.apply import CheckedCommit
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.reads.reader import MAX_ID
from raftstorage.node.engine.store.kv import Change
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change, entry, p64
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.blob_commands import commit, upload, with_blob
from tests.unit.node.engine.catalog_commands import apply, create, enable_databases, to

CREATE = create("shop")
BLOB = b"b" * 100


class RecordingStore(MemoryStore):
    """A store that keeps a dump of its contents after each write."""

    def __init__(self) -> None:
        super().__init__()
        self.dumps: list[bytes] = []

    def write(self, changes: Sequence[Change]) -> None:
        super().write(changes)
        self.dumps.append(self.dump())


def start(retention: int = 1000) -> tuple[Databases, RecordingStore]:
    store = RecordingStore()
    databases = enable_databases(Databases(store, retention))
    apply(databases, CREATE)
    store.dumps.clear()
    return databases, store


def apply_both_ways(commands: list[bytes], retention: int = 1000) -> tuple[list[ApplyResult], int]:
    """Apply the commands together, and return the results and the number of writes.

    The results must be those of applying the commands one at a time. Each write must leave a state that applying
    one at a time also reaches, because a crash can keep any prefix of the writes.
    """
    (together, batched), (singly, unbatched) = start(retention), start(retention)
    results = apply(together, *commands)
    assert results == [apply(singly, command)[0] for command in commands]
    assert set(batched.dumps) <= set(unbatched.dumps) and batched.dump() == unbatched.dump()
    return results, len(batched.dumps)


def test_commits_of_several_databases_share_one_write_and_see_each_other() -> None:
    commands = [
        *commit(10, change(1, 2)),
        *commit(20, change(1, base=10)),
        *commit(30, change(1, base=10)),
        *commit(40, change(3, base=0, checks=(2,))),
        *commit(20, change(1, base=10)),
    ]
    results, writes = apply_both_ways([each for command in commands for each in (command, *to(1, [command]))])
    expected = [(p64(10), False, 0), (p64(20), False, 0), (None, False, 1), (None, False, 1), (p64(20), True, 0)]
    for number in (0, 1):
        assert [(each.tid, each.is_duplicate, len(each.conflicts)) for each in results[number::2]] == expected
    assert writes == 1


def test_a_full_serial_cache_keeps_the_staged_serials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "MAX_CACHED_SERIALS", 1)
    commands = commit(10, change(1, 2, 3)) + commit(20, change(4)) + commit(30, change(1))
    results, writes = apply_both_ways(commands)
    assert results[-1].conflicts and writes == 1


@pytest.mark.parametrize("number", [0, 1])
def test_commits_with_blobs_see_the_earlier_commits(number: int) -> None:
    commands = [
        *upload(BLOB),
        *commit(10, with_blob(1, BLOB)),
        *commit(20, with_blob(2, BLOB)),
        *commit(30, with_blob(1, base=10, same_as=10)),
        *commit(40, with_blob(1, base=30, same_as=30)),
    ]
    results, _ = apply_both_ways(to(number, commands))
    assert [each.tid for each in results[1:]] == [p64(10), None, p64(30), p64(40)]


@pytest.mark.parametrize("retention", [1, 2, 3])
def test_a_transaction_id_expires_at_the_same_entry_within_a_batch(retention: int) -> None:
    results, _ = apply_both_ways(to(1, commit(10, change(1)) * 6), retention)
    assert [each.is_duplicate for each in results] == [0 < at <= retention for at in range(6)]


def test_other_entries_see_the_earlier_commits_and_are_seen_by_later_commits() -> None:
    pack = pb.PackCommand(pack_id=b"P" * 16, tid=p64(10), collect=True)
    collect = pb.CollectCommand(pack_id=pack.pack_id, oids=p64(1), last=True)
    commands = [
        *commit(10, change(1, 2)),
        pb.Command(pack=pack).SerializeToString(),
        pb.Command(collect=collect).SerializeToString(),
        *commit(20, change(1, base=10)),
        *commit(30, change(2, base=10), change(3)),
        *commit(40, change(3)),
    ]
    results, _ = apply_both_ways(commands)
    assert [bool(each.conflicts) for each in results[3:]] == [True, False, False, True]


def test_a_staged_commit_is_invisible_to_other_threads_until_it_is_written() -> None:
    databases, store = start()
    apply(databases, *to(1, commit(10, change(1))))
    reader, index = databases.engines[1].reader, databases.applied_index
    databases.stage(entry(index + 1, *to(1, commit(20, change(1, base=10, size=1)))))
    assert reader.try_load(p64(1), MAX_ID) == (b"1111", p64(10), None)
    databases.flush()
    assert databases.applied_index == databases.durable_index == Databases(store).applied_index == index
    databases.batch.write()
    assert reader.try_load(p64(1), MAX_ID) == (b"1", p64(20), None)


def test_checking_a_commit_changes_nothing() -> None:
    databases, _ = start()
    first, last = commit(20, change(2), change(1))
    apply(databases, *commit(10, change(1)), first)
    engine, digest = databases.default, databases.digest()
    command = pb.Command.FromString(last).commit
    refused = engine.commits.check(9, command, engine.fragments.open_sequence)
    assert isinstance(refused, ApplyResult) and refused.conflicts
    command.transaction = change(1, base=10).SerializeToString()
    assert isinstance(engine.commits.check(9, command, engine.fragments.open_sequence), CheckedCommit)
    assert (databases.digest(), engine.last_tid) == (digest, p64(10))


def test_a_flush_just_before_a_write_does_not_count_the_batch_as_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Flushes run in another thread, and the log is compacted up to the durable index."""
    store = MemoryStore()
    databases, write = Databases(store), store.write
    monkeypatch.setattr(store, "write", lambda changes: (databases.flush(), write(changes)))
    for index in (1, 2):
        databases.apply([Entry(1, index, EntryKind.COMMAND, b"")])
        assert (databases.applied_index, databases.durable_index) == (index, index - 1)
