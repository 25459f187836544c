"""When an in-place restore holds the writers, and what it plans to write. Mocks replace the cluster."""

from itertools import islice
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock, patch

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.segment import PackEvent, Revision, Segment
from raftstorage.client.backup.stores import BackupError, Missing
from raftstorage.client.cluster import Call
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.errors import RequestRefused
from raftstorage.client.zodb.records.pickles import dumps
from raftstorage.ops.backups import in_place, in_place_plan
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.backups.in_place_plan import PlanOutdated, RestorePlan
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import Ancestry

from tests.unit.ops.backups.mocks import MockClock, attempt, mock_names
from tests.unit.ops.backups.segments import (
    add_segment,
    make_archive,
    store_blob,
    tid,
    update_manifest,
    write_items,
)

COMMITTED = tid(9)


def refuse(reason):
    return RequestRefused(pb.Failure(reason=reason))


@pytest.fixture
def world(monkeypatch):
    mocks = mock_names(monkeypatch, in_place, "RestorePlan compare_restore_point require_not_filling gc_marker")
    target, plan, clock = mocks.target, mocks.RestorePlan.return_value, MockClock(monkeypatch, in_place)
    target.read.return_value.size.objects, target.commits.commit.return_value = 1, COMMITTED
    plan.configure_mock(target=target, saved_tid=tid(1), objects=1, is_referenced=False)
    plan.catch_up.return_value, plan.build_commit.return_value.cluster = 0, target
    mocks.compare_restore_point.return_value = Ancestry.ANCESTOR
    return SimpleNamespace(mocks=mocks, target=target, plan=plan, clock=clock)


def restore(world):
    return in_place.restore_in_place([(RestorePoint("1", Mock(), tid(1)), world.target)]).tid


@pytest.mark.parametrize(("backlogs", "rounds"), [([100], 1), ([101, 100], 2), ([101] * 10, 10)])
def test_writers_are_held_once_the_backlog_is_small_and_until_they_have_drained(world, backlogs, rounds):
    world.plan.catch_up.side_effect = [*backlogs, 0]
    replies = [(Mock(**{"writers_held.is_drained": each}),) for each in (False, True)]
    world.target.call_leader.side_effect = [*replies, None]
    assert restore(world) == COMMITTED
    assert (world.plan.stage_blobs.call_count, world.plan.catch_up.call_count) == (rounds, rounds + 1)
    assert world.clock.pauses == [in_place.DRAIN_POLL_SECONDS] and world.target.wait_for_replicas.called


def test_a_restore_may_have_as_many_databases_as_a_transaction(world, monkeypatch):
    monkeypatch.setattr(in_place, "MAX_JOINT_PARTICIPANTS", 1)
    assert restore(world) == COMMITTED


@pytest.mark.parametrize(("reason", "expected"), [(pb.READ_ONLY, BackupError), (pb.INVALID, None)])
def test_a_missing_role_is_reported_before_the_work(world, reason, expected):
    world.target.call_leader.side_effect = refuse(reason)
    assert attempt(in_place.require_operator, world.target) is expected
    world.target.call_leader.assert_called_once_with(Call("hold_writers", pb.HoldWriters(release=True)))


#: For each object: its record in the transactions 1 and 2, and its record and serial in the database.
#: A missing transaction has not written the object, and None is a deletion.
OBJECTS = {
    "unchanged": ({1: b"a"}, (b"a", 1)),
    "created later": ({}, (b"a", 3)),
    "changed": ({1: b"a", 2: b"bb"}, (b"c", 3)),
    "changed back": ({2: b"a"}, (b"a", 4)),
    "removed": ({1: b"ddd"}, None),
    "deleted before": ({1: b"a", 2: None}, (b"a", 3)),
    "still deleted": ({1: b"a", 2: None}, None),
    "collected before": ({1: b"a"}, None),
    "collected and stored again": ({1: b"a", 2: b"eeee"}, None),
    "created last": ({}, (b"a", 4)),
}
OIDS = {name: tid(1 + 511 * number) for number, name in enumerate(OBJECTS)}


