"""`history` returns all requested revisions, however many there are and however large their metadata is."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.storage.history import reader as history
from raftstorage.node.service.reads import handlers as read_handlers
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import p64, z64

from tests.support.commits import commit
from tests.unit.conftest import FakeCluster, Node

pytestmark = pytest.mark.integration

OID = p64(1)


def history_tids(storage: ClientStorage, size: int) -> list[bytes]:
    return [each["tid"] for each in storage.history(OID, size)]


def revisions(storage: ClientStorage, count: int, description: str = "") -> list[bytes]:
    """Commit revisions, and return their tids, newest first."""
    tids = [z64]
    for _ in range(count):
        tids.append(commit(storage, {OID: (tids[-1], b"data")}, description=description))
    return tids[:0:-1]


def test_more_revisions_than_fit_into_one_response(
    embedded: ClientStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "MAX_HISTORY_SIZE", 3)
    tids = revisions(embedded, 9)
    for size in (1, 3, 4, 8, 9, 10, 1 << 40):
        assert history_tids(embedded, size) == tids[:size]


def test_more_metadata_than_fits_into_one_response(
    embedded: ClientStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_handlers, "MAX_PAGE_BYTES", 1 << 20)
    tids = revisions(embedded, 40, "x" * 60_000)
    assert history_tids(embedded, 100) == tids


def test_first_page_is_returned_if_the_next_is_unavailable(
    mock_cluster: FakeCluster, storage: ClientStorage
) -> None:
    """A pack has removed the object before the next request."""
    tids = [mock_cluster.commit_elsewhere(OID) for _ in range(5)][::-1]
    real_history: Callable[[Node, pb.History], pb.Event] = mock_cluster._history

    def respond(node: Node, call: pb.History) -> pb.Event:
        if call.before:
            return pb.Event(failure=pb.Failure(reason=pb.NO_SUCH_OBJECT, oid=call.oid))
        event = real_history(node, call)
        del event.history.revisions[3:]
        event.history.more = True
        return event

    mock_cluster._history = respond  # type: ignore[method-assign]
    storage.cluster.invalidations.wait_for(tids[0], 60)
    assert history_tids(storage, 9) == tids[:3]
