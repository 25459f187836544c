"""The oid index of a very large transaction grows and is freed incrementally."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable

import pytest
from raftstorage.node.engine.types import Z64
from raftstorage.node.transactions import parts as parts_module
from raftstorage.node.transactions.parts import DeferredFreeQueue, SerialMap
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.replica.driver_cluster import until
from tests.unit.node.service.harness import oid, run, world


def test_a_large_map_is_freed_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    """The map is queued for freeing when its last reference goes away."""
    monkeypatch.setattr(parts_module, "DEFERRED_FREE_PAGES", 50)
    leaving = DeferredFreeQueue()
    for many, pieces in ((50, 0), (51, 16)):
        names = SerialMap(leaving)
        for number in range(many):
            names.add(oid(number << 8), Z64)  # no two oids share a page
        del names
        assert len(leaving.shards) == pieces
    for _ in range(16):
        assert leaving.shards
        leaving.free_some()
    assert not leaving.shards
    leaving.free_some()


def test_a_node_frees_the_map_however_the_transaction_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts_module, "DEFERRED_FREE_PAGES", 50)
    taken: list[int] = []

    class Counted(DeferredFreeQueue):
        def add(self, shards: Iterable[dict[bytes, bytearray]]) -> None:
            some = list(shards)
            taken.append(sum(map(len, some)))
            super().add(some)

    monkeypatch.setattr("raftstorage.node.transactions.parts.DeferredFreeQueue", Counted)

    @run
    async def work() -> None:
        async with world() as env:
            client = env.connect()
            await client.hello()
            assembler = env.service._writes.parts.assembler

            async def freed(count: int) -> None:
                pieces = assembler.free_queue.shards
                await until(lambda: len(taken) == count and not pieces, lambda: asyncio.sleep(0.01))
                assert taken[-1] == 200

            async def parts(letter: bytes, base: bytes) -> bytes:
                records = [pb.NewRecord(oid=oid(n << 8), base_serial=base, data=b"x") for n in range(1000, 1200)]
                await client.send_parts(letter * 16, [pb.Transaction(records=records).SerializeToString()])
                return letter * 16

            first = await client.ask(commit=pb.Commit(transaction_id=await parts(b"A", Z64), parts=1))
            assert first.committed.tid
            await freed(1)
            refused = await client.ask(commit=pb.Commit(transaction_id=await parts(b"B", b"\x7f" * 8), parts=1))
            assert refused.HasField("failure")
            await freed(2)
            await client.ask(abort=pb.Abort(transaction_id=await parts(b"C", Z64)))
            await freed(3)

    work()


def test_a_large_map_grows_incrementally() -> None:
    """No batch of a thousand oids resizes more than a few of the dicts."""
    serials = SerialMap()
    sizes = [sys.getsizeof(shard) for shard in serials._shards]
    peak = 0
    for start in range(0, 300_000, 1000):
        for number in range(start, start + 1000):
            assert serials.add(oid(number << 8), Z64)
        now = [sys.getsizeof(shard) for shard in serials._shards]
        if start >= 50_000:  # resizing a small dict takes negligible time
            peak = max(peak, sum(before != after for before, after in zip(sizes, now, strict=True)))
        sizes = now
    assert 1 <= peak <= 3
    assert len(serials) == 300_000 and oid(77_777 << 8) in serials and oid(300_000 << 8) not in serials
    assert sorted(serials) == [oid(number << 8) for number in range(300_000)]


def test_adjacent_oids_share_a_page() -> None:
    serials = SerialMap()
    expected = {oid(number * 3): oid(number + 7) for number in range(1000)}
    for name, serial in expected.items():
        assert serials.add(name, serial)
    assert not serials.add(oid(5 * 3), Z64) and dict(serials.pairs()) == dict(serials) == expected
    assert serials.get(oid(4)) is None and oid(4) not in serials and len(serials) == 1000
    assert sum(map(len, serials._shards)) == 12
    with pytest.raises(KeyError):
        serials[oid(4)]
