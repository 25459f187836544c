"""What a client concludes about the other site from its nodes' handshakes. The connections are mocks."""

import random
from unittest.mock import Mock

import pytest
from raftstorage.client.cluster.streams import site_watcher
from raftstorage.client.cluster.streams.site_watcher import OtherSite, SiteWatcher
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import p64


@pytest.mark.parametrize(
    ("last_tids", "expected"),
    [
        ((5, 0), [True, True]),
        ((0, 5), ["unknown", True]),
        ((0, 0), ["unknown", False]),
        ((0, "unreachable"), ["unknown", False]),
    ],
)
def test_one_empty_node_does_not_show_that_the_site_has_no_transactions(last_tids, expected, monkeypatch):
    monkeypatch.setattr(site_watcher, "Connection", lambda replica, *_: Mock(replica=replica))
    watcher = SiteWatcher(OtherSite(["a:1", "b:1"], Mock()), pb.Hello(), random.Random(1), Mock(), lambda: None)
    watcher.start()
    found = []
    for connection, last_tid in zip(watcher.connections, last_tids, strict=True):
        if last_tid == "unreachable":
            connection.replica.last_error = "connection refused"
        else:
            watcher.on_connected(connection, pb.Welcome(database_id="other", last_tid=p64(last_tid)))
        found.append(watcher.has_transactions if watcher.is_probed else "unknown")
    assert found == expected
