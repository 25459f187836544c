"""Subscriptions: how a backup or a secondary site reports its position and holds back packs."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.cluster.calls import admin
from raftstorage.client.cluster.calls.admin import (
    SubscriptionRefused,
    list_subscriptions,
    report_test_restore,
    subscribe,
    unsubscribe,
)
from raftstorage.proto import storage_pb2 as pb

from tests.support.commits import commit_new

pytestmark = pytest.mark.integration


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A database with two transactions."""
    db_address = f"embedded:{tmp_path / 'database'}"
    with closing(ClientStorage(db_address)) as storage:
        commit_new(storage, b"one")
        commit_new(storage, b"two")
        found = Cluster(db_address, name="backup", read_only=True)
        found.open(timeout=10)
        yield found
        found.close()


def test_subscription_shows_the_latest_report(cluster: Cluster) -> None:
    last, begun = cluster.read_point(), time.time()
    assert list_subscriptions(cluster) == []
    subscribe(cluster, "nightly", bytes(8))
    subscribe(cluster, "nightly", last)
    subscribe(cluster, "Zürich, <b>", last)
    report_test_restore(cluster, "nightly", 3.5, "no room")
    other, found = list_subscriptions(cluster)
    assert (other.name, other.tried, other.problem) == ("Zürich, <b>", 0.0, "")
    assert (found.name, found.tid, found.seconds, found.problem) == ("nightly", last, 3.5, "no room")
    assert begun - 1 < found.time <= found.tried < time.time() + 1
    report_test_restore(cluster, "nightly", 2.0)
    assert list_subscriptions(cluster)[1].problem == ""
    for _ in range(2):
        unsubscribe(cluster, "nightly")
        assert list_subscriptions(cluster) == [other]


def test_pack_resumes_automatically_when_the_subscriber_catches_up(cluster: Cluster) -> None:
    """The client that requested the pack does not wait for that."""
    last = cluster.read_point()
    subscribe(cluster, "nightly", bytes(8))
    writer = Cluster(cluster.addresses[0], name="pack")
    writer.open(timeout=10)
    state = admin.pack(writer, last, False)
    assert (state.phase, state.tid, state.wanted) == ("done", b"", last)
    assert (
        "'nightly' (until" in (description := admin.describe_deferred_pack(state))
        and "raftstorage unsubscribe COPY" in description
    )
    subscribe(cluster, "nightly", last)
    progress = Call("pack_progress", pb.PackProgress())
    deadline = time.monotonic() + 30
    while (state := writer.read(progress).pack).tid != last:
        assert time.monotonic() < deadline
    assert (state.wanted, admin.describe_deferred_pack(state)) == (b"", "")
    writer.close()


def test_invalid_subscription_is_refused_with_the_reason(cluster: Cluster) -> None:
    last = cluster.read_point()
    for name, tid, reason in (
        ("", last, "printable"),
        ("a\nline", last, "printable"),
        ("x" * 101, last, "100"),
        ("x", b"short", "8 bytes"),
        ("x", b"\xff" * 8, "this database does not have"),
    ):
        with pytest.raises(SubscriptionRefused, match=reason):
            subscribe(cluster, name, tid)
    with pytest.raises(SubscriptionRefused, match="no subscription named 'x'"):
        report_test_restore(cluster, "x", 1.0)
    for number in range(100):
        subscribe(cluster, f"{number}", last)
    with pytest.raises(SubscriptionRefused, match="100 subscriptions"):
        subscribe(cluster, "x", last)
    subscribe(cluster, "7", last)
