"""A cluster does not use a blob store unless it is provably the only owner."""

import pytest
from raftstorage.client.errors import ClientDisconnected
from raftstorage.ops.offloading.errors import Halted, OffloadError
from raftstorage.ops.offloading.ownership import Ownership
from raftstorage.proto.offloading import HALT_KEY, epoch_key, owner_key

pytestmark = pytest.mark.integration


def test_blobs_without_an_owner_are_not_claimed(site, store):
    store.create(f"blobs/default/{1:012}/{1:016}-{1:016}", b"a blob of another cluster")
    before = site.files()
    for command in (["offload"], ["adopt", "--yes"]):
        assert "no owner, but is not empty" in site.blobs(*command, status=1)
    assert site.files() == before


def test_a_store_is_not_claimed_without_a_timeline_id(site, offloading, store):
    reply = offloading.confirm()
    reply.timeline_id, offloading.confirm = (
        "",
        lambda: reply,
    )  # mocks a cluster whose members have not all connected
    with pytest.raises(ClientDisconnected, match="no timeline id"):
        Ownership(offloading, store).begin_epoch()
    assert not site.files()


@pytest.mark.parametrize("was_adopted", [False, True])
def test_the_advice_for_a_corrupt_owner_record_works(site, blobs, was_adopted):
    site.offload()
    if was_adopted:
        site.blobs("adopt", "--yes")
    (site.store / owner_key(1)).write_text("{")
    before = site.files()
    assert "Delete all OWNER-* objects" in site.blobs("offload", status=1)
    assert site.files() == before
    for path in site.store.glob("OWNER-*"):
        path.unlink()
    assert "use --yes" in site.blobs("adopt", status=2)
    assert not list(site.store.glob("OWNER-*"))
    site.blobs("adopt", "--yes")
    assert site.offload()["sweep"]["pending"] == 0
    assert site.read("first") == blobs["first"]


def test_an_ownerless_store_with_foreign_epochs_is_not_adopted(site):
    site.offload()
    (site.store / owner_key(1)).unlink()
    (site.store / epoch_key(1)).write_text("another token\n")
    before = site.files()
    assert "epochs are not this cluster's" in site.blobs("adopt", "--yes", status=1)
    assert site.files() == before


@pytest.mark.parametrize("number", [1, 2])
def test_a_foreign_epoch_halts_the_store_until_it_is_adopted(site, offloading, store, number):
    ownership = Ownership(offloading, store)
    ownership.begin_epoch()
    (site.store / epoch_key(number)).write_text("another token\n")
    for dry_run in (True, False):
        with pytest.raises(Halted, match=f"epoch {number} was begun by a copy"):
            ownership.check(dry_run=dry_run)
        assert (store.stat(HALT_KEY) is None) == dry_run
    store.files = lambda prefix: iter(())  # mocks a stale listing
    assert ownership.adopt().number == ownership.check()[0].number == number + 1


@pytest.mark.parametrize("contested", [owner_key(2), epoch_key(2)])
def test_an_adoption_that_loses_a_race_leaves_the_store_halted(offloading, store, contested):
    ownership, create = Ownership(offloading, store), store.create
    ownership.begin_epoch()
    create(HALT_KEY, b"two clusters")

    def create_after_rival(name, data):
        if name == contested:
            create(name, b'{"history": "rival", "first_epoch": 2}')
        create(name, data)

    store.create = create_after_rival
    with pytest.raises(OffloadError, match="another cluster has"):
        ownership.adopt()
    with pytest.raises(Halted, match="two clusters"):
        ownership.check()