@pytest.fixture
def plan(tmp_path, monkeypatch):
    """A plan that returns a database with OBJECTS to the transaction 2."""
    archive, items = make_archive(tmp_path), []
    for number in (1, 2):
        items += [
            number,
            *(Revision(OIDS[key], saved[number]) for key, (saved, _) in OBJECTS.items() if number in saved),
        ]
        items += [PackEvent(tid(1), True, [OIDS[key] for key in OBJECTS if "collected" in key])] * (number == 1)
    items += [3, Revision(OIDS["unchanged"], b"later")]
    update_manifest(archive, parts=[write_items(archive, 0, 3, items)], packed=tid(1), keeps_garbage=False)
    mocks = mock_names(monkeypatch, in_place_plan, "SpooledParts TransactionReader fill_large_records")
    monkeypatch.setattr(gc_marker, "is_or_was_marked", lambda _: False)
    records = [
        {"oid": OIDS[key], "record": {"data": now[0], "serial": tid(now[1])}}
        for key, (_, now) in OBJECTS.items()
        if now
    ]
    target = MagicMock(**{"read_point.return_value": tid(4), "limits.max_record_bytes": 4})
    target.limits.max_transaction_bytes = 1 << 20
    target.read.return_value.current = pb.CurrentPage(records=records, pack_version=b"first")
    plan = RestorePlan(RestorePoint("1", Archive(archive.store), tid(2)), target)
    plan.mocks = mocks
    return plan


def list_written(plan):
    records = (call.args[0] for call in plan.mocks.SpooledParts.return_value.add.mock_calls)
    return {each.oid: each.data for each in records}


def test_a_plan_writes_the_objects_that_existed_and_differ_now(plan):
    plan.compare(report_progress := Mock())
    assert report_progress.call_count == sum(now is not None for _, now in OBJECTS.values())
    expected = {OIDS["changed"]: b"bb", OIDS["removed"]: b"ddd", OIDS["collected and stored again"]: b"eeee"}
    assert list_written(plan) == expected
    assert (plan.objects, plan.record_bytes, plan.newer_objects, plan.classes) == (3, 9, 3, {"?": 3})

    changed = [{"oid": oid} for oid in (*OIDS.values(), tid(2))]
    plan.mocks.TransactionReader().pages.return_value = [pb.Transactions(transactions=[{"records": changed}] * 2)]
    plan.target.read_point.return_value = tid(6)
    assert plan.catch_up() == 2
    assert list_written(plan) == expected | {OIDS["unchanged"]: b"a", OIDS["changed back"]: b"a"}
    assert (plan.last_tid, plan.newer_objects) == (tid(6), 5)


def test_a_plan_writes_the_saved_objects_after_the_last_current_object(plan):
    del plan.target.read().current.records[2:]
    plan.compare()
    missing = "changed", "changed back", "removed", "collected and stored again"
    assert set(list_written(plan)) == {OIDS[key] for key in missing}


def test_an_unchanged_blob_is_not_written(plan, tmp_path):
    archive = make_archive(tmp_path / "with-blob")
    add_segment(archive, [[Revision(OIDS["unchanged"], b"a", blob=store_blob(archive, b"blob"))]])
    (unchanged := RestorePlan(RestorePoint("1", archive, tid(1)), plan.target)).compare()
    assert unchanged.objects == 0


def test_each_record_comes_from_its_own_segment_and_no_frame_is_read_twice(plan, tmp_path):
    archive = make_archive(tmp_path / "two-segments")
    for data, oids in (b"a", (2, 3)), (b"b", (4, 5)):
        add_segment(archive, [[Revision(tid(oid), data) for oid in oids]])
    with patch.object(Segment, "read_frame", autospec=True, side_effect=Segment.read_frame) as read_frame:
        RestorePlan(RestorePoint("1", Archive(archive.store), tid(2)), plan.target).compare()
    assert list_written(plan) == {tid(2): b"a", tid(3): b"a", tid(4): b"b", tid(5): b"b"}
    reads = [each.args for each in read_frame.mock_calls]
    assert len(reads) == len(set(reads))


