"""What counts as a defect of an offloaded blob. The cluster is a mock."""

from unittest.mock import Mock

import pytest
from raftstorage.ops.offloading.cluster import OffloadedBlob
from raftstorage.ops.offloading.verify import _read_object, verify
from raftstorage.proto.offloading import BlobKey
from raftstorage.proto.stores.directory import DirectoryStore
from raftstorage.proto.stores.interface import Archived, Unavailable

from tests.support.engine_commands import p64
from tests.unit.node.engine.blob_model import crc


@pytest.mark.parametrize(
    ("is_busy", "probes", "is_defect"),
    [
        (False, [b"1", b"1"], True),
        (True, [b"1", b"1"], False),
        (False, [Unavailable("down"), b"1"], False),
        (False, [b"1", Unavailable("down")], False),
    ],
    ids=["only this object", "throttled", "outage", "second outage"],
)
def test_an_unreadable_object_is_a_defect_only_if_the_store_works(is_busy, probes, is_defect):
    error = Unavailable("failed")
    error.is_busy = is_busy
    store, blob = Mock(stream=Mock(side_effect=error), read=Mock(side_effect=probes)), Mock(OffloadedBlob)
    if is_defect:
        assert _read_object(store, blob) == "cannot be read (failed)"
    else:
        with pytest.raises(Unavailable):
            _read_object(store, blob)


@pytest.mark.parametrize(
    ("streams", "reason"), [([Archived()], "is in an archive storage class"), ([Unavailable("once"), [b"x"]], "")]
)
def test_only_an_object_that_is_not_archived_is_read_again(streams, reason):
    assert _read_object(Mock(stream=Mock(side_effect=streams)), OffloadedBlob("key", 1, crc(b"x"))) == reason


@pytest.mark.parametrize("mode", ["listing", "empty listing", "read"])
def test_the_defects_of_the_blobs_that_are_still_needed_are_reported(tmp_path, monkeypatch, mode):
    monkeypatch.setattr("raftstorage.ops.offloading.verify.BATCH_BLOBS", 2)
    objects = {"unused": b"x", "intact": b"data", "missing": None, "short": b"d", "wrong": b"DATA", "packed": None}
    store, blobs, reports = DirectoryStore(tmp_path), {}, []
    for number, (name, data) in enumerate(objects.items()):
        blobs[name] = OffloadedBlob(BlobKey("default", 1, p64(number), p64(1)), 4, crc(b"data"))
        if data:
            store.create(str(blobs[name].key), data)
    del blobs["unused"]
    cluster = Mock(
        list_blobs=lambda _: iter(blobs.values()), find_needed=lambda keys: {*keys} - {str(blobs["packed"].key)}
    )
    cluster.query().databases = [Mock(blobs=0), Mock(blobs=5, folder="default")]
    store.stat = Mock(wraps=store.stat)
    if mode == "empty listing":
        store.files = lambda prefix: iter(())
    found = verify(cluster, store, read=mode == "read", on_progress=lambda so_far: reports.append(so_far.blobs))
    reasons = {"missing": "is missing", "short": "has 1 bytes instead of 4"}
    reasons |= {"wrong": "does not match its checksum"} if mode == "read" else {}
    assert {each.blob: each.reason for each in found.defects} == {blobs[name]: reasons[name] for name in reasons}
    assert (found.total_blobs, found.bytes, found.defect_count, reports) == (5, 20, len(reasons), [2, 4, 5])
    # Concurrent calls can miss a mock's `call_count`, but not its list of calls.
    assert len(store.stat.call_args_list) == {"listing": 3, "empty listing": 5, "read": 0}[mode]
    assert cluster.confirm.called, "a deposed leader would list too few blobs"
    assert verify(cluster, store, max_defects=1).defects == found.defects[:1]
