"""Which cluster may continue a backup, and how current the backup then is. The clusters are mocks."""

from types import SimpleNamespace

import pytest
from raftstorage.client.backup.manifest import Manifest, SegmentInfo
from raftstorage.client.backup.stores import BackupError, Unavailable
from raftstorage.client.cluster.calls.filling import FillState
from raftstorage.client.routing.sites import Site
from raftstorage.ops.backups import source_site
from raftstorage.ops.backups.source_site import Diverged, SourceFenced, SourceState
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import NO_POSITION, Ancestry, Position, Presence
from raftstorage.proto.tids import Z64

from tests.unit.ops.backups.mocks import NOW, attempt, mock_names
from tests.unit.ops.backups.segments import tid

POSITION = Position(tid(9))


def make_cluster(**leader):
    return SimpleNamespace(timeline_id="own", site=Site("id", pb.Leader(timeline_id="own", **leader)))


def make_archive(timeline_id, **fields):
    """Return a mock of a backup that ends with the transaction 5."""
    parts = [SegmentInfo("segment", Z64, tid(5), Z64, 0, 0, "", 0, 0, 0)]
    manifest = Manifest("id", timeline_id=timeline_id, parts=parts, **fields)
    return SimpleNamespace(manifest=manifest, store=SimpleNamespace(name="location"))


def follow(seconds_ago, site="primary", **fields):
    return {"replication_id": b"id", "site": site, "caught_up_at": int(1000 * (NOW - seconds_ago)), **fields}


@pytest.mark.parametrize(
    ("role", "is_withheld", "complete_at", "warning"),
    [
        ({}, False, NOW, ""),
        ({}, True, 0, "has not finished"),
        ({"is_fenced": True}, False, 0, ""),
        (follow(-5), False, NOW, ""),
        (follow(60), False, NOW - 60, ""),
        (follow(61), False, NOW - 61, "caught up with primary since"),
        (follow(NOW), False, 0, "caught up with primary yet"),
        (follow(0, replication_error="error"), False, NOW, "caught up"),
        (follow(120, "backup:/path"), False, NOW - 120, ""),
        (follow(121, "backup:/path"), False, NOW - 121, "caught up"),
    ],
)
def test_a_backup_is_only_as_current_as_its_source(role, is_withheld, complete_at, warning):
    state = SourceState(tid(1), NOW, pb.SiteRole(**role), is_withheld=is_withheld)
    assert state.complete_at == complete_at
    assert warning in state.describe_lag() and bool(warning) == bool(state.describe_lag())


RECOVERED = {"past_timeline_ids": ["old"], "abandoned_timeline_ids": ["old"], "members": [{}, {}]}
ALONE = {"past_timeline_ids": ["old"], "members": [{}, {"learner": True}]}


@pytest.mark.parametrize(
    ("timeline_id", "fields", "leader", "expected"),
    [
        ("old", {}, RECOVERED, True),
        ("own", {}, RECOVERED, False),
        ("", {}, RECOVERED, False),
        ("old", {}, RECOVERED | {"site_role": {"replication_id": b"id"}}, False),
        ("old", {"promoted": 1}, RECOVERED | {"site_role": {"lineage": {"promoted_at": 2}}}, False),
        ("old", {"promoted": 2}, RECOVERED | {"site_role": {"lineage": {"promoted_at": 2}}}, True),
        ("old", {"refuses_copies": True}, ALONE, True),
        ("old", {"refuses_copies": False}, ALONE, False),
        ("old", {"refuses_copies": True}, ALONE | {"members": [{}, {}]}, False),
        (
            "old",
            {},
            RECOVERED | {"past_timeline_ids": ["older", "old"], "abandoned_timeline_ids": ["older"]},
            False,
        ),
        ("secondary", {"origin": "old"}, RECOVERED, True),
        ("secondary", {"origin": "own"}, RECOVERED, False),
        ("secondary", {"origin": "old"}, ALONE, False),
    ],
)
def test_the_clusters_that_must_adopt_a_backup(timeline_id, fields, leader, expected):
    assert (
        source_site.needs_adoption(make_archive(timeline_id, **fields).manifest, make_cluster(**leader))
        is expected
    )


