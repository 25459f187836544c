"""A node with two blobs, and a directory as its blob store."""

import pytest
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.offloading.cluster import OffloadClient
from raftstorage.proto.stores.directory import DirectoryStore

from tests.support.in_process import SECONDS, start_nodes
from tests.support.offloading import Site


@pytest.fixture
def blobs():
    return {"first": b"1" * 70_000, "second": b"2" * 80_000}


@pytest.fixture
def site(tmp_path, blobs):
    with start_nodes(tmp_path, 1, blob_store=str(tmp_path / "store")) as nodes:
        site = Site(nodes.addresses, tmp_path)
        site.write(**blobs)
        yield site


@pytest.fixture
def store(site):
    """The blob store. Tests replace its methods with mocks, which does not affect the node's reads."""
    return DirectoryStore(site.store)


@pytest.fixture
def offloading(site):
    with open_cluster(site.addresses, "offloader", SECONDS, read_only=False) as connection:
        yield OffloadClient(connection)
