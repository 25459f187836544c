"""Idle mode: the node of an unused database does nothing, and wakes when the database is used again."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import ZODB
from raftstorage.client import ClientStorage, StorageFull
from raftstorage.node.datadir.disk_space import DiskUsage
from raftstorage.node.embedded import node as node_module
from ZODB.Connection import TransactionMetaData

from tests.support.commits import commit_new
from tests.unit.node.embedded.helpers import directory
from tests.unit.node.embedded.other_process import sharing

pytestmark = pytest.mark.integration

#: The equivalent of `quick` for another process.
IDLE_IMMEDIATELY = "from raftstorage.node.embedded import service; service.IDLE_AFTER_SECONDS = 0.0"


@pytest.fixture(autouse=True)
def immediate_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftstorage.node.embedded.service.IDLE_AFTER_SECONDS", 0.0)


def is_idle(address: str) -> bool:
    node = node_module._directories[directory(address).resolve()].node
    return node is not None and not node._background_tasks


def test_no_timer_wakes_a_single_process(db_address: str, wait_for: Callable[..., Any]) -> None:
    with sharing(db_address, IDLE_IMMEDIATELY) as single:
        for n in "12":
            assert single.ask("count n") == n
            wait_for(lambda: single.ask("timers") == "0", "all timers to stop")


def test_no_timer_wakes_a_process_that_shares_the_directory(db_address: str, wait_for: Callable[..., Any]) -> None:
    with closing(ClientStorage(db_address)), sharing(db_address) as second:
        for n in "12":
            assert (second.ask("count n"), second.ask("here")) == (n, "False")
            wait_for(lambda: second.ask("timers") == "0", "all timers to stop")


def test_an_unresponsive_owner_is_noticed_when_a_call_waits(
    db_address: str, wait_for: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    keep_ownership = "from raftstorage.node.embedded import ownership; ownership.SHARED_USE_SECONDS = 600.0"
    with sharing(db_address, keep_ownership, is_forked=False) as first:
        assert first.ask("count n") == "1"
        with closing(ClientStorage(db_address)) as storage, ThreadPoolExecutor(1) as pool:
            wait_for(lambda: storage.cluster._replicas._checker is None, "the client to enter idle mode")
            first.process.send_signal(signal.SIGSTOP)
            os.waitpid(first.process.pid, os.WUNTRACED)
            loaded = pool.submit(storage.load, bytes(8))
            wait_for(lambda: "does not respond" in caplog.text, "a warning")
            first.process.send_signal(signal.SIGCONT)
            assert loaded.result()


def test_a_disk_that_filled_up_while_idle_rejects_writes(
    db_address: str, monkeypatch: pytest.MonkeyPatch, wait_for: Callable[..., Any]
) -> None:
    free = 1 << 40

    def measure(path: Path) -> DiskUsage:
        return DiskUsage(free, 1 << 40)

    monkeypatch.setattr("raftstorage.node.datadir.disk_space.disk_usage", measure)
    db = ZODB.DB(ClientStorage(db_address))

    def write(number: int) -> None:
        with db.transaction() as connection:
            connection.root()["number"] = number

    write(1)
    wait_for(lambda: is_idle(db_address), "the node to enter idle mode")
    free = 0
    db.storage.cluster.wait_timeout = db.storage.cluster.commit_timeout = 0.5
    with pytest.raises(StorageFull):
        write(2)
    wait_for(lambda: is_idle(db_address), "the node to enter idle mode again")
    free = 1 << 40
    db.storage.cluster.commit_timeout = 60.0  # this commit includes a sync
    write(3)
    db.close()


def test_a_pending_vote_prevents_idle_mode(db_address: str, wait_for: Callable[..., Any]) -> None:
    first, second = ClientStorage(db_address), ClientStorage(db_address)
    oid = commit_new(first, b"before")
    serial = first.load(oid)[1]
    metas = [TransactionMetaData(), TransactionMetaData()]
    for storage, meta in zip((first, second), metas, strict=True):
        storage.tpc_begin(meta)
        storage.store(oid, serial, b"after", "", meta)
    first.tpc_vote(metas[0])
    wait_for(lambda: is_idle(db_address), "the node to enter idle mode")
    voting = threading.Thread(target=second.tpc_vote, args=(metas[1],))
    voting.start()
    wait_for(lambda: not is_idle(db_address), "the node to leave idle mode")
    first.tpc_abort(metas[0])
    voting.join(30.0)
    assert not voting.is_alive()
    second.tpc_finish(metas[1])
    assert first.load(oid)[0] == b"after"
    for storage in (first, second):
        storage.close()