def test_a_comparison_that_continues_in_a_replacement_repeats_no_object(plan, monkeypatch):
    read_entries = in_place_plan.entries_by_object

    def lose_segment(*arguments):
        yield from islice(read_entries(*arguments), 2)
        monkeypatch.setattr(in_place_plan, "entries_by_object", read_entries)
        raise Missing("mock of a merge")

    monkeypatch.setattr(in_place_plan, "entries_by_object", lose_segment)
    plan.source.archive.was_replaced = Mock(return_value=True)
    plan.compare()
    assert plan.objects == len(list_written(plan)) == 3


MAPPING = dumps(PersistentMapping) + dumps({"data": {}})
MARKED = gc_marker.add_mark(MAPPING)


@pytest.mark.parametrize(
    ("saved", "expected"),
    [(MAPPING, MARKED), (MARKED, MARKED), (b"encrypted", b"encrypted")],
    ids=["plain", "marked", "opaque"],
)
def test_a_mark_that_is_newer_than_the_backup_stays_in_the_root_alone(
    plan, tmp_path, monkeypatch, saved, expected
):
    archive = make_archive(tmp_path / "unmarked", keeps_garbage=False)
    add_segment(archive, [[Revision(tid(0), saved), Revision(tid(1), MAPPING)]])
    monkeypatch.setattr(gc_marker, "is_or_was_marked", lambda _: True)
    plan.target.limits.max_record_bytes = 1 << 10
    del plan.target.read().current.records[:]
    (marked := RestorePlan(RestorePoint("1", archive, tid(1)), plan.target)).compare()
    assert list_written(plan) == {tid(0): expected, tid(1): MAPPING}
    assert "persistent.mapping.PersistentMapping" in marked.classes


@pytest.mark.parametrize("excess", [0, 1])
def test_a_plan_must_fit_into_one_transaction(plan, excess):
    plan.target.limits.max_transaction_bytes = 9 + 3 * in_place_plan.RECORD_OVERHEAD_BYTES - excess
    assert attempt(plan.compare) is (BackupError if excess else None)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda target: setattr(target.invalidations, "accepted_rollback_count", 2), PlanOutdated),
        (lambda target: setattr(target.read().current, "pack_version", b"second"), PlanOutdated),
        (lambda target: setattr(target.read, "side_effect", refuse(pb.PACKED)), PlanOutdated),
        (lambda target: setattr(target.read, "side_effect", refuse(pb.INVALID)), RequestRefused),
    ],
    ids=["rollback", "pack", "packed snapshot", "other error"],
)
def test_a_pack_or_a_rollback_invalidates_a_plan(plan, change, expected):
    plan.compare()
    change(plan.target)
    assert attempt(plan.catch_up) is expected


def test_a_lost_segment_ends_the_plan(plan):
    plan.source.archive.store.remove(plan.source.archive.manifest.parts[0].name)
    assert attempt(plan.compare) is Missing


@pytest.mark.parametrize("new_tid", [2, 1, None])
def test_a_plan_continues_in_a_replacement_only_if_that_has_the_same_revision(plan, new_tid):
    archive, oid = Archive(plan.source.archive.store), OIDS["changed"]
    (old,) = archive.manifest.parts
    items = [1, Revision(tid(2), b"moves the offsets"), *([2] if new_tid == 2 else [])]
    update_manifest(archive, parts=[write_items(archive, 0, 3, items + [Revision(oid, b"bb")] * bool(new_tid))])
    candidate = in_place_plan._candidate(archive.segment(old).find(oid, tid(3)))
    archive.store.remove(old.name)
    plan.source.archive.cache.retain(())
    assert attempt(plan._add_records, [candidate]) is (None if new_tid == 2 else BackupError)
    assert list_written(plan) == ({oid: b"bb"} if new_tid == 2 else {})
