"""The nodes drop a blob only when the store has an intact copy of it."""

import shutil
from unittest.mock import Mock

import pytest
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.errors import BlobDamaged, RequestRefused
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.offloading import offloader
from raftstorage.ops.offloading.errors import Fenced, NodeCannotRead
from raftstorage.ops.offloading.offloader import Offloader, Settings
from raftstorage.ops.offloading.ownership import Ownership
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.stores.directory import DirectoryStore
from raftstorage.proto.stores.interface import Unavailable
from raftstorage.proto.tids import next_tid

from tests.support.in_process import SECONDS, start_nodes

pytestmark = pytest.mark.integration


@pytest.fixture
def job(offloading, store):
    return Offloader(offloading.connection, None, store, Settings(after_seconds=0))


def read_without_store(site):
    shutil.rmtree(site.store)
    return {name: site.read(name) for name in ("first", "second")}


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (BlobDamaged("corrupt"), 1),
        (RequestRefused(pb.Failure(reason=pb.NO_SUCH_OBJECT)), 0),
        (RequestRefused(pb.Failure(reason=pb.INVALID)), 1),
    ],
)
def test_a_blob_that_cannot_be_downloaded_stays_on_the_nodes(site, blobs, monkeypatch, error, status):
    monkeypatch.setattr(offloader, "download", Mock(side_effect=error))
    site.blobs("offload", "--after", "0", status=status)
    assert not site.objects()
    assert read_without_store(site) == blobs


def test_only_a_large_blobs_temporary_file_is_synced_as_it_grows(job, blobs, monkeypatch):
    module = "raftstorage.client.cluster.calls.blobs"
    monkeypatch.setattr(f"{module}.MAX_UNSYNCED_TEMPORARY_BYTES", len(blobs["first"]))
    monkeypatch.setattr(f"{module}.sync_as_it_grows", sync := Mock())
    job.run_once()
    assert sum(added_bytes for (_, _, added_bytes), _ in sync.call_args_list) == len(blobs["second"])


def test_a_blob_that_is_read_back_wrong_stays_on_the_nodes(site, store, job, blobs):
    store.stream = Mock(side_effect=lambda name: [bytes(store.stat(name).size)])
    with pytest.raises(Unavailable, match="checksum right after it was written"):
        job.run_once()
    assert read_without_store(site) == blobs


def test_a_node_that_does_not_respond_is_no_proof_of_access(offloading, store, monkeypatch):
    epoch = Ownership(offloading, store).begin_epoch()
    monkeypatch.setattr(offloading.connection, "post", lambda *_: Mock(wait=lambda seconds: None))
    with pytest.raises(NodeCannotRead, match="no node has confirmed"):
        offloading.require_readers(epoch)


def test_a_takeover_within_a_transaction_loses_and_skips_no_blob(site, offloading, store, blobs, monkeypatch):
    def take_over(result):
        if result.blobs:
            Ownership(offloading, store).begin_epoch()

    monkeypatch.setattr(offloader, "MAX_MARKED_BLOBS", 1)
    with pytest.raises(Fenced):
        Offloader(offloading.connection, None, store, Settings(after_seconds=0), take_over).run_once()
    assert site.offload()["blobs"] == 1
    assert {name: site.read(name) for name in blobs} == blobs


def test_a_fenced_offloader_does_not_take_over_again(site, offloading, store, job, monkeypatch):
    monkeypatch.setattr(offloader, "POLL_SECONDS", 0)
    monkeypatch.setattr(offloader, "CHECK_INTERVAL_SECONDS", 0)
    passes = job.follow()
    assert next(passes).blobs == 2
    Ownership(offloading, store).begin_epoch()
    before = site.files()
    with pytest.raises(Fenced):
        next(passes)
    assert site.files() == before


def test_a_database_that_takes_over_a_name_during_a_pass_is_not_copied_in_its_place(
    site, offloading, store, blobs
):
    catalog = Catalog(site.addresses)
    catalog.create(["shop"])
    site.write("shop", file=blobs["first"])

    def open_after_swap(name):
        catalog.rename("shop", "old")
        catalog.create(["shop"])
        site.write("shop", file=blobs["second"])
        return open_cluster(f"{site.addresses}/{name}", "offloader", SECONDS, read_only=False)

    Offloader(offloading.connection, open_after_swap, store, Settings(after_seconds=0)).run_once()
    assert [path.name for path in site.store.glob("blobs/*")] == ["default"]
    assert site.offload()["blobs"] == 2
    assert [site.read("file", name) for name in ("old", "shop")] == list(blobs.values())


def test_a_secondary_site_offloads_before_it_has_a_consistent_state(site, tmp_path, blobs):
    """A site that replicates from a pruned backup must offload the base, which may exceed its disks."""
    with (
        start_nodes(tmp_path / "secondary", 1, blob_store=str(store := tmp_path / "second-store")) as nodes,
        open_cluster(site.addresses, "follow", SECONDS) as primary,
        open_cluster(nodes.addresses, "follow", SECONDS, read_only=False) as secondary,
    ):
        replicator = Replicator(primary, secondary, site.addresses)
        replicator.begin()
        replicator.send_update(
            pb.SiteRequest(progress=pb.ReplicationProgress(readable_from=next_tid(replicator.catch_up())))
        )
        assert Offloader(secondary, None, DirectoryStore(store), Settings(0)).run_once().blobs == len(blobs)
