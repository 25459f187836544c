"""When a new segment may rely on its uploaded blobs. The store and the clock are mocks."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.client.backup import uploads
from raftstorage.client.backup.manifest import Manifest
from raftstorage.client.backup.stores import Unavailable

DIGEST = bytes(32)


@pytest.mark.parametrize("event", ["expiry", "new manifest"])
@pytest.mark.parametrize("blob", ["uploaded", "reused", "deleted"])
def test_a_blob_that_has_lost_its_protection_must_be_new_and_exist(monkeypatch, event, blob):
    now, store = Mock(return_value=0), Mock(can_be_unmounted=False)
    monkeypatch.setattr(uploads, "time", Mock(time=now, monotonic=now))
    pending = uploads.PendingUploads(store)
    pending.begin_segment(Manifest("id", number=1))
    pending.add(DIGEST)
    if blob == "reused":
        assert pending.try_reuse(DIGEST)
    elif blob == "deleted":
        store.stat.return_value = None
    now.return_value = uploads.UPLOAD_LIFETIME_SECONDS if event == "expiry" else 0
    latest = Manifest("id", number=2 if event == "new manifest" else 1)
    with pytest.raises(Unavailable) if blob != "uploaded" else nullcontext():
        pending.require_protection(latest, lambda: [DIGEST])
