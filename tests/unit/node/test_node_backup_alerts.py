"""When a subscriber is overdue, and when a database counts as having no backup."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftstorage.client.cluster.calls.admin import subscribe
from raftstorage.node.diagnostics.backups import find_deadline, is_subscriber_overdue, lacks_backup
from raftstorage.proto.admin_pb2 import SiteStatus, SubscriberStatus
from raftstorage.proto.storage_pb2 import Subscription
from raftstorage.proto.tids import Z64

from tests.support.in_process import start_nodes
from tests.support.ledger import run
from tests.unit.node.databases import Hosting, write

MINUTE, HOUR, DAY = 60, 3600, 86_400
NOW, TID = 100 * DAY, (1).to_bytes(8)


@pytest.mark.parametrize(
    ("interval", "since_progress", "age", "expected"),
    [
        (5, 9 * MINUTE, 9 * MINUTE, False),
        (5, 11 * MINUTE, 11 * MINUTE, True),
        (5, MINUTE, 5 * HOUR, False),  # a long first copy
        (5, MINUTE, 37 * HOUR, True),  # it never catches up
        (HOUR, 90 * MINUTE, 90 * MINUTE, False),
        (HOUR, 2 * HOUR, 2 * HOUR, True),
        (7 * DAY, 8 * DAY, 8 * DAY, False),
        (0, 35 * HOUR, 35 * HOUR, False),
        (0, 37 * HOUR, 37 * HOUR, True),
    ],
)
def test_a_subscriber_is_overdue_by_its_own_interval(
    interval: int, since_progress: int, age: int, expected: bool
) -> None:
    """The subscriber has just reported, as a job does that fails after every start."""
    moved, complete = NOW - since_progress, NOW - age
    stored = Subscription(
        interval=interval, reported_at=NOW * 1000, advanced_at=moved * 1000, caught_up_at=complete * 1000
    )
    assert (
        is_subscriber_overdue(SubscriberStatus(caught_up_at=complete, deadline=find_deadline(stored)), NOW)
        == expected
    )


@pytest.mark.parametrize(
    ("subscriber", "last_tid", "site", "expected"),
    [
        (None, Z64, None, False),
        (None, TID, None, True),
        (None, TID, SiteStatus(site="primary:7441"), False),
        (None, TID, SiteStatus(site="former:7441", untold=True), True),
        (Subscription(name="s3://a", tid=TID), TID, None, False),
        (Subscription(name="s3://a", tid=Z64), TID, None, True),
        (Subscription(name="s3://a", tid=TID, missing=True), TID, None, True),
        (Subscription(name="site b", tid=TID), TID, None, True),
    ],
)
def test_only_a_backup_with_data_covers_a_database(
    subscriber: Subscription | None, last_tid: bytes, site: SiteStatus | None, expected: bool
) -> None:
    assert lacks_backup([subscriber] if subscriber else [], last_tid, site) == expected


@pytest.mark.integration
@pytest.mark.parametrize("without_backup", [False, True])
def test_the_metrics_follow_the_backup_job(tmp_path: Path, without_backup: bool) -> None:
    with start_nodes(tmp_path, 1, without_backup=without_backup) as nodes, Hosting(nodes) as hosting:

        def sample(metric: str, **labels: str) -> float | None:
            registry = nodes.nodes[1].metrics.registry
            return registry.get_sample_value(f"raftstorage_{metric}", {"database": "shop"} | labels)

        hosting.catalog.create(["shop"])
        assert sample("database_lacks_backup") == 0
        write(shop := hosting.database("shop"), answer=42)
        assert sample("database_lacks_backup") == (not without_backup)
        run("backup", tmp_path / "backup", "--cluster", nodes.addresses, "--all", "--expect-every", "1h")
        (copy,) = hosting.catalog.list().databases[1].subscribers
        assert copy.deadline - copy.caught_up_at == pytest.approx(100 * MINUTE)
        assert (sample("database_lacks_backup"), sample("copy_overdue", copy=copy.name)) == (0, 0)
        subscribe(shop.storage.cluster, copy.name, copy.tid)  # as the job of an earlier release does
        assert sample("copy_overdue", copy=copy.name) is None
