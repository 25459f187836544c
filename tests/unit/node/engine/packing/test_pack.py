"""A pack keeps live data despite orphaned fragments, malformed commands and corrupt progress."""

import pytest
from raftstorage.node.engine.packing.pack import MAX_COLLECTED_OIDS
from raftstorage.node.engine.schema import seal
from raftstorage.node.engine.types import EngineError
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change, feed, p64
from tests.unit.node.engine.blob_commands import DATA, blob_keys, commit, upload, with_blob

PACK_ID = b"P" * 16


def pack(tid, collect=False):
    return pb.Command(pack=pb.PackCommand(pack_id=PACK_ID, tid=p64(tid), collect=collect)).SerializeToString()


def collect(oids):
    return pb.Command(collect=pb.CollectCommand(pack_id=PACK_ID, oids=oids, last=True)).SerializeToString()


def remove_packed(engine, budget=100):
    assert not all(engine.packs.pack_step(budget) for _ in range(100)), "the removal must finish"


def abort_fragments(engine, tid, first):
    """Write `first` as a fragment that stays on disk, orphaned, during the next few entries."""
    feed(engine, *commit(tid, first, *map(change, range(100, 110)))[:-1], b"")


def remove_orphans(engine):
    assert engine.fragments.has_orphans
    feed(engine, *[b""] * 10)
    assert not engine.fragments.has_orphans


def stored_revisions(engine):
    return [
        (int.from_bytes(key[:8]), int.from_bytes(key[8:])) for key, _ in engine.state.store.scan("records", b"")
    ]


@pytest.mark.parametrize(
    "oids",
    [p64(1) + b"x", p64(2) + p64(1), p64(1) * 2, b"".join(map(p64, range(MAX_COLLECTED_OIDS + 1)))],
    ids=["truncated", "descending", "repeated", "too long"],
)
def test_malformed_garbage_list_collects_nothing(engine, oids):
    feed(engine, *commit(10, change(0, 1, 2)), pack(10, collect=True))
    assert "malformed" in feed(engine, collect(oids))[0].rejection
    feed(engine, collect(b""))
    remove_packed(engine)
    assert stored_revisions(engine) == [(0, 10), (1, 10), (2, 10)]


@pytest.mark.parametrize("budget", [1, 100])
def test_orphaned_record_does_not_supersede_the_current_revision(engine, budget):
    feed(engine, *commit(10, change(1, 2)))
    abort_fragments(engine, 20, change(1, 2, base=10))
    feed(engine, *commit(30, change(2, base=10)), pack(30))
    assert (1, 20) in stored_revisions(engine)
    remove_packed(engine, budget)
    remove_orphans(engine)
    assert stored_revisions(engine) == [(1, 10), (2, 30)]


def test_collection_ignores_orphaned_records(engine):
    feed(engine, *commit(10, change(0, 1, 2, 3)))
    abort_fragments(engine, 20, change(1, 2, 3, base=10))
    feed(engine, *commit(30, change(2, base=10)), pack(10, collect=True), collect(p64(1) + p64(2) + p64(100)))
    assert (1, 20) in stored_revisions(engine)
    remove_packed(engine)
    remove_orphans(engine)
    assert stored_revisions(engine) == [(0, 10), (2, 10), (2, 30), (3, 10)]


@pytest.mark.parametrize("is_packed_first", [False, True])
def test_blob_shared_with_an_orphaned_record_is_removed_with_its_last_reference(engine, is_packed_first):
    feed(engine, *upload(DATA), *commit(10, with_blob(1)))
    abort_fragments(engine, 20, with_blob(1, base=10, same_as=10))
    if not is_packed_first:
        remove_orphans(engine)
        assert engine.blobs.load_blob(p64(1), p64(10), 0, len(DATA))[0] == DATA
    feed(engine, *commit(30, change(1, base=10)), pack(30))
    remove_packed(engine)
    if is_packed_first:
        remove_orphans(engine)
    assert (stored_revisions(engine), blob_keys(engine)) == ([(1, 30)], set())


def test_corrupt_removal_count_does_not_remove_a_transaction(engine):
    feed(engine, *commit(10, change(1)), *commit(20, change(2)), pack(20))
    engine.state.store.write([("packing", b"gone" + p64(10), seal(p64(2)))])
    with pytest.raises(EngineError, match="corrupt pack state"):
        remove_packed(engine)
    assert engine.state.store.get("transactions", p64(10)) is not None
