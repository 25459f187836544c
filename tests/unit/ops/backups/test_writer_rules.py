"""What a backup run writes into its segments and records in its manifests. Mocks replace the database."""

import hashlib
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.segment import BlobInfo, OidList, PackEvent, Revision, TransactionHeader
from raftstorage.client.backup.stores import DirectoryStore, Unavailable
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.cluster.calls.times import ClockEvidence
from raftstorage.client.errors import RequestRefused
from raftstorage.client.routing.sites import Site
from raftstorage.ops.backups import writer
from raftstorage.ops.backups.source_site import SourceState
from raftstorage.ops.backups.writer import Progress
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import Epoch, Position
from raftstorage.proto.periods import WrongPeriod
from raftstorage.proto.tids import Z64, timestamp_tid

from tests.unit.ops.backups.mocks import NOW, MockClock, attempt, mock_names
from tests.unit.ops.backups.segments import make_archive, tid, update_manifest

POSITION = Position(tid(9), 5, (Epoch(b"epoch", Z64, 0),))


def make_transaction(number, blob=b"", **fields):
    record = {"oid": Z64, "data": b"root"} | ({"blob": {"size": len(blob)}, "blob_data": blob} if blob else {})
    return {"tid": tid(number), "records": [record], **fields}


def make_page(*numbers, **fields):
    return pb.Transactions(transactions=map(make_transaction, numbers), **fields)


@pytest.fixture
def world(tmp_path, monkeypatch):
    names = "read_source read_clock_evidence read_position check_history TransactionReader download"
    mocks = mock_names(monkeypatch, writer, names)
    marks = mock_names(monkeypatch, gc_marker, "is_or_was_marked has_mark")
    marks.is_or_was_marked.return_value = marks.has_mark.return_value = False
    mocks.read_position.return_value = mocks.check_history.return_value = POSITION
    cluster = Mock(timeline_id="own", site=Site("id", pb.Leader(timeline_id="own")))
    MockClock(monkeypatch, writer)
    archive, read = Archive(DirectoryStore(tmp_path)), mocks.TransactionReader.return_value.pages
    return SimpleNamespace(mocks=mocks, marks=marks, cluster=cluster, archive=archive, read=read)


def back_up(world, last, *pages, now=NOW, clock=None, position=POSITION, **state):
    """Back up a database whose latest tid is `last`, and return the manifests after each segment and the run."""
    world.mocks.read_source.return_value = SourceState(tid(last), now, pb.SiteRole(), position, **state)
    world.mocks.read_clock_evidence.return_value = clock or ClockEvidence()
    world.read.return_value, manifests, sizes = iter(pages), [], []
    world.done = writer.back_up(
        world.archive, world.cluster, lambda _: manifests.append(world.archive.manifest), sizes.append
    )
    assert sum(sizes) == sum(page.ByteSize() for page in pages)
    return manifests or [world.archive.manifest]


def test_a_segment_has_the_records_and_the_packs_in_their_order(world):
    archive, oids = world.archive, tid(7) + tid(8)
    first = make_transaction(1, b"blob", user=b"user", description=b"text", extension=b"more")
    undo = {
        "tid": tid(2),
        "records": [{"oid": tid(1), "no_data": True}, {"oid": Z64, "data": b"old", "data_tid": tid(1)}],
    }
    packs = [
        {"after": tid(1), "tid": tid(1), "number": 1, "collect": True, "pack_steps": 1},
        {"after": tid(2), "tid": tid(1), "number": 2, "collect": True, "oids": [tid(7), tid(8)], "last": True},
        {"after": tid(2), "tid": tid(2), "number": 3, "last": True, "pack_steps": 3},
    ]
    (manifest,) = back_up(world, 3, pb.Transactions(transactions=[first, undo], pack_events=packs))
    (part,) = manifest.parts
    assert list(archive.segment(part).read_all()) == [
        TransactionHeader(tid(1), " ", b"user", b"text", b"more"),
        Revision(Z64, b"root", b"", BlobInfo(hashlib.sha256(b"blob").digest(), 4, 0)),
        PackEvent(tid(1), True, OidList(b"")),
        TransactionHeader(tid(2)),
        Revision(tid(1), None),
        Revision(Z64, b"old", tid(1)),
        PackEvent(tid(1), True, OidList(oids)),
        PackEvent(tid(1), False, OidList(b"")),
        PackEvent(tid(2), False, OidList(b"")),
    ]
    assert world.done == Progress(tid(3), 2, 3, 1, part.size + 4)
    assert world.done.add_counts(world.done) == Progress(tid(3), 4, 6, 2, 2 * part.size + 8)
    assert (manifest.packs, manifest.recorded, manifest.refuses_copies) == (3, POSITION.at(tid(3), 3), True)
    for timeline_id, pack_events_after in ("own", 3), ("another site", 0):
        update_manifest(archive, timeline_id=timeline_id)
        begin = int.from_bytes(archive.manifest.last) + 1
        assert back_up(world, begin, make_page(begin))[0].recorded.pack_steps == 3
        world.read.assert_called_with(tid(begin), tid(begin), pack_events_after=pack_events_after)