@pytest.mark.parametrize(
    ("timeline_id", "promoted", "role", "expected"),
    [
        ("own", 9, {}, NO_POSITION),
        ("first", 0, {"replication_id": b"id", "lineage": {"origin": "first"}}, NO_POSITION),
        ("third", 0, {"replication_id": b"id", "lineage": {"origin": "first"}}, Diverged),
        ("third", 7, {"replication_id": b"id", "lineage": {"other_promoted_at": 7}}, NO_POSITION),
        ("third", 6, {"replication_id": b"id", "lineage": {"other_promoted_at": 7}}, Diverged),
        (
            "third",
            8,
            {"replication_id": b"id", "lineage": {"other_promoted_at": 7, "promoted_at": 8}},
            BackupError,
        ),
        ("third", 7, {"common_tid": tid(5), "lineage": {"other_promoted_at": 7, "promoted_at": 8}}, NO_POSITION),
        ("third", 7, {"common_tid": tid(4), "lineage": {"other_promoted_at": 7, "promoted_at": 8}}, Diverged),
        ("third", 9, {"common_tid": tid(5), "lineage": {"other_promoted_at": 9, "promoted_at": 8}}, BackupError),
    ],
)
def test_after_a_pack_a_backup_without_epochs_needs_the_same_timeline(
    monkeypatch, timeline_id, promoted, role, expected
):
    mocks = mock_names(monkeypatch, source_site, "is_backup_of find_in_cluster describe_lost_change")
    mocks.find_in_cluster.return_value = Presence.PACKED
    archive, cluster = make_archive(timeline_id, promoted=promoted), make_cluster(site_role=role)
    assert attempt(source_site.check_ancestry, archive, cluster, POSITION) == expected
    mocks.is_backup_of.return_value = False
    assert attempt(source_site.check_ancestry, archive, cluster, POSITION) is BackupError


@pytest.mark.parametrize(
    ("ancestry", "role", "error", "reason"),
    [
        (Ancestry.AHEAD, {"replication_id": b"id"}, Unavailable, "Wait"),
        (Ancestry.AHEAD, {}, Diverged, "it is another database.* restore the backup"),
        (Ancestry.DIVERGED, {"replication_id": b"id"}, Diverged, "it is another database"),
        (Ancestry.DIVERGED, {"takeover_id": b"id"}, Diverged, "forced failover"),
        (Ancestry.UNKNOWN, {"replication_id": b"id"}, Diverged, "no epoch in common"),
    ],
)
def test_only_a_lagging_secondary_site_is_worth_waiting_for(monkeypatch, ancestry, role, error, reason):
    mock_names(
        monkeypatch, source_site, "is_backup_of compare describe_lost_change"
    ).compare.return_value = ancestry
    with pytest.raises(error, match=reason):
        source_site.check_ancestry(make_archive("own"), make_cluster(site_role=role), POSITION)


FENCED = {"is_fenced": True, "common_tid": tid(7)}


@pytest.mark.parametrize(
    ("timeline_id", "first_role", "role", "filled_to", "expected"),
    [
        ("other", {}, {}, b"", (9, False, False)),
        ("own", {}, {}, tid(9), (9, False, True)),
        ("own", {}, {}, tid(6), (6, True, True)),
        ("own", {}, FENCED, b"", (7, False, False)),
        ("own", FENCED, {}, tid(6), (6, True, True)),
        ("other", FENCED, FENCED, b"", SourceFenced),
        ("own", {"readable_from": tid(9)}, {}, b"", (9, False, False)),
        ("own", {"readable_from": tid(10)}, {}, b"", Unavailable),
    ],
)
def test_the_last_transaction_that_a_run_may_save(monkeypatch, timeline_id, first_role, role, filled_to, expected):
    mocks = mock_names(monkeypatch, source_site, "get_clock_and_site_role read_fill_state check_history")
    mocks.get_clock_and_site_role.return_value = NOW, pb.SiteRole(**first_role)
    mocks.read_fill_state.return_value = FillState(POSITION, filled_to)

    def read():
        state = source_site.read_source(make_archive(timeline_id), make_cluster(site_role=role))
        assert state.position is mocks.check_history.return_value
        return int.from_bytes(state.last_tid), state.is_withheld, state.is_filling

    assert attempt(read) == expected
