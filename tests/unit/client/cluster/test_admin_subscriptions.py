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
def client(tmp_path: Path) -> Iterator[Cluster]:
    """A database with two transactions."""
    db_address = f"embedded:{tmp_path / 'database'}"
    with closing(ClientStorage(db_address)) as storage:
        commit_new(storage, b"one")
        commit_new(storage, b"two")
        found = Cluster(db_address, name="backup", read_only=True)
        found.open(timeout=10)
        yield found
        found.close()


def test_subscription_shows_the_latest_report(client: Cluster) -> None:
    last, begun = client.read_point(), time.time()
    assert list_subscriptions(client) == []
    subscribe(client, "nightly", bytes(8))
    subscribe(client, "nightly", last)
    subscribe(client, "Zürich, <b>", last)
    report_test_restore(client, "nightly", 3.5, "no room")
    other, found = list_subscriptions(client)
    assert (other.name, other.tested_at, other.test_restore_problem) == ("Zürich, <b>", 0.0, "")
    assert (found.name, found.tid, found.test_restore_seconds, found.test_restore_problem) == (
        "nightly",
        last,
        3.5,
        "no room",
    )
    assert begun - 1 < found.reported_at <= found.tested_at < time.time() + 1
    report_test_restore(client, "nightly", 2.0)
    assert list_subscriptions(client)[1].test_restore_problem == ""
    for _ in range(2):
        unsubscribe(client, "nightly")
        assert list_subscriptions(client) == [other]


def test_pack_resumes_automatically_when_the_subscriber_catches_up(client: Cluster) -> None:
    """The client that requested the pack does not wait for that."""
    last = client.read_point()
    subscribe(client, "nightly", bytes(8))
    writer = Cluster(client.addresses[0], name="pack")
    writer.open(timeout=10)
    state = admin.pack(writer, last, False)
    assert (state.phase, state.tid, state.requested_tid) == ("done", b"", last)
    assert (
        "'nightly' (until" in (description := admin.describe_deferred_pack(state))
        and "raftstorage unsubscribe COPY" in description
    )
    subscribe(client, "nightly", last)
    progress = Call("pack_progress", pb.PackProgress())
    deadline = time.monotonic() + 30
    while (state := writer.read(progress).pack).tid != last:
        assert time.monotonic() < deadline
    assert (state.requested_tid, admin.describe_deferred_pack(state)) == (b"", "")
    writer.close()


def test_invalid_subscription_is_refused_with_the_reason(client: Cluster) -> None:
    last = client.read_point()
    for name, tid, reason in (
        ("", last, "printable"),
        ("a\nline", last, "printable"),
        ("x" * 101, last, "100"),
        ("x", b"short", "8 bytes"),
        ("x", b"\xff" * 8, "this database does not have"),
    ):
        with pytest.raises(SubscriptionRefused, match=reason):
            subscribe(client, name, tid)
    with pytest.raises(SubscriptionRefused, match="no subscription named 'x'"):
        report_test_restore(client, "x", 1.0)
    for number in range(100):
        subscribe(client, f"{number}", last)
    with pytest.raises(SubscriptionRefused, match="100 subscriptions"):
        subscribe(client, "x", last)
    subscribe(client, "7", last)
