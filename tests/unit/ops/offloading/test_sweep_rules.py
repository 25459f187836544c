"""Which objects and records a sweep deletes. The store is a directory; the cluster and its ownership are mocks."""

import os
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.ops.offloading import sweep
from raftstorage.ops.offloading.cluster import Epoch
from raftstorage.ops.offloading.errors import Fenced
from raftstorage.ops.offloading.ownership import Owner
from raftstorage.proto.offloading import BlobKey, epoch_key, sweep_key
from raftstorage.proto.stores.directory import DirectoryStore
from raftstorage.proto.stores.interface import Refused, StoreError

from tests.support.engine_commands import p64

EPOCH, FIRST_EPOCH, NOW, GRACE = Epoch(9, b"token"), 3, 1_700_000_000, 100


def make_key(number, epoch=1):
    return str(BlobKey("default", epoch, p64(number), p64(1)))


class Rig:
    def __init__(self, path, monkeypatch):
        self.path, self.store, self.used = path, DirectoryStore(path), set()
        self.cluster = Mock(query=lambda: Mock(clock=NOW * 1000), find_unused=lambda _, keys: {*keys} - self.used)
        self.check = Mock(return_value=(EPOCH, Owner("timeline", FIRST_EPOCH)))
        monkeypatch.setattr(sweep, "Ownership", lambda *_: Mock(check=self.check))
        monkeypatch.setattr(sweep, "time", Mock(time=lambda: NOW))
        monkeypatch.setattr(sweep, "MAX_PAGE_KEYS", 3)
        self.write(epoch_key(EPOCH.number))

    def write(self, name, text="12345", age=0):
        (path := self.path / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        os.utime(path, (0, NOW - age))
        return name

    def record(self, epoch, keys, store_age=GRACE, leader_age=GRACE):
        self.write(sweep_key(epoch), "\n".join([str((NOW - leader_age) * 1000), *keys, ""]), store_age)

    def run(self, **options):
        return sweep.Sweep(self.cluster, self.store, EPOCH, GRACE, **options).run()

    def list_names(self, prefix=""):
        return [
            str(each.relative_to(self.path)) for each in sorted((self.path / prefix).rglob("*")) if each.is_file()
        ]


@pytest.fixture
def rig(tmp_path, monkeypatch):
    return Rig(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("epoch", "store_age", "leader_age", "is_deleted", "is_record_kept"),
    [
        (FIRST_EPOCH, GRACE, GRACE, True, False),
        (FIRST_EPOCH, GRACE - 1, GRACE, False, True),
        (FIRST_EPOCH, GRACE, GRACE - 1, False, True),
        (FIRST_EPOCH, GRACE, NOW + 1, False, True),  # the header is malformed
        (FIRST_EPOCH - 1, GRACE, GRACE, False, False),
        (EPOCH.number + 1, GRACE, GRACE, False, True),
    ],
)
def test_only_this_owners_old_records_count(rig, epoch, store_age, leader_age, is_deleted, is_record_kept):
    rig.record(epoch, [rig.write(make_key(1))], store_age, leader_age)
    before = rig.list_names()
    assert rig.run(dry_run=True).deleted == is_deleted and rig.list_names() == before
    assert rig.run().deleted == is_deleted == (not rig.list_names("blobs"))
    assert (sweep_key(epoch) in rig.list_names()) == is_record_kept


def test_a_sweep_deletes_what_the_latest_due_record_lists_and_records_the_rest(rig):
    due, used, new, also_due, young = (rig.write(make_key(number)) for number in range(1, 6))
    current, foreign = rig.write(make_key(1, EPOCH.number)), rig.write("blobs/notes")
    rig.used = {used}
    rig.record(4, [new])
    rig.record(5, [make_key(0), due, used, also_due, current, foreign])
    rig.record(6, [young], store_age=0)
    pages, deleted, rig.store.remove_partial_files = [], [], Mock()
    assert sweep.count_unused(rig.cluster, rig.store, pages.append) == (5, 25) and pages == [3, 6]
    result = rig.run(on_delete=lambda file: deleted.append(file.name))
    assert result == sweep.SweepResult(objects=6, pending=2, pending_bytes=10, deleted=2, deleted_bytes=10)
    assert deleted == [due, also_due] and rig.store.remove_partial_files.called
    assert rig.list_names("blobs") == [used, new, young, current, foreign]
    assert rig.list_names("sweeps") == [sweep_key(6), sweep_key(EPOCH.number)]
    assert (rig.path / sweep_key(EPOCH.number)).read_text().split() == [str(NOW * 1000), new, young]


def test_a_record_may_arrive_in_pieces_of_any_size():
    text = b"1\na\nccc\nd\n"
    for size in range(1, len(text) + 1):
        keys = sweep._SortedKeys(text[at : at + size] for at in range(0, len(text), size))
        assert [key for key in ("a", "b", "c", "ccc", "d", "e") if key in keys] == ["a", "ccc", "d"]


@pytest.mark.parametrize(
    ("errors", "is_abandoned"),
    [
        ([Refused("first"), Refused("second"), None], False),
        ([StoreError("first"), None, StoreError("second")], False),
        ([None, StoreError("first"), StoreError("second")], True),
    ],
)
def test_only_consecutive_failures_abandon_a_sweep(rig, monkeypatch, errors, is_abandoned):
    monkeypatch.setattr(sweep, "MAX_CONSECUTIVE_FAILURES", 2)
    errors = {rig.write(make_key(number)): error for number, error in enumerate(errors)}
    rig.record(5, errors)
    rig.store.remove = lambda name, remove=rig.store.remove: Mock(side_effect=errors.get(name) or remove)(name)
    with pytest.raises(StoreError) if is_abandoned else nullcontext():
        result = rig.run()
        assert (result.deleted, result.undeletable, result.error) == (1, 2, "first")
    assert sweep_key(5) in rig.list_names(), "the undeletable objects stay due"


def test_a_sweep_that_was_fenced_during_the_listing_records_nothing(rig):
    rig.write(make_key(1))
    rig.record(FIRST_EPOCH - 1, [])
    before = rig.list_names()
    with pytest.raises(Fenced):
        rig.run(on_page=lambda result: rig.check.configure_mock(return_value=(Epoch(10, b"other"), None)))
    assert rig.list_names() == before
