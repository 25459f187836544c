"""Which second backups are reported, beside each kind of first backup."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest
from raftstorage.node.diagnostics.data_findings import check_subscribers
from raftstorage.node.monitoring.database_metrics import DatabaseCollector, DatabaseSample
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.writes.subscriptions import subscriber_statuses
from raftstorage.proto.admin_pb2 import DatabaseStatus
from raftstorage.proto.sites import SITE_SUBSCRIBER_PREFIX
from raftstorage.proto.storage_pb2 import PackState, Subscription

DAY, TID = 86_400, b"\1" * 8
#: By kind: whether it works, its age in days, and its fields.
FIRST = {
    "hourly": (True, 0, {"interval": 3600}),
    "nightly without an interval": (True, 1, {}),
    "weekly": (True, 3, {"interval": 7 * DAY}),
    "stopped": (False, 1, {"interval": 3600}),
    "stopped without an interval": (False, 2, {}),
    "another snapshot": (False, 0, {"is_first_run": True}),
    "with a gap": (False, 0, {"interval": 3600, "missed_pack_tid": TID}),
    "missing": (False, 0, {"interval": 3600, "missing": True}),
    "not restorable": (False, 0, {"interval": 3600, "test_restore": {"problem": "corrupt"}}),
    "empty": (False, 0, {"interval": 3600, "tid": bytes(8)}),
    "a tenant's": (False, 0, {"interval": 3600, "owner": {"scoped": True}}),
    "a site": (False, 0, {"name": f"{SITE_SUBSCRIBER_PREFIX}b"}),
}
#: By kind: whether a working backup excuses it, its age in days, and its fields. Each has a gap.
SECOND = {
    "a snapshot": (True, 100, {"is_first_run": True}),
    "monthly": (True, 29, {"interval": 30 * DAY}),
    "monthly, late": (False, 50, {"interval": 30 * DAY, "is_first_run": True}),
    "run twice": (False, 2, {}),
    "nightly": (False, 0, {"interval": DAY}),
    "a missing snapshot": (False, 2, {"is_first_run": True, "missing": True}),
}


def subscribe(days, fields):
    stamp = int((time.time() - days * DAY) * 1000)
    return Subscription(**{"name": "first", "tid": TID, "caught_up_at": stamp, "advanced_at": stamp, **fields})


@pytest.mark.parametrize("first", FIRST)
def test_only_a_working_backup_excuses_a_snapshot_or_a_rare_copy(first):
    works, *description = FIRST[first]
    for kind, (is_excusable, days, fields) in SECOND.items():
        both = [subscribe(*description), subscribe(days, {"name": "second", "missed_pack_tid": TID, **fields})]
        subscriptions = SimpleNamespace(by_name={each.name: each for each in both})
        mock_engine = SimpleNamespace(subscriptions=subscriptions, last_tid=TID)
        status = DatabaseStatus(subscribers=subscriber_statuses(mock_engine, PackState(), Caller()), last_tid=TID)
        is_reported = any("'second'" in each.text for each in check_subscribers(status, time.time(), ""))
        assert is_reported != (works and is_excusable), kind

        collector = DatabaseCollector()
        samples = [DatabaseSample("1", True, PackState(), subscriptions=both, last_tid=TID)]
        collector.samples = samples.copy
        (extra,) = (each for each in collector.collect() if each.name == "raftstorage_copy_extra")
        assert [each.value for each in extra.samples] == [0, not is_reported], kind
