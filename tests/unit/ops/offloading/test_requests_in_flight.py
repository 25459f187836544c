"""Every job of blob offloading overlaps its requests to the store, within the limits of the window."""

import threading
from contextlib import contextmanager

import pytest
from raftstorage.ops.offloading import offloader
from raftstorage.ops.offloading.cluster import OffloadClient
from raftstorage.ops.offloading.verify import verify
from raftstorage.proto.stores import window
from raftstorage.proto.stores.directory import DirectoryStore

from tests.support.in_process import SECONDS
from tests.support.offloading import run

pytestmark = pytest.mark.integration

BLOBS, WINDOW = 12, 4


@pytest.fixture
def blobs():
    return {f"blob_{number}": bytes([number]) * 70_000 for number in range(BLOBS)}


@pytest.fixture
def expect_overlap(monkeypatch):
    """Hold a mock store's requests for blobs until a window of them is in flight, and check the counts."""
    monkeypatch.setattr(window, "MAX_WINDOW_REQUESTS", WINDOW)

    @contextmanager
    def expect(method, width=WINDOW):
        original, barrier = getattr(DirectoryStore, method), threading.Barrier(width, timeout=SECONDS)
        in_flight, counts = set(), []

        def hold(store, name, *arguments):
            if name.startswith("blobs/"):
                in_flight.add(name)
                counts.append(len(in_flight))
                barrier.wait()
                in_flight.remove(name)
            return original(store, name, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(DirectoryStore, method, hold)
            yield
        assert (len(counts), max(counts)) == (BLOBS, width)

    return expect


def test_each_job_fills_the_window(site, tmp_path, blobs, expect_overlap):
    run("backup", tmp_path / "backup", "--cluster", site.addresses)
    with expect_overlap("open_writer"):
        assert site.offload()["blobs"] == BLOBS
    with expect_overlap("stream"):
        site.blobs("verify", "--read")
    for path in site.objects():
        path.unlink()
    with expect_overlap("stat"):
        assert f"{BLOBS} cannot be read" in site.blobs("verify", status=1)
    with expect_overlap("open_writer"):
        site.blobs("repair", "--backup", tmp_path / "backup")
    assert {path.read_bytes() for path in site.objects()} == set(blobs.values())
    site.write(**dict.fromkeys(blobs, b""))
    run("backup", tmp_path / "backup", "--cluster", site.addresses)  # a pack waits for the backup
    run("pack", site.addresses, "--days", "0")
    site.offload()
    site.age_sweeps(by_store=7200, by_leader=7200)
    with expect_overlap("remove"):
        assert site.offload("--grace", "1h")["sweep"]["deleted"] == BLOBS


def test_large_blobs_narrow_the_window_and_are_marked_once_stored(site, expect_overlap, monkeypatch):
    monkeypatch.setattr(window, "MAX_WINDOW_BYTES", 2 * 70_000)
    monkeypatch.setattr(offloader, "MAX_MARKED_BLOBS", BLOBS // 2)
    mark, stored = OffloadClient.mark, []
    monkeypatch.setattr(OffloadClient, "mark", lambda *given: (stored.append(len(site.objects())), mark(*given)))
    with expect_overlap("open_writer", 2):
        site.offload()
    assert stored[:2] == [BLOBS // 2, BLOBS]


def test_a_verification_counts_the_defects_that_it_does_not_keep(site, offloading, store):
    site.offload()
    for path in site.objects():
        path.unlink()
    found = verify(offloading, store, max_defects=2)
    assert (found.defect_count, len(found.defects)) == (BLOBS, 2)
