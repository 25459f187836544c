"""The verdicts of a client's history, for each state of the client and each thing that a node can send."""

from __future__ import annotations

import pytest
from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue
from raftstorage.client.errors import WrongCluster
from raftstorage.client.routing.balancer import Replica
from raftstorage.client.routing.handshake import Timeline
from raftstorage.client.routing.history import NO_MARK, ClientHistory, Contact, EpochMark, EpochRange, Verdict
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import p64

ACCEPT, RECONNECT, ROLL_BACK = Verdict.ACCEPT, Verdict.RECONNECT, Verdict.ROLL_BACK
RENAMED = {"node_id": 1, "timeline_id": "next", "past_timeline_ids": ["mine"]}
PACKED = {"packed": p64(30), "last_tid": p64(30), "common_tid": b""}


def create_history(state: str) -> ClientHistory:
    """Return a client that knows the tids up to 10 from the epoch "first", and up to 20 from "second"."""
    history = ClientHistory(InvalidationQueue())
    history.database_id = "ours"
    history.timeline_id = "mine"
    history.record_epoch(EpochRange(b"first", p64(5), p64(10)))
    history.record_epoch(EpochRange(b"second", p64(10), p64(20)))
    if state != "opening":
        history.begin(p64(20))
    if state == "rolled back":
        history.record_rollback(p64(15), p64(10), has_ids=False, is_proven=True)
    return history


def judge_welcome(fields, after_tid=20, others=()):
    agreeing = {"database_id": "ours", "last_tid": p64(20), "leader": {"node_id": 1, "timeline_id": "mine"}}
    contact = Contact("a:1", p64(after_tid), others, is_leader_connected=bool(others))
    return create_history("started").judge_welcome(contact, pb.Welcome(**agreeing | fields))


@pytest.mark.parametrize(
    ("fields", "after_tid", "verdict", "timeline"),
    [
        pytest.param({}, 20, ACCEPT, Timeline.SAME, id="a failover"),
        pytest.param({"last_tid": p64(10)}, 20, ACCEPT, Timeline.SAME, id="a lagging node"),
        pytest.param({"leader": RENAMED}, 20, ACCEPT, Timeline.RENAMED, id="a recovery without loss"),
        pytest.param(
            {"leader": RENAMED, "is_rolled_back": True}, 20, ROLL_BACK, Timeline.ROLLED_BACK, id="with loss"
        ),
        pytest.param({"is_rolled_back": True}, 20, ROLL_BACK, Timeline.ROLLED_BACK, id="a revert"),
        pytest.param(
            PACKED | {"is_rolled_back": True}, 15, ROLL_BACK, Timeline.ROLLED_BACK, id="a revert and a pack"
        ),
        pytest.param(PACKED | {"common_tid": p64(20)}, 20, ACCEPT, Timeline.SAME, id="a pack with proof"),
        pytest.param(PACKED, 20, ROLL_BACK, Timeline.SAME, id="a pack without proof"),
        pytest.param(PACKED | {"leader": RENAMED}, 20, ROLL_BACK, Timeline.RENAMED, id="a recovery and a pack"),
        pytest.param(PACKED, 15, RECONNECT, Timeline.SAME, id="a pack and an outdated Hello"),
    ],
)
def test_the_verdict_on_a_welcome(fields, after_tid, verdict, timeline):
    assert judge_welcome(fields, after_tid) == (verdict, timeline)


@pytest.mark.parametrize(
    ("fields", "others"),
    [
        pytest.param({"database_id": "theirs"}, (), id="another cluster"),
        pytest.param({"leader": {"timeline_id": "theirs"}}, (), id="another timeline"),
        pytest.param(
            {"is_rolled_back": True}, [Replica("b:1", applied_tid=p64(20))], id="only this node was reverted"
        ),
    ],
)
def test_a_node_with_another_database_is_refused(fields, others):
    with pytest.raises(WrongCluster):
        judge_welcome(fields, others=others)


@pytest.mark.parametrize(
    ("state", "after_tid", "last_tid", "verdict"),
    [
        ("started", b"", 30, RECONNECT),
        ("started", b"", 20, ACCEPT),
        ("opening", b"", 30, ACCEPT),
        ("started", p64(20), 30, ACCEPT),
        ("rolled back", b"", 20, RECONNECT),
    ],
)
def test_a_new_stream_must_not_skip_transactions(state, after_tid, last_tid, verdict):
    assert create_history(state).judge_stream_start(after_tid, p64(last_tid)) is verdict


@pytest.mark.parametrize(
    ("stream_tid", "tids", "when_started", "when_rolled_back"),
    [
        (10, [12], ACCEPT, ACCEPT),
        (10, [15, 20, 30], ACCEPT, ACCEPT),
        (10, [15, 30], RECONNECT, ACCEPT),
        (10, [20, 30], ACCEPT, RECONNECT),
        (10, [30], RECONNECT, RECONNECT),
        (20, [30], ACCEPT, ACCEPT),
    ],
)
def test_a_stream_must_have_the_last_transaction(stream_tid, tids, when_started, when_rolled_back):
    message = pb.Invalidations(transactions=[{"tid": p64(each)} for each in tids])
    assert create_history("started").judge_stream(p64(stream_tid), message) is when_started
    assert create_history("rolled back").judge_stream(p64(stream_tid), message) is when_rolled_back


@pytest.mark.parametrize(
    ("state", "on_contradiction"), [("opening", ROLL_BACK), ("started", RECONNECT), ("rolled back", ACCEPT)]
)
@pytest.mark.parametrize(
    ("epoch_id", "low", "high", "checked_tid", "contradicts"),
    [
        pytest.param(b"second", 10, 30, 0, False, id="the same epoch continues"),
        pytest.param(b"first", 5, 10, 0, False, id="a lagging node"),
        pytest.param(b"other", 0, 5, 0, False, id="before the known epochs"),
        pytest.param(b"other", 20, 30, 0, False, id="a new leader"),
        pytest.param(b"other", 19, 20, 0, True, id="an equal tid"),
        pytest.param(b"other", 5, 6, 0, True, id="in an earlier epoch"),
        pytest.param(b"first", 5, 11, 0, True, id="an epoch that continued elsewhere"),
        pytest.param(b"other", 10, 30, 20, False, id="the handshake has decided"),
    ],
)
def test_a_tid_has_only_one_epoch(state, on_contradiction, epoch_id, low, high, checked_tid, contradicts):
    verdict = create_history(state).judge_epoch(EpochRange(epoch_id, p64(low), p64(high)), p64(checked_tid))
    assert verdict is (on_contradiction if contradicts else ACCEPT)


@pytest.mark.parametrize(
    ("state", "tid", "mark"),
    [("started", 20, EpochMark(p64(20), b"second")), ("started", 15, NO_MARK), ("rolled back", 20, NO_MARK)],
)
def test_a_node_gets_only_an_epoch_that_the_client_still_follows(state, tid, mark):
    assert create_history(state).find_latest_epoch(p64(tid)) == mark


@pytest.mark.parametrize("has_ids", [False, True])
def test_an_unknown_commit_from_before_a_rollback_has_failed_only_if_the_ids_were_kept(has_ids):
    history = create_history("started")
    history.record_rollback(p64(15), p64(10), has_ids=has_ids, is_proven=True)
    assert history.can_resolve(0) is has_ids
    assert history.can_resolve(1)
