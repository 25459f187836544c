"""Large windows for blobs, and commits that outlast their timeout while the node makes progress."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing

import pytest
import ZODB
from persistent.list import PersistentList
from raftstorage.client import ClientStorage
from raftstorage.client.routing import payload
from raftstorage.node.engine.commits.apply import Commits
from raftstorage.proto import large_transactions
from raftstorage.proto.transport.calls import LARGE_BUFFER_BYTES, Call

pytestmark = pytest.mark.integration


def test_every_client_has_a_large_window_but_a_node_has_few(nodes, monkeypatch):
    calls, use_large_window = [], Call.use_large_window
    monkeypatch.setattr(Call, "use_large_window", lambda call: (use_large_window(call), calls.append(call)))
    monkeypatch.setattr("raftstorage.node.service.storage.MAX_LARGE_WINDOWS", 2)
    with ExitStack() as stack:
        for _ in range(4):
            stack.enter_context(closing(ClientStorage(nodes.addresses))).new_oid()
    assert sorted(type(call).__name__ for call in calls) == ["ClientCall"] * 4 + ["ServerCall"] * 2
    assert {call.stream.receive_window for call in calls} == {LARGE_BUFFER_BYTES}


def test_an_import_outlasts_its_timeout_while_the_node_applies_it(nodes, monkeypatch, tmp_path):
    def apply_slowly(*arguments, apply=Commits.apply_fragment):
        time.sleep(0.03)  # a mock of a cold disk
        return apply(*arguments)

    monkeypatch.setattr(Commits, "apply_fragment", apply_slowly)
    monkeypatch.setattr(payload, "RECORDS_PER_PART", 8)
    monkeypatch.setattr(large_transactions, "SLOW_NODE_OBJECTS_PER_SECOND", 1e9)
    with closing(ZODB.DB(str(tmp_path / "Data.fs"))) as source:
        with source.transaction() as connection:
            connection.root.lists = [PersistentList() for _ in range(1001)]
        with closing(ClientStorage(nodes.addresses, commit_timeout=3)) as storage:
            storage.copyTransactionsFrom(source.storage)
            assert storage.lastTransaction() == source.lastTransaction()
