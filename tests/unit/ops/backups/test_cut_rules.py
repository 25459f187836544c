"""What a cut records about its predecessor, and which times a set's cuts offer. The sets have no database."""

from contextlib import nullcontext
from itertools import pairwise
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.cuts import Cut, CutEntry, CutFiles
from raftstorage.client.backup.histories import Histories
from raftstorage.client.backup.manifest import NoSuchMoment
from raftstorage.client.backup.name_record import NameRecord
from raftstorage.client.backup.stores import BackupError, DirectoryStore
from raftstorage.ops.backups import backup_set
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.proto.epochs import Epoch, Position
from raftstorage.proto.tids import MAX_TID, Z64, next_tid, previous_tid, timestamp_tid

from tests.unit.ops.backups.mocks import NOW, MockClock, attempt, mock_names
from tests.unit.ops.backups.segments import make_archive, tid, update_manifest

SHOP = "a" * 32


def at(seconds):
    return timestamp_tid(NOW + seconds)


def make_entry(last=Z64, **fields):
    return CutEntry(SHOP, "shop", last, Z64, "backup", origin="first")._replace(**fields)


@pytest.mark.parametrize(
    ("old", "new", "since"),
    [
        pytest.param({"since": at(1)}, {}, at(1), id="the same backup"),
        pytest.param({"backup": ""}, {}, Z64, id="a cut of an older release"),
        pytest.param({"last": Z64}, {"backup": "new"}, Z64, id="the old backup was empty"),
        pytest.param({}, {"backup": "new", "last": at(150)}, at(150), id="a commit after the old cut"),
        pytest.param({}, {"backup": "new", "last": at(100)}, at(200), id="no commit after the old cut"),
        pytest.param({"last": at(300)}, {"backup": "new"}, at(300), id="a lost commit in the future"),
        pytest.param({}, {"backup": "new", "id": "other"}, at(200), id="another site"),
        pytest.param({}, {"backup": "new", "id": "other", "origin": "second"}, Z64, id="another database"),
        pytest.param({}, {"backup": "new", "promoted": 1000 * int(NOW + 130)}, at(130), id="a failover"),
        pytest.param({}, {"backup": "new", "promoted": 1}, next_tid(at(100)), id="an earlier failover"),
    ],
)
def test_a_backup_that_was_started_again_serves_only_later_times(tmp_path, old, new, since):
    files = CutFiles(DirectoryStore(tmp_path))
    files.publish(Cut(NOW + 100, [make_entry(at(50))._replace(**old)]))
    cut = files.publish(Cut(NOW + 200, [make_entry(at(50))._replace(**new)]))
    assert cut.databases[0].since == since and next(files.read_all()) == cut


def test_each_cut_names_the_latest_change_of_the_members(tmp_path):
    files = CutFiles(DirectoryStore(tmp_path))
    cuts = [
        files.publish(Cut(time, [make_entry(name=name)]))
        for time, name in zip((1, 2, 4, 5, 3), "aabbb", strict=True)
    ]
    assert [(each.previous, each.unchanged_since) for each in cuts] == [(0, 1), (0, 1), (2, 4), (2, 4), (2, 3)]


@pytest.mark.parametrize(("last", "plausible"), [(-5, 0), (120, 120), (121, 0)])
def test_a_tid_far_ahead_of_the_clock_does_not_extend_a_cut(last, plausible):
    cut = Cut(NOW, [make_entry(), make_entry(at(last))])
    assert (cut.plausible_end, cut.end) == (at(plausible), at(max(last, 0)))


def name(database_id, text, renames=0, seconds=-900):
    return make_entry(
        id=database_id, name=text, origin=database_id, name_record=NameRecord(database_id, renames, NOW + seconds)
    )


