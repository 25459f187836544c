"""Pages of transactions that include small blobs."""

from __future__ import annotations

import os

import pytest
from raftstorage.node.engine.schema import blob_key
from raftstorage.node.service.reads.handlers import SLICE_BYTES
from raftstorage.node.service.reads.transaction_pages import read_transactions
from raftstorage.proto import BLOB_CHUNK_BYTES
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import feed, p64
from tests.support.engines import MemoryEngine
from tests.unit.node.engine.blob_commands import blob_keys, commit, upload, with_blob
from tests.unit.node.engine.offload_commands import mark, offload_command


def read_page(engine, **fields):
    """Return a page, and the number of slices in which it was read."""
    steps = read_transactions(
        engine, pb.ReadTransactions(**{"in_pieces": True, "with_small_blobs": True} | fields)
    )
    slices = 1
    try:
        while True:
            next(steps)
            slices += 1
    except StopIteration as stop:
        return stop.value.transactions, slices


@pytest.mark.parametrize(
    "state", ["small", "largest", "too large", "offloaded", "corrupt", "not requested", "whole transactions"]
)
def test_a_page_includes_only_small_local_intact_blobs(state):
    data = os.urandom({"largest": BLOB_CHUNK_BYTES, "too large": BLOB_CHUNK_BYTES + 1}.get(state, 1000))
    engine = MemoryEngine()
    feed(engine, *upload(data), *commit(10, with_blob(1, data)))
    if state == "offloaded":
        feed(engine, offload_command(begin="store"), mark(10, data=data))
    elif state == "corrupt":
        engine.state.store.write([("blobs", blob_key(*blob_keys(engine), 0), b"corrupt")])
    feed(engine, *upload(b"next"), *commit(11, with_blob(2, b"next")))
    is_requested = state not in ("not requested", "whole transactions")
    page, _ = read_page(engine, with_small_blobs=state != "not requested", in_pieces=state != "whole transactions")
    expected = [data if state in ("small", "largest") else b"", b"next" if is_requested else b""]
    assert [each.records[0].blob_data for each in page.transactions] == expected
    assert page.transactions[0].records[0].blob.size == len(data)
    assert page.blob_bytes == sum(map(len, expected))


@pytest.mark.parametrize("per_transaction", [1, 7, 70])
def test_blobs_count_toward_pages_and_slices(per_transaction):
    engine, size, max_bytes = MemoryEngine(), 100_000, 3 << 20
    blobs = {oid: os.urandom(size) for oid in range(1, 71)}
    for first in range(1, 71, per_transaction):
        transaction = pb.Transaction()
        for oid in range(first, first + per_transaction):
            feed(engine, *upload(blobs[oid], p64(oid) * 2))
            transaction.MergeFrom(with_blob(oid, blobs[oid], upload_id=p64(oid) * 2))
        feed(engine, *commit(first, transaction))
    found, start, position = [], b"", 0
    while True:
        page, slices = read_page(engine, start=start, position=position, max_bytes=max_bytes)
        assert page.ByteSize() < max_bytes + 2 * size
        assert page.blob_bytes <= slices * (SLICE_BYTES + size)
        found += [record.blob_data for each in page.transactions for record in each.records]
        if not page.more:
            break
        start, position = page.next or p64(int.from_bytes(page.transactions[-1].tid) + 1), page.position
    assert found == list(blobs.values())
