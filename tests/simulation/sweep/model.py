"""What the nodes must store, according to the requests and responses of the clients alone."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from tests.simulation.history import Committed
from tests.simulation.node import SimNode
from tests.simulation.pack_model import to_committed
from tests.simulation.sweep.client import PendingCall
from tests.support.engine_commands import everything


class Transaction(NamedTuple):
    """A transaction that a client has sent, with the data of its records and blobs by oid."""

    call: PendingCall
    writes: Mapping[bytes, bytes]
    blobs: Mapping[bytes, bytes]


def check_transactions(nodes: Sequence[SimNode], transactions: Iterable[Transaction]) -> None:
    """Check that each node has exactly the acknowledged transactions, and no record of any other."""
    expected = [Committed(call.tid, call.transaction_id, writes) for call, writes, _ in transactions if call.tid]
    expected.sort(key=lambda each: each.tid)
    revisions = sorted(oid + each.tid for each in expected for oid in each.records)
    for node in nodes:
        assert to_committed(everything(node.engine)) == expected, node.name
        assert [key for key, _ in node.engine.state.store.scan("records", b"")] == revisions, node.name
        assert node.engine.approximate_objects() == len({oid for each in expected for oid in each.records})


def list_blobs(transactions: Iterable[Transaction]) -> dict[tuple[bytes, bytes], bytes]:
    """Return the contents of the acknowledged blobs, by oid and tid."""
    return {(oid, call.tid): data for call, _, blobs in transactions if call.tid for oid, data in blobs.items()}


def check_blobs(nodes: Sequence[SimNode], expected: Mapping[tuple[bytes, bytes], bytes]) -> None:
    """Check that each node has these blobs, and no chunk of any other. All uploads must have expired."""
    for node in nodes:
        found = {revision: node.engine.blobs.load_blob(*revision, 0, 1 << 20)[0] for revision in expected}
        assert found == expected, node.name
        store = node.engine.state.store
        numbers = {key[:8] for family in ("blobs", "kept") for key, _ in store.scan(family, b"")}
        assert len(numbers) == len(expected), f"{node.name} keeps chunks that nothing refers to"