@pytest.mark.parametrize(
    ("after", "ambiguous"),
    [
        pytest.param([name("a", "shop"), name("b", "blog", 0, 500)], [], id="another name was created"),
        pytest.param([name("b", "shop", 0, 500)], [(next_tid(at(0)), previous_tid(at(500)))], id="replaced"),
        pytest.param([name("b", "shop", 0, 1119)], [(next_tid(at(0)), previous_tid(at(1000)))], id="clock skew"),
        pytest.param([name("b", "shop", 0, -1)], [(next_tid(at(0)), previous_tid(at(1000)))], id="wrong clock"),
        pytest.param([name("a", "shop", 2, 500)], [(next_tid(at(0)), previous_tid(at(500)))], id="renamed twice"),
    ],
)
def test_the_times_at_which_another_database_may_have_had_a_name(after, ambiguous):
    histories = Histories([Cut(NOW + 1000, after), Cut(NOW, [name("a", "shop")])])
    assert histories.list_ambiguous_ranges() == ambiguous
    changes = [next_tid(high) for _, high in ambiguous]
    assert histories.list_owner_changes(after[0])[-1:] == changes


def test_a_run_whose_clock_was_ahead_proves_no_name_after_the_correction():
    old, new = name("a", "shop"), name("b", "shop", 0, 500)
    histories = Histories([Cut(NOW + 1000, [new]), Cut(NOW + 2000, [old], unchanged_since=NOW)])
    assert [histories.select("shop", at(each)) for each in (0, 1000, 2000)] == [old, new, new]
    assert attempt(histories.select, "shop", at(1)) is NoSuchMoment


def test_without_a_time_a_name_selects_a_dropped_database_but_not_a_renamed_one():
    first, other = Cut(NOW, [name("a", "shop")]), name("b", "blog")
    assert Histories([Cut(NOW + 9, [other]), first]).select("shop", None).id == "a"
    with pytest.raises(NoSuchMoment, match=r"(?s)has another name now.*old after the latest complete run"):
        Histories([first], [name("a", "old", 1)]).select("shop", None)


@pytest.fixture
def backups(tmp_path):
    """A set whose databases have the transactions 1 to 4, of which the only cut has the first two."""
    entries = []
    for database_id, text in ("", "1"), (SHOP, "shop"):
        manifest = make_archive(tmp_path / f"databases/{SHOP}" if database_id else tmp_path, 4).manifest
        entries.append(CutEntry(database_id, text, tid(2), tid(1), manifest.backup))
    backups = BackupSet(DirectoryStore(tmp_path))
    backups.cuts.publish(Cut(NOW, entries))
    return backups


def publish_next(backups, **fields):
    default, shop = backups.latest_cut().databases
    backups.cuts.publish(Cut(NOW + 100, [default, shop._replace(**fields)] if fields else [default]))


@pytest.mark.parametrize(
    ("requested", "expected", "is_warned"),
    [
        (at(0), 2, False),
        (at(1), NoSuchMoment, False),
        (NOW + 120, 2, True),
        (NOW + 121, NoSuchMoment, False),
        (Z64, NoSuchMoment, False),
    ],
)
def test_a_time_just_after_the_latest_cut_selects_that_cut(backups, caplog, requested, expected, is_warned):
    requested = requested if isinstance(requested, bytes) else str(int(requested))
    assert attempt(lambda: backups.resolve(requested)[1].point[-1]) == expected
    assert ("restoring that state" in caplog.text) == is_warned


@pytest.mark.parametrize(("begin", "is_restored", "point"), [(2, True, 4), (3, True, 2), (2, False, 2)])
def test_copied_transactions_belong_to_the_time_of_their_tids(backups, begin, is_restored, point):
    epochs = Epoch(b"first", Z64, 0), Epoch(b"second", tid(begin), 0, is_restored)
    update_manifest(backups.archive(SHOP), recorded=Position(tid(4), 0, epochs))
    publish_next(backups, last=tid(4))
    assert [(each.name, each.point) for each in backups.resolve(at(0))] == [("1", tid(2)), ("shop", tid(point))]


