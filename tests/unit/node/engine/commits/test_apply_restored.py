"""Restored transactions give the same results and stored state on the fast path as on the general path."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from raftstorage.node.engine import state as engine_state
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.schema import MAX_INLINE_BYTES
from raftstorage.node.engine.store.kv import ALL_FAMILIES
from raftstorage.node.versions import VERSIONS
from raftstorage.proto import FILLING_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.oids import NAMED_OID_LIMIT, RESERVED_RANGE_START

from tests.support.engine_commands import allocate, change, in_fragments, p64
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.blob_commands import upload, with_blob
from tests.unit.node.engine.catalog_commands import apply, create, enable_databases, to

HISTORIES, BATCHES = 8, 60


def serialize(**fields):
    return pb.Command(**fields).SerializeToString()


def draw_restored(rng, tid, highest, is_packed):
    """Draw a transaction of a copy, with at most one feature that is unusual or malformed."""
    made = pb.Transaction(tid=p64(tid), status=b"p" if is_packed else rng.choice((b"", b" ", b"u")))
    made.user, made.description, made.extension = (rng.randbytes(rng.randrange(3)) for _ in range(3))
    for oid in rng.sample(range(highest), rng.choice((0, 1, 2, 5))):
        made.records.add(oid=p64(oid), data=rng.randbytes(rng.randrange(9)))
    if rng.random() < 0.75:
        return made
    oid = p64(highest)
    limit = rng.choice((NAMED_OID_LIMIT, RESERVED_RANGE_START))
    records = [
        {"oid": oid, "no_data": True},
        {"oid": oid, "data": b"undone", "data_tid": p64(tid - 1)},
        {"oid": oid, "data": bytes(MAX_INLINE_BYTES + rng.randrange(2))},
        {"oid": oid, "more": True},
        {"oid": oid, "base_serial": rng.choice((b"short", p64(1)))},
        {"oid": oid, "blob": {"same_as": p64(tid - 1)}},
        {"oid": oid[1:]},
        {"oid": p64(limit)},
        {"oid": p64(NAMED_OID_LIMIT - 1)},
    ]
    features = [
        *({"records": [each]} for each in records),
        {"records": [{"oid": oid}, {"oid": oid}]},
        {"checks": [{"oid": oid, "serial": p64(rng.randrange(2))}]},
        {"tid": p64(tid + 1)},
        {"tid": p64(RESERVED_RANGE_START)},
        {"status": b"pp"},
        {"following": bytes(16)},
        {"snapshot": p64(1)},
        {"in_place": {}},
    ]
    made.MergeFrom(pb.Transaction(**rng.choice(features)))
    return made


def draw_commands(rng, state, tid, is_packed):
    """Draw the commands of a restored transaction, or of something that happens during a copy."""
    highest, transaction_id = 8 + tid // 4, rng.randbytes(16)
    made = draw_restored(rng, tid, highest, is_packed)
    if rng.random() < 0.85:
        tid = RESERVED_RANGE_START if made.tid == p64(RESERVED_RANGE_START) else tid
        return in_fragments(transaction_id, tid, made)
    blob = with_blob(rng.randrange(highest), b"blob", upload_id=transaction_id)
    blob.tid, blob.status, blob.records[0].base_serial = p64(tid), made.status, b""
    in_place = pb.Transaction(in_place={"last_tid": state.last_tid, "pack_version": state.pack.version})
    pack_id, garbage = rng.randbytes(16), p64(rng.randrange(highest))
    return rng.choice(
        [
            [*upload(b"blob", transaction_id), *in_fragments(transaction_id, tid, blob)],
            in_fragments(transaction_id, tid, change(highest + 1), made),
            in_fragments(transaction_id, tid, change(highest + 1), made)[:1],
            in_fragments(transaction_id, tid, change(highest + 2)),
            in_fragments(transaction_id, tid, in_place),
            in_fragments(bytes(rng.choice((1, 16))), tid, made),
            in_fragments(transaction_id, 1, pb.Transaction(tid=p64(1))),
            [allocate(rng.randrange(1, 9))],
            [serialize(leader_id=rng.randbytes(16))],
            [serialize(set_filling={"is_filling": True})],
            [serialize(set_filling={"last_tid": state.last_tid})],
            [serialize(pack={"pack_id": pack_id, "tid": state.last_tid, "closes_gap": True})],
            [
                serialize(set_filling={"last_tid": state.last_tid}),
                serialize(pack={"pack_id": pack_id, "tid": state.last_tid, "collect": True}),
                serialize(collect={"pack_id": pack_id, "oids": garbage, "last": True}),
            ],
        ]
    )


def draw_batches(rng, databases, number):
    """Yield the commands of a history in batches. The caller applies each batch to `databases`."""
    yield [create("named"), serialize(leader_id=rng.randbytes(16))]
    tid, is_packed = 1, True
    for step in range(BATCHES):
        batch = []
        for _ in range(rng.choice((1, 3, 12))):
            tid, is_packed = tid + rng.randrange(1, 3), is_packed != (rng.random() < 0.05)
            batch += draw_commands(rng, databases.engines[number].state, tid, is_packed)
        if step == BATCHES - 3:
            batch.append(serialize(stand={"stand": {"stop": {"takeover": bytes(16), "site": "new:1"}}}))
        yield to(number, batch) if number else batch


def read_keys(store):
    return {(family, key): value for family in ALL_FAMILIES for key, value in store.scan(family, b"")}


@pytest.mark.parametrize("level", [FILLING_LEVEL - 1, VERSIONS.level])
@pytest.mark.parametrize("number", [0, 1], ids=["default", "named"])
def test_both_paths_store_the_same_keys(monkeypatch, rng: random.Random, number, level):
    monkeypatch.setattr(engine_state, "MAX_CACHED_SERIALS", 20)
    fast_commits = Counter()

    def select_paths(fast, general):
        commits = fast.engines[number].commits
        try_fast_commit = type(commits)._try_fast_commit

        def count(index, commit, changes):
            result = try_fast_commit(commits, index, commit, changes)
            fast_commits[pb.Transaction.FromString(commit.transaction).status] += result is not None
            return result

        commits._try_fast_commit = count
        general.engines[number].commits._try_fast_commit = lambda *arguments: None

    for _ in range(HISTORIES if level >= FILLING_LEVEL else 2):
        stores = MemoryStore(), MemoryStore()
        fast, general = (enable_databases(Databases(store), level) for store in stores)
        for step, batch in enumerate(draw_batches(rng, fast, number)):
            assert apply(fast, *batch) == apply(general, *batch)
            if step % 10 == 0:
                assert read_keys(stores[0]) == read_keys(stores[1])
            select_paths(fast, general)
    if level >= FILLING_LEVEL:
        assert min(fast_commits[b"p"], fast_commits[b" "]) > 50, fast_commits