@pytest.mark.parametrize(
    ("packed", "fields", "restorable_from"),
    [(2, {}, 0), (3, {}, 3), (0, {"status": b"p"}, 3), (0, {"status": b"p", "gap_end": tid(4)}, 4)],
)
def test_the_points_before_a_pack_are_not_offered(world, packed, fields, restorable_from):
    back_up(world, 2, make_page(1, 2))
    page = pb.Transactions(transactions=[make_transaction(3, **fields)], packed=tid(packed))
    (manifest,) = back_up(world, 5, page, make_page(4, 5))
    assert manifest.parts[1].restorable_from == tid(restorable_from)
    assert manifest.recorded.pack_steps == (POSITION.pack_steps if restorable_from else 0)
    assert back_up(world, 6, make_page(6))[0].packed == tid(max(packed, restorable_from))


@pytest.mark.parametrize("limit", ["MAX_SEGMENT_BYTES", "MAX_SEGMENT_BLOB_BYTES", "MAX_SEGMENT_SECONDS"])
def test_only_the_last_segment_of_a_run_makes_the_backup_current(world, monkeypatch, limit):
    back_up(world, 1, make_page(1), now=NOW - 5, is_filling=True)
    monkeypatch.setattr(writer, limit, 0)
    manifests = back_up(world, 5, make_page(2, 3, position=1), make_page(3), make_page(4))
    assert [(each.last, each.checked, each.is_filling) for each in manifests] == [
        (tid(3), NOW - 5, True),
        (tid(4), NOW - 5, True),
        (tid(5), NOW, False),
    ]
    assert (world.done.transactions, world.done.records, world.read.call_count) == (3, 4, 2)


def test_a_page_is_split_by_the_size_of_its_blobs_and_keeps_each_pack_once(monkeypatch):
    monkeypatch.setattr(writer, "PIECE_BLOB_BYTES", 2)
    transactions = [make_transaction(number, b"x") for number in range(1, 6)]
    packs = [{"after": tid(number), "number": number} for number in (1, 2, 5)]
    page = pb.Transactions(transactions=transactions, pack_events=packs, packed=tid(1), position=1)
    assert list(writer.split_page(page)) == [
        pb.Transactions(transactions=transactions[:2], pack_events=packs[:1], packed=tid(1)),
        pb.Transactions(transactions=transactions[2:4], pack_events=packs[1:2], packed=tid(1)),
        pb.Transactions(transactions=transactions[4:], pack_events=packs[2:], packed=tid(1), position=1),
    ]


@pytest.mark.parametrize(
    ("change", "field", "value"),
    [
        ({"now": NOW + 60}, None, None),
        ({"now": NOW + 61}, "checked", NOW + 61),
        ({"now": NOW - 1}, "database_time", NOW - 1),
        ({"is_filling": True}, "is_filling", True),
        ({"clock": ClockEvidence(confirmed_at=5)}, "confirmed_at", 5),
        ({"clock": ClockEvidence((WrongPeriod(Z64, tid(1)),))}, "wrong_periods", (WrongPeriod(Z64, tid(1)),)),
        ({"position": Position()}, None, None),
        ({}, None, None),
    ],
)
def test_an_idle_run_publishes_a_manifest_only_for_a_change(world, change, field, value):
    (old,), (new,) = back_up(world, 2, make_page(2)), back_up(world, 2, **change)
    assert (new.number, field and getattr(new, field)) == (old.number + bool(field), value)


@pytest.mark.parametrize("stale", [{"timeline_id": "other"}, {"database_time": 0.0}, {"recorded": Position()}])
def test_an_idle_run_corrects_what_another_site_or_release_has_recorded(world, stale):
    (old,) = back_up(world, 2, make_page(2))
    update_manifest(world.archive, **stale)
    assert back_up(world, 1) == [world.archive.manifest] and world.archive.manifest.number == old.number + 1
    assert back_up(world, 2) == [replace(old, number=old.number + 2)]


@pytest.mark.parametrize(("packed", "pack_steps"), [(0, 0), (1, POSITION.pack_steps)])
def test_a_backup_of_an_older_release_may_have_the_effects_of_every_pack(world, tmp_path, packed, pack_steps):
    world.archive = make_archive(tmp_path, 2, packed=tid(packed))
    assert back_up(world, 2)[0].recorded == POSITION.at(tid(2), pack_steps)


