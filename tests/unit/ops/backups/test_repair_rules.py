"""What a file check finds and repairs, and what a verification reports. Mocks replace the database."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.manifest import blob_name
from raftstorage.client.backup.segment import Revision
from raftstorage.client.backup.stores import Archived, Unavailable
from raftstorage.ops.backups import repair, verify
from raftstorage.ops.backups.gc_mark import has_backup_mark
from raftstorage.ops.backups.repair import FileCheck
from raftstorage.ops.backups.source_site import Diverged
from raftstorage.proto.tids import MAX_TID, Z64

from tests.unit.ops.backups.mocks import attempt, mock_names
from tests.unit.ops.backups.segments import make_archive, store_blob, tid, update_manifest, write_items

#: The blob that each of the transactions 1 to 6 stores.
BLOBS = {1: b"a", 2: b"b", 3: b"c", 4: b"b", 5: b"d", 6: b"e"}


@pytest.fixture
def world(tmp_path, monkeypatch):
    """A backup with three segments of two transactions. The database has those after the tid `packed`."""
    archive = make_archive(tmp_path)
    blobs = {data: store_blob(archive, data) for data in set(BLOBS.values())}
    mocks = mock_names(monkeypatch, repair, "check_history read_position rebuild_segment recopy_blob")

    def write(after, last):
        numbers = range(after + 1, last + 1)
        items = [each for n in numbers for each in (n, Revision(tid(n), b"record", blob=blobs[BLOBS[n]]))]
        return write_items(archive, after, last, items)

    def rebuild_segment(archive, cluster, part):
        return [write(part.after[-1], part.last[-1])] if part.after[-1] >= world.packed else []

    def recopy_blob(archive, cluster, oid, serial, digest):
        data = BLOBS[serial[-1]]
        assert oid == serial and digest == blobs[data].digest
        return serial[-1] > world.packed and (tmp_path / blob_name(digest)).write_bytes(data)

    mocks.rebuild_segment.side_effect, mocks.recopy_blob.side_effect = rebuild_segment, recopy_blob
    update_manifest(archive, parts=[write(after, after + 2) for after in (0, 2, 4)])
    names = {data.decode(): blob_name(blob.digest) for data, blob in blobs.items()}
    names |= {str(number): part.name for number, part in enumerate(archive.manifest.parts)}
    world = SimpleNamespace(archive=archive, mocks=mocks, names=names, write=write, packed=0)
    return world


def damage(world, name, how="delete"):
    path = Path(world.archive.store.name, world.names.get(name, name))
    if how == "delete":
        path.unlink()
    else:
        data = path.read_bytes()
        path.write_bytes(data[:-1] if how == "truncate" else bytes([data[0] ^ 1]) + data[1:])


def check_files(world, *, has_cluster=True, suspects="", reads_after=Z64):
    archive = Archive(world.archive.store)
    world.check = FileCheck(archive, Mock() if has_cluster else None, [world.names[each] for each in suspects])
    world.check.repair_all(reads_after=reads_after)
    assert not world.check.pending
    return "".join(sorted(key for key, name in world.names.items() if name in world.check.lost))


@pytest.mark.parametrize("how", ["delete", "truncate"])
@pytest.mark.parametrize(
    ("files", "packed", "lost", "intact"),
    [
        ("", 0, "", 6),
        ("1", 2, "", 6),
        ("1", 3, "1", 2),
        ("02e", 1, "0", 0),
        ("abcde", 0, "", 6),
        ("b", 3, "", 6),
        ("b", 4, "b", 1),
        ("cde", 5, "cd", 2),
        ("2c", 6, "2c", 2),
        ("1b", 6, "1b", 1),
    ],
)
def test_a_file_is_lost_only_if_a_pack_has_removed_its_data(world, caplog, how, files, packed, lost, intact):
    """Digits are segments, and letters are blobs."""
    for name in files:
        damage(world, name, how)
    world.packed = packed
    assert check_files(world, has_cluster=False, reads_after=MAX_TID) == files.replace("02e", "02")
    assert not world.mocks.mock_calls
    assert (check_files(world, reads_after=MAX_TID), world.check.last_intact_point) == (lost, tid(intact))
    assert caplog.text.count("is written again") == len(files) - len(lost)
    assert bool(verify.verify(Archive(world.archive.store))) == bool(lost)
    assert not list(Path(world.archive.store.name).glob(".*"))


@pytest.mark.parametrize(
    ("name", "options", "lost"),
    [
        ("1", {"reads_after": tid(2)}, "1"),
        ("1", {"reads_after": tid(3)}, ""),
        ("c", {}, ""),
        ("c", {"suspects": "cd"}, "c"),
    ],
)
def test_a_changed_byte_is_found_in_recent_segments_and_in_suspect_blobs(world, name, options, lost):
    damage(world, name, "change")
    assert check_files(world, has_cluster=False, **options) == lost


@pytest.mark.parametrize(("name", "pending"), [("1", "1"), ("b", "01"), ("e", "2")])
def test_nothing_is_repaired_from_a_database_that_has_diverged(world, name, pending):
    damage(world, name)
    world.mocks.check_history.side_effect = Diverged
    assert attempt(check_files, world) is Diverged
    assert world.check.pending == {world.names[each]: tid(2 * int(each)) for each in pending}
    assert not (world.check.lost or world.mocks.rebuild_segment.called or world.mocks.recopy_blob.called)


@pytest.mark.parametrize(
    ("gone", "packed", "ends"),
    [("", 6, [2, 4, 6]), ("2", 4, [2, 4, 6]), ("1", 2, [2, 6]), ("2", 5, []), ("0", 1, [])],
)
def test_a_merged_segment_is_repaired_from_copies_of_its_originals(world, gone, packed, ends):
    update_manifest(world.archive, parts=[merged := world.write(0, 6)])
    for name in (merged.name, *gone):
        damage(world, name)
    world.packed = packed
    check_files(world)
    world.archive.reload()
    assert world.check.lost == ([] if ends else [merged.name])
    assert [part.last[-1] for part in world.archive.manifest.parts] == (ends or [6])
    assert {part.name for part in world.archive.manifest.parts}.isdisjoint(world.names.values())
    assert bool(verify.verify(world.archive)) != bool(ends)


@pytest.mark.parametrize("has_successor", [False, True])
def test_a_lost_shortcut_is_dropped_unless_a_later_segment_needs_it(world, has_successor):
    parts, shortcut = world.archive.manifest.parts, replace(world.write(0, 5), restorable_from=tid(5))
    update_manifest(world.archive, parts=[*parts, shortcut, *[world.write(5, 6)] * has_successor])
    damage(world, shortcut.name)
    check_files(world)
    world.archive.reload()
    assert world.mocks.rebuild_segment.called == has_successor == (world.archive.manifest.parts != parts)


@pytest.mark.parametrize(("error", "expected"), [(Unavailable, Unavailable), (Archived, "")])
def test_a_segment_that_cannot_be_read_is_not_damaged(world, error, expected):
    world.archive.store.read = Mock(side_effect=error("reason"))
    assert attempt(check_files, world, reads_after=MAX_TID) == expected
    assert world.check.unreadable == ["reason"] * 3 * (error is Archived) and not world.mocks.mock_calls


def test_a_verification_counts_the_records_and_limits_its_list(world, monkeypatch):
    monkeypatch.setattr(verify, "MAX_LISTED_PROBLEMS", 2)
    for name, more in ("a", []), ("b", []), ("c", ["and 1 more damaged blob"]):
        damage(world, name)
        assert verify.verify(world.archive)[2:] == more
    first, *rest = world.archive.manifest.parts
    update_manifest(world.archive, parts=[replace(first, records=3), *rest])
    (problem,) = verify.verify(world.archive)
    assert problem.endswith("has 2 records, but the manifest lists 3")


def test_a_backup_of_an_older_release_has_the_keep_garbage_mark_if_in_doubt(world):
    assert has_backup_mark(world.archive) is False
    damage(world, "0")
    assert has_backup_mark(Archive(world.archive.store)) is True
    world.archive.store.read = Mock(side_effect=Unavailable)
    assert attempt(has_backup_mark, Archive(world.archive.store)) is Unavailable


def test_a_lost_segment_is_rewritten_although_a_shortcut_has_the_latest_state(world):
    shortcut = replace(world.write(0, 6), restorable_from=tid(6))
    update_manifest(world.archive, parts=[*world.archive.manifest.parts, shortcut])
    damage(world, "2")
    assert check_files(world) == ""
    assert Archive(world.archive.store).manifest.ranges() == [(tid(1), tid(6))]


def test_a_corrupt_segment_with_a_lost_blob_is_rewritten_although_its_size_is_right(world):
    damage(world, "2", "change")
    damage(world, "e")
    check_files(world, reads_after=MAX_TID)
    assert world.names["2"] not in {part.name for part in Archive(world.archive.store).manifest.parts}
