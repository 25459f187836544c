"""Tests of a subscriber's lag, which depends on what it is missing and on when it last reported being complete."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftstorage.node.engine.copies.subscriptions import Subscriptions
from raftstorage.proto import CONFIRMED_TIME_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import timestamp_tid

from tests.support.engine_commands import change, feed, in_fragments
from tests.support.engines import MemoryEngine, RocksEngine
from tests.unit.node.engine.catalog_commands import enable_databases

HOUR = 3600.0
BEGIN = 1_700_000_000.0


class Site:
    """An engine with one subscriber. Times are in hours."""

    def __init__(self) -> None:
        self.engine = MemoryEngine()
        self._base = 0

    def commit(self, hour: float) -> bytes:
        tid = timestamp_tid(BEGIN + hour * HOUR)
        number = int.from_bytes(tid, "big")
        feed(self.engine, *in_fragments(tid * 2, number, change(0, base=self._base)))
        self._base = number
        return tid

    def subscribe(self, hour: float, tid: bytes) -> float:
        """Report the subscriber's position, and return the last time at which it was complete."""
        stamp = int((BEGIN + hour * HOUR) * 1000)
        command = pb.SubscribeCommand(subscribe=pb.Subscribe(name="copy", tid=tid), stamp=stamp)
        feed(self.engine, pb.Command(subscribe=command).SerializeToString())
        return round((self.engine.subscriptions.by_name["copy"].caught_up_at / 1000 - BEGIN) / HOUR, 3)


def test_lag_starts_at_the_first_missing_commit() -> None:
    site = Site()
    first = site.commit(0)
    assert site.subscribe(10, first) == 10, "a subscriber that has every commit must have no lag"
    second = site.commit(20)
    site.commit(21)
    assert site.subscribe(30, first) == 20
    assert site.subscribe(31, second) == 21
    assert site.subscribe(32, site.commit(31.5)) == 32


def test_lag_of_an_initial_copy_starts_when_the_copy_began() -> None:
    site = Site()
    tids = [site.commit(hour) for hour in range(5)]
    assert [site.subscribe(100, bytes(8)), site.subscribe(101, bytes(8)), site.subscribe(102, tids[1])] == [
        100,
        100,
        100,
    ]
    assert site.subscribe(103, tids[-1]) == 103
    assert site.subscribe(104, bytes(8)) == 104, "the lag must restart when the copy starts over"


def test_database_without_subscribers_stores_no_subscription_state(tmp_path: Path) -> None:
    """Without a subscriber, packs store no events. With a subscriber, the state survives reopening."""
    engine = RocksEngine(tmp_path / "database")
    tid = timestamp_tid(BEGIN)
    feed(engine, *in_fragments(tid * 2, int.from_bytes(tid, "big"), change(0)))
    pack = pb.PackCommand(pack_id=b"1" * 16, tid=tid, active_since=1)
    feed(engine, pb.Command(pack=pack).SerializeToString())
    assert [key for key, _ in engine.state.store.scan("packing", b"")] == [b"pack", b"removal"]
    command = pb.SubscribeCommand(subscribe=pb.Subscribe(name="copy", tid=bytes(8)), stamp=5)
    pack.pack_id, pack.collect = b"2" * 16, True
    feed(engine, pb.Command(subscribe=command).SerializeToString(), pb.Command(pack=pack).SerializeToString())
    known, digest = dict(engine.subscriptions.by_name), engine.digest()
    assert engine.subscriptions.waiting_pack is not None and engine.subscriptions.waiting_pack.tid == tid
    engine.flush()
    engine.close()
    engine = RocksEngine(tmp_path / "database")
    assert (engine.subscriptions.by_name, engine.digest(), engine.subscriptions.last_discarded_event) == (
        known,
        digest,
        1,
    )
    assert engine.subscriptions.waiting_pack is not None and engine.subscriptions.waiting_pack.tid == tid
    engine.close()


def test_pack_of_an_empty_database_is_not_deferred() -> None:
    """Otherwise the leader would propose the deferred pack forever."""
    engine = MemoryEngine()
    pack = pb.PackCommand(pack_id=b"1" * 16, tid=b"\x7f" * 8, collect=True, active_since=1)
    feed(engine, pb.Command(pack=pack).SerializeToString())
    assert engine.subscriptions.waiting_pack is None


@pytest.mark.parametrize(
    ("fields", "rejection"),
    [
        ({"name": "other", "missing": True}, "no subscription named"),
        ({"name": "other", "test_restore": {}}, "no subscription named"),
        ({"name": "other", "delay": {}}, "no subscription named"),
        ({"name": "copy", "tid": b"\x7f" * 8}, "has transactions that this database does not have"),
        ({"name": "copy", "tid": bytes(7)}, "has transactions that this database does not have"),
        ({"name": "copy"}, "unknown subscription"),
    ],
)
def test_a_rejected_request_changes_no_subscription(fields, rejection):
    site = Site()
    enable_databases(site.engine.databases, CONFIRMED_TIME_LEVEL)
    site.subscribe(1, site.commit(0))
    before = list(site.engine.state.store.scan("packing", b""))
    (outcome,) = feed(site.engine, pb.Command(subscribe={"subscribe": fields, "stamp": 5}).SerializeToString())
    assert rejection in outcome.rejection
    assert list(site.engine.subscriptions.by_name) == ["copy"]
    assert list(site.engine.state.store.scan("packing", b"")) == before


@pytest.mark.parametrize("level", [CONFIRMED_TIME_LEVEL - 1, CONFIRMED_TIME_LEVEL])
@pytest.mark.parametrize(
    "report",
    [{"missing": True}, {"test_restore": {"problem": "corrupt"}}, {"delay": {"seconds": 3}}, {"refusal": 1}],
)
def test_a_report_is_stored_from_its_level_on_and_does_not_move_the_subscriber(report, level):
    site = Site()
    enable_databases(site.engine.databases, level)
    site.subscribe(1, site.commit(0))
    expected = pb.Subscription()
    expected.CopyFrom(site.engine.subscriptions.by_name["copy"])
    if level == CONFIRMED_TIME_LEVEL or report.keys() <= {"missing", "test_restore"}:
        expected.MergeFrom(pb.Subscription(**report, tested_at=5 if "test_restore" in report else 0))
    command = pb.SubscribeCommand(subscribe={"name": "copy", **report}, stamp=5)
    feed(site.engine, pb.Command(subscribe=command).SerializeToString())
    site.engine.reload()
    assert site.engine.subscriptions.by_name == {"copy": expected}


def test_pack_events_are_numbered_without_gaps_and_only_the_oldest_are_discarded(monkeypatch):
    monkeypatch.setattr(Subscriptions, "max_events", 3)
    site, tids = Site(), []
    site.subscribe(0, bytes(8))
    for number in range(1, 6):
        tids.append(site.commit(number))
        feed(site.engine, pb.Command(pack={"pack_id": b"%016d" % number, "tid": tids[-1]}).SerializeToString())
        site.engine.reload()
        subscriptions = site.engine.subscriptions
        events = [(each.number, each.tid) for each in subscriptions.pack_events(bytes(8), 0)]
        assert events == list(enumerate(tids, 1))[-3:]
        assert subscriptions.last_discarded_event == max(0, number - 3)
    assert [each.number for each in subscriptions.pack_events(bytes(8), 4)] == [5]
    assert [each.number for each in subscriptions.pack_events(tids[3], 0)] == [4, 5]
