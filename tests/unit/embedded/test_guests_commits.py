"""Commits that come through a directory's socket, as those of other processes do."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from raftstorage.client import ClientStorage, CommitOutcomeUnknown
from raftstorage.node.embedded import application_node
from raftstorage.node.replica.driver import Driver
from raftstorage.node.wal.files import SystemFiles
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ConflictError

from tests.unit.embedded.embedding import commit, directory


@pytest.fixture
def host(place: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClientStorage]:
    """Keeps the directory in this process, and writes without a thread however slow the disk is."""
    monkeypatch.setattr("raftstorage.node.embedded.handover.VISIT_SECONDS", 600.0)
    monkeypatch.setattr("raftstorage.node.embedded.quick_writer.QUICK_SECONDS", 600.0)
    with closing(ClientStorage(place)) as storage:
        yield storage


@pytest.fixture
def guest(place: str, host: ClientStorage) -> Iterator[ClientStorage]:
    with closing(ClientStorage(f"unix:{directory(place)}/socket", commit_timeout=3.0)) as storage:
        yield storage


def voted(storage: ClientStorage, oid: bytes, serial: bytes, data: bytes) -> TransactionMetaData:
    meta = TransactionMetaData()
    storage.tpc_begin(meta)
    storage.store(oid, serial, data, "", meta)
    storage.tpc_vote(meta)
    return meta


def test_a_finish_that_is_alone_is_done_at_once_and_told_to_all(
    host: ClientStorage, guest: ClientStorage, monkeypatch: pytest.MonkeyPatch, wait_for: Callable[..., Any]
) -> None:
    oid = commit(guest, b"first")
    proposed: list[bytes] = []
    propose = Driver.propose
    monkeypatch.setattr(Driver, "propose", lambda self, data: proposed.append(data) or propose(self, data))
    tid = guest.lastTransaction()
    for number in range(50):
        tid = guest.tpc_finish(voted(guest, oid, tid, b"%d" % number))
    assert len(proposed) < 10, "but for those that meet other work of the node"
    wait_for(lambda: host.lastTransaction() == guest.cluster.feed.accepted == tid, "both streams to tell of it")
    assert host.load(oid) == (b"49", tid)


def test_who_waits_for_its_object_goes_on(
    place: str, host: ClientStorage, guest: ClientStorage, wait_for: Callable[..., Any]
) -> None:
    oid = commit(guest, b"first")
    serial = guest.lastTransaction()
    meta = voted(guest, oid, serial, b"guest's")
    node = application_node._places[directory(place).resolve()].node
    assert node is not None
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(voted, host, oid, serial, b"host's")
        wait_for(lambda: node.service()._coordinator.waiting, "the second vote to wait")
        guest.tpc_finish(meta)
        with pytest.raises(ConflictError):
            second.result(30)


def test_a_sync_that_failed_is_not_acknowledged(
    guest: ClientStorage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(self: SystemFiles, descriptor: int) -> None:
        raise OSError(errno.EIO, "the sync failed")

    oid = commit(guest, b"first")
    meta = voted(guest, oid, guest.lastTransaction(), b"unsure")
    monkeypatch.setattr(SystemFiles, "sync", fail)
    with pytest.raises(CommitOutcomeUnknown):
        guest.tpc_finish(meta)
    assert not [record for record in caplog.records if record.name == "asyncio"]
