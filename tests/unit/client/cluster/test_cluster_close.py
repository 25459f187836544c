"""No thread outlives a closed client, so that a server such as uWSGI can fork afterwards."""

import threading
from contextlib import closing

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.streams.direct import DirectStreamPool

from tests.support.in_process import Nodes

pytestmark = pytest.mark.integration


def test_close_waits_for_its_threads(tmp_path, monkeypatch):
    is_joined, join = threading.Event(), threading.Thread.join

    def record_join(thread, timeout=None):
        if thread.name == "raftstorage-line":
            is_joined.set()
        join(thread)

    # A mock of a slow connection attempt, which lasts until somebody waits for it.
    monkeypatch.setattr(DirectStreamPool, "open", lambda pool, address: is_joined.wait(60))
    with closing(Nodes(tmp_path, count=1)) as nodes, monkeypatch.context() as patch:
        before = set(threading.enumerate())
        with closing(ClientStorage(nodes.addresses, name="closing")) as storage:
            storage.catch_up()
            names = {"raftstorage-line", "closing-invalidations"}
            threads = [each for each in set(threading.enumerate()) - before if each.name in names]
            patch.setattr(threading.Thread, "join", record_join)
        assert {each.name: each.is_alive() for each in threads} == dict.fromkeys(names, False)
