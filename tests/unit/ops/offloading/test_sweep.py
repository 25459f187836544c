"""A sweep stops deleting when it loses its epoch or its store."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.ops.offloading import sweep
from raftstorage.ops.offloading.errors import Fenced
from raftstorage.ops.offloading.ownership import Ownership
from raftstorage.proto.offloading import sweep_key
from raftstorage.proto.stores import window
from raftstorage.proto.stores.interface import Missing, Unavailable

from tests.support.offloading import run

pytestmark = pytest.mark.integration

GRACE_SECONDS = 3600


@pytest.fixture
def due_sweep(site, offloading, store):
    """A sweep that would delete both objects of the store."""
    site.offload()
    site.write(first=b"", second=b"")
    run("pack", site.addresses, "--days", "0")
    site.offload()
    site.age_sweeps(by_store=2 * GRACE_SECONDS, by_leader=2 * GRACE_SECONDS)
    return sweep.Sweep(offloading, store, Ownership(offloading, store).begin_epoch(), GRACE_SECONDS)


def test_a_sweep_stops_when_another_offloader_takes_over(site, offloading, store, due_sweep, monkeypatch):
    remove = store.remove

    def remove_and_take_over(name):
        remove(name)
        Ownership(offloading, store).begin_epoch()

    store.remove = remove_and_take_over
    monkeypatch.setattr(sweep, "DELETIONS_PER_CHECK", 1)
    monkeypatch.setattr(window, "MAX_WINDOW_REQUESTS", 1)
    with pytest.raises(Fenced, match="during the sweep"):
        due_sweep.run()
    assert len(site.objects()) == 1


@pytest.mark.parametrize(
    ("method", "behaviour", "error"),
    [("stat", {"return_value": None}, Missing), ("remove", {"side_effect": Unavailable("down")}, Unavailable)],
)
def test_an_abandoned_sweep_changes_nothing(site, store, due_sweep, monkeypatch, method, behaviour, error):
    before = site.files()
    monkeypatch.setattr(sweep, "MAX_CONSECUTIVE_FAILURES", 2)
    monkeypatch.setattr(store, method, Mock(**behaviour))
    with pytest.raises(error):
        due_sweep.run()
    assert site.files() == before
    assert site.offload("--grace", "1h")["sweep"]["deleted"] == 2


@pytest.mark.parametrize("is_taken_over", [False, True])
def test_a_deletion_is_repeated_after_an_outage_only_by_the_owner(
    site, offloading, store, due_sweep, is_taken_over
):
    remove, failed = store.remove, set()

    def fail_once(name):
        if name in failed:
            return remove(name)
        failed.add(name)
        if is_taken_over and name == first:
            Ownership(offloading, store).begin_epoch()
        raise Unavailable("down")

    first, store.remove = next(store.files("blobs/")).name, fail_once
    with pytest.raises(Fenced) if is_taken_over else nullcontext():
        result = due_sweep.run()
        assert (result.deleted, result.error) == (2, "")
    assert len(site.objects()) == (2 if is_taken_over else 0)


@pytest.mark.parametrize("name", ["sweeps/copy", sweep_key(99)])
def test_a_foreign_or_later_record_is_neither_used_nor_deleted(site, due_sweep, name):
    (record,) = site.store.glob("sweeps/*")
    record.rename(site.store / name)
    assert due_sweep.run().pending == len(site.objects()) == 2
    assert (site.store / name).exists()