@pytest.mark.parametrize("is_dropped", [False, True])
def test_only_the_backup_of_a_dropped_database_may_be_missing(backups, tmp_path, caplog, is_dropped):
    if is_dropped:
        publish_next(backups)
        assert [each.name for each in backups.resolve(at(50))] == ["1"] and "it was dropped" in caplog.text
    (tmp_path / "databases").rename(tmp_path / "moved")
    names = attempt(lambda: [each.name for each in BackupSet(backups.store).resolve(at(0))])
    assert names == (["1"] if is_dropped else BackupError)
    assert ("dropped database shop was deleted" in caplog.text) == is_dropped


@pytest.mark.parametrize(("requested", "is_warned"), [(2, False), (3, True)])
def test_a_state_that_a_partial_backup_lacks_gets_a_warning(backups, caplog, requested, is_warned):
    (first,) = backups.store.files("CUT-")
    publish_next(backups, is_partial=True)
    backups.store.remove(first.name)
    (found,) = backups.resolve(tid(requested), [backups.location(SHOP)])
    assert (found.name, found.point, "lacks the latest" in caplog.text) == ("shop", tid(2), is_warned)


@pytest.mark.parametrize(
    ("last", "split_after", "keep_from"),
    [(tid(1), MAX_TID, MAX_TID), (tid(2), tid(1), tid(3)), (tid(2), tid(3), tid(1))],
)
@pytest.mark.parametrize(("cut_time", "now"), [(NOW - 9, NOW - 9), (NOW + 9, NOW)])
def test_a_prune_keeps_the_cut_and_counts_back_from_it(monkeypatch, last, split_after, keep_from, cut_time, now):
    mocks, _ = mock_names(monkeypatch, backup_set, "prune preview"), MockClock(monkeypatch, backup_set)
    monkeypatch.setattr(backup_set, "yielding_image", nullcontext)
    backups, cut, entry = BackupSet(Mock()), Cut(cut_time, [], split_after), make_entry(last)
    backups.archive = str
    backups.prune(cut, entry, "rule", keep_from=keep_from)
    mocks.prune.assert_called_with(SHOP, "rule", now, after_run=False, keep_from=tid(1), verifier=None)
    for is_confirmed, time in (False, now), (True, NOW):
        backups.preview(cut, entry, "rule", keep_from, is_confirmed=is_confirmed)
        mocks.preview.assert_called_with(SHOP, "rule", time, keep_from=tid(1), is_confirmed=is_confirmed)


@pytest.mark.parametrize(
    ("old", "new", "is_successor"),
    [
        ({}, {"name": "renamed"}, True),
        ({}, {"origin": "second"}, False),
        ({"origin": ""}, {"origin": "second"}, True),
        ({"origin": ""}, {"origin": "", "name": "blog"}, False),
    ],
)
def test_a_backup_is_replaced_by_one_of_the_same_origin_or_else_of_the_same_name(old, new, is_successor):
    old, new, other = make_entry(**old), make_entry(id="new", **new), make_entry(id="", name="1", origin="")
    histories = Histories([Cut(NOW + 9, [other, new]), Cut(NOW, [other, old]), Cut(NOW - 9, [other])])
    assert histories.find_successors(old) == [new] * is_successor and histories.find_successors(other) == []
    assert histories.list_ids("shop")[0] == SHOP


def test_the_common_times_of_a_set_are_merged_and_intersected(rng):
    def list_numbers(ranges):
        return [number for low, high in ranges for number in range(low[-1], high[-1] + 1)]

    for _ in range(100):
        first, second = (
            [tuple(map(tid, sorted(rng.choices(range(12), k=2)))) for _ in range(4)] for _ in range(2)
        )
        merged = backup_set._merge(backup_set._intersect(first, second))
        assert list_numbers(merged) == sorted(set(list_numbers(first)) & set(list_numbers(second)))
        assert all(next_tid(high) < low for (_, high), (low, _) in pairwise(merged))
