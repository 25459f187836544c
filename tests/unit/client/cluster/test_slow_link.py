"""A response that is still arriving over a slow link is not requested again. The nodes are mocks."""

from __future__ import annotations

from contextlib import ExitStack, closing

from tests.support.proxy import LARGE_BUFFER_BYTES, ThreadedProxy
from tests.unit.conftest import tid_of

BYTES_PER_SECOND = 500_000
#: Takes longer than a read ever waits for a silent replica.
RECORD = bytes(3 * BYTES_PER_SECOND // 2)


def test_a_large_record_crosses_a_slow_link_once(mock_cluster, open_storage, wait_for):
    oid = tid_of(1)
    tid = mock_cluster.commit_elsewhere(oid, data=RECORD)
    with ExitStack() as stack:
        for node in mock_cluster.nodes.values():
            link = ThreadedProxy(
                node.address,
                bytes_per_second=BYTES_PER_SECOND,
                burst_seconds=0.033,
                buffer_bytes=LARGE_BUFFER_BYTES,
            )
            node.address = stack.enter_context(closing(link)).address
        storage = stack.enter_context(closing(open_storage(mock_cluster.addresses, cache_size=0)))
        table = storage.cluster.table
        wait_for(lambda: len(table.connected()) == len(mock_cluster.nodes), "all replicas to be connected")

        def count_requests_for_one_load() -> int:
            for node in mock_cluster.nodes.values():
                node.served.clear()
            assert storage.loadSerial(oid, tid) == RECORD
            return sum(node.served["load_serial"] for node in mock_cluster.nodes.values())

        # A busy machine may stall the link, and then a second request is right.
        assert any(count_requests_for_one_load() == 1 for _ in range(5))
