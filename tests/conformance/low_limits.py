"""Lowered size limits, so that small transactions take the code paths of large transactions."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from unittest import mock

from raftstorage.client.cluster.calls import blobs as remote_blobs
from raftstorage.client.routing import payload
from raftstorage.client.storage.commit import changes, restore
from raftstorage.client.storage.history import reader as history
from raftstorage.client.storage.history import snapshot_reader, transaction_reader, undo
from raftstorage.node.transactions import parts

LOW = [
    *((module, {"MAX_MEMORY_BYTES": 1500, "MAX_MEMORY_RECORDS": 6}) for module in (changes, restore)),
    (restore, {"WINDOW_TRANSACTIONS": 3}),
    (payload, {"MAX_PART_BYTES": 700, "MAX_PART_OBJECTS": 4, "RECORDS_PER_PART": 3, "_BUFFER_BYTES": 400}),
    (parts, {"MAX_IN_MEMORY_BYTES": 2000}),
    (transaction_reader, {"PAGE_BYTES": 1500}),
    (snapshot_reader, {"MAX_LOAD_MANY_OIDS": 3}),
    (history, {"RECORDS_PAGE_BYTES": 1500}),
    (undo, {"PAGE_SIZE": 3}),
    (remote_blobs, {"MIN_LINK_BYTES": 300}),
]


@contextlib.contextmanager
def low_bounds() -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for module, values in LOW:
            stack.enter_context(mock.patch.multiple(module, **values))
        yield