@pytest.mark.parametrize("is_idle", [False, True])
@pytest.mark.parametrize(
    ("recorded", "query", "expected"),
    [
        (None, "is_or_was_marked", True),
        (False, "is_or_was_marked", False),
        (False, "has_mark", True),
        (True, "", True),
    ],
)
def test_the_keep_garbage_mark_is_never_forgotten(world, tmp_path, is_idle, recorded, query, expected):
    world.archive = make_archive(tmp_path, 2, keeps_garbage=recorded)
    getattr(world.marks, query).return_value = True
    (manifest,) = back_up(world, 2) if is_idle else back_up(world, 3, make_page(3))
    assert manifest.keeps_garbage is expected
    page = pb.Transactions(transactions=[make_transaction(4, description=gc_marker.DESCRIPTION)])
    assert back_up(world, 4, page)[0].keeps_garbage


@pytest.mark.parametrize(
    ("cause", "confirmed_at", "is_ended"),
    [(pb.Delay.STORE_CLOCK, 6, True), (pb.Delay.STORE_CLOCK, 5, False), (pb.Delay.FAILURE, 6, False)],
)
def test_a_new_confirmation_ends_only_the_delays_of_clocks(world, cause, confirmed_at, is_ended):
    update_manifest(world.archive, delay_cause=cause, delay_seconds=9, confirmed_at=5)
    (manifest,) = back_up(world, 1, make_page(1), clock=ClockEvidence(confirmed_at=confirmed_at))
    assert (manifest.delay_cause, manifest.delay_seconds) == ((0, 0) if is_ended else (cause, 9))


@pytest.mark.parametrize(
    ("confirmations", "ahead", "compared"), [((1, 1), 60, 2), ((1, 1), 61, 1), ((1, 0), 0, 1), ((0, 1), 0, 0)]
)
def test_a_segment_needs_no_comparison_of_clocks_if_all_times_were_confirmed(
    world, confirmations, ahead, compared
):
    lasts = [0, 1, int.from_bytes(timestamp_tid(NOW + ahead))]
    for last, is_confirmed in zip(lasts[1:], confirmations, strict=True):
        back_up(world, last, make_page(last), clock=ClockEvidence(is_time_confirmed=is_confirmed))
    assert world.archive.manifest.compared_until == tid(lasts[compared])


def test_a_segment_that_was_read_across_a_rollback_is_not_published(world, monkeypatch):
    mock_names(monkeypatch, writer, "is_rolled_back")
    assert attempt(back_up, world, 1, make_page(1)) is Unavailable and not world.archive.exists


@pytest.mark.parametrize(
    ("restorable_from", "before", "during", "is_rebuilt"),
    [(0, 2, 2, True), (0, 3, 3, False), (0, 0, 3, False), (3, 3, 3, True), (3, 3, 4, False)],
)
def test_a_segment_is_rebuilt_only_if_no_pack_has_removed_more(
    world, tmp_path, restorable_from, before, during, is_rebuilt
):
    archive = make_archive(tmp_path, 2, 2, timeline_id="own", packs=7)
    lost = replace(archive.manifest.parts[1], restorable_from=tid(restorable_from))
    world.read.side_effect = [iter([make_page(packed=tid(before))]), iter([make_page(3, 4, packed=tid(during))])]
    found = writer.rebuild_segment(archive, world.cluster, lost)
    assert [(each.after, each.last, each.records) for each in found] == [(tid(2), tid(4), 2)] * is_rebuilt
    assert not found or world.read.call_args.kwargs == {"pack_events_after": 0}


@pytest.mark.parametrize(
    ("reason", "expected"), [(pb.PACKED, False), (pb.NO_SUCH_OBJECT, False), (pb.INVALID, RequestRefused)]
)
def test_only_a_blob_that_the_database_lacks_counts_as_gone(world, reason, expected):
    world.mocks.download.side_effect = RequestRefused(pb.Failure(reason=reason))
    assert attempt(writer.recopy_blob, world.archive, world.cluster, Z64, tid(1), b"digest") is expected
    assert world.archive.store.names() == []


def test_a_large_segment_is_rebuilt_in_adjacent_pieces(world, tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "MAX_SEGMENT_BYTES", 0)
    archive = make_archive(tmp_path, 3)
    world.read.side_effect = [iter([make_page()]), map(make_page, (1, 2, 3))]
    found = writer.rebuild_segment(archive, world.cluster, archive.manifest.parts[0])
    assert [(each.after[-1], each.last[-1]) for each in found] == [(0, 1), (1, 2), (2, 3)]
