"""A waiting change feed ends with an error when its database is gone."""

import asyncio

import pytest
from raftstorage.client import NoSuchDatabase, WrongCluster
from raftstorage.client import open as open_database
from raftstorage.client.objects import change_feed

from tests.support.in_process import start_nodes
from tests.unit.node.databases import Hosting

pytestmark = pytest.mark.integration


def test_feed_raises_after_its_database_is_dropped_or_replaced(tmp_path, monkeypatch):
    monkeypatch.setattr(change_feed, "POLL_INTERVAL_SECONDS", 0.02)
    with start_nodes(tmp_path, 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["dropped", "replaced"])
        dropped, replaced = (open_database(hosting.storage(name)).changes() for name in ("dropped", "replaced"))
        hosting.catalog.drop("dropped", force=True)
        hosting.catalog.rename("replaced", "old")
        hosting.catalog.create(["replaced"])
        with pytest.raises(NoSuchDatabase):
            asyncio.run(asyncio.wait_for(anext(dropped), 60))
        with pytest.raises((NoSuchDatabase, WrongCluster)):
            next(replaced)
