"""A random log for model tests."""

from __future__ import annotations

import random

from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import p64
from tests.support.engines import MemoryEngine


def generate_commands(rng: random.Random, engine: MemoryEngine):
    """Yield commits, packs and fragments, some of which are stale, malformed, interleaved or abandoned."""

    def make_body(oids) -> bytes:
        transaction = pb.Transaction()
        for oid in map(p64, oids):
            serial = engine.reader.current_serial(oid) if rng.random() > 0.01 else p64(1)
            if rng.random() < 0.02:
                transaction.checks.add(oid=oid, serial=serial or p64(0))
            else:
                content = {"no_data": True} if serial and rng.random() < 0.2 else {"data": b"data"}
                transaction.records.add(oid=oid[rng.random() < 0.003 :], base_serial=serial, **content)
        return transaction.SerializeToString() if rng.random() > 0.02 else b"\xff"

    def make_commit(tid: int, oids, fragments: int = 0) -> pb.Command:
        fields = {"transaction_id": p64(tid) * 2, "tid": p64(tid), "transaction": make_body(oids)}
        return pb.Command(commit={**fields, "fragments": fragments})

    for tid in range(10, 3000, 10):
        oids, count = rng.sample(range(100), 48), rng.choice([0, 0, 1, 3])
        if rng.random() < 0.1:
            oids[-1] = oids[12] = oids[0]
        for number in range(count):
            fields = {
                "transaction_id": p64(tid) * 2,
                "tid": p64(tid),
                "number": number,
                "allows_interleaving": True,
            }
            yield pb.Command(fragment={**fields, "transaction": make_body(oids[12 * number :][:12])})
            if rng.random() < 0.2:
                yield make_commit(tid - 5 + number, rng.sample(range(300), 10))
        if rng.random() < 0.9:
            yield make_commit(tid, oids[-12:], count)
        if rng.random() < 0.1:
            yield pb.Command(pack={"pack_id": p64(tid) * 2, "tid": p64(tid)})
