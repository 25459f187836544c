"""Scripts read the keys of `--json`, so a key keeps its name when its field in admin.proto gets another."""

import pytest
from raftstorage.ops.admin.status_json import scalar_fields
from raftstorage.proto import admin_pb2 as pb

KEYS = {
    pb.StatusReply: "history past given_up pack_wanted",
    pb.DatabaseStatus: "pack_wanted",
    pb.SubscriberStatus: "complete tried seconds problem awaited is_unchosen",
    pb.OffloadStatus: "reported complete swept",
    pb.MemberStatus: "version",
    pb.UpkeepJob: "has_passed",
    pb.SiteStatus: "complete behind whole_from stopped common untold trouble omitted",
}


@pytest.mark.parametrize("message", KEYS, ids=lambda message: message.__name__)
def test_the_released_keys_stay(message):
    assert set(KEYS[message].split()) <= scalar_fields(message()).keys()
