"""Which files a cleanup deletes, and what it verifies first. The backups have no database."""

import errno
import os
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.announcements import announce, is_announced, withdraw
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.manifest import blob_name, manifest_name
from raftstorage.client.backup.segment import Revision
from raftstorage.client.backup.stores import Corrupt, DirectoryStore, File, Missing, Refused
from raftstorage.ops.backups import cleanup, prune
from raftstorage.ops.backups.cleanup import GRACE_SECONDS, ObsoleteFiles, delete_files, find_obsolete_files
from raftstorage.proto.stores import window
from raftstorage.proto.tids import Z64

from tests.unit.ops.backups.mocks import DAY, HOUR, NOW, MockClock, attempt
from tests.unit.ops.backups.segments import (
    add_segment,
    make_archive,
    store_blob,
    tid,
    update_manifest,
    write_items,
)

pytestmark = pytest.mark.usefixtures("ignore_earlier_threads")

SINCE = NOW - GRACE_SECONDS


def set_time(archive, name, time):
    os.utime(f"{archive.store.name}/{name}", (time, time))
    return archive.store.stat(name)


def create(archive, name, time):
    archive.store.create(name, b"data")
    return set_time(archive, name, time)


def segment_name(after):
    return f"segments/{tid(after).hex()}-00000000.zst"


def make_manifests(path, times):
    """Return a backup whose manifests have these times, oldest first."""
    archive = make_archive(path, database_time=NOW)
    for _ in times[1:]:
        update_manifest(archive)
    for number, time in enumerate(times, 1):
        set_time(archive, manifest_name(number), time)
    return archive


def list_numbers(archive):
    return sorted(number for number, _ in archive.list_manifests())


@pytest.mark.parametrize(
    ("ages", "options", "kept"),
    [
        pytest.param([DAY + 3, DAY + 2, DAY + 1, DAY], {}, [3, 4], id="the latest two"),
        pytest.param([602, 601, 600, 599, 2, 1], {}, [2, 3, 4, 5, 6], id="ten minutes and their predecessor"),
        pytest.param([1300, 1250, 1100, 1000, 1, 1], {}, [2, 4, 5, 6], id="one for each interval"),
        pytest.param([2 * DAY, DAY, 6 * HOUR + 1, 1, 1], {}, [3, 4, 5], id="one before the grace period"),
        pytest.param([2 * DAY, DAY, 6 * HOUR, 1, 1], {}, [2, 3, 4, 5], id="the grace period is inclusive"),
        pytest.param([2 * DAY + 1, 2 * DAY, DAY, 1, 1], {"is_damaged": True}, [1, 2, 3, 4, 5], id="damage"),
        pytest.param([DAY + 3, DAY + 2, DAY + 1, DAY], {"is_bucket": True}, [1, 2, 3, 4], id="a slow bucket"),
        pytest.param([DAY + 1, DAY, 1, 1], {"is_bucket": True}, [2, 3, 4], id="a bucket"),
        pytest.param([DAY] * 12 + [1, 1], {}, [12, 13, 14], id="a backlog"),
        pytest.param([DAY, 6 * HOUR, *[DAY] * 10, 1, 1], {}, [2, 12, 13, 14], id="a recent file in a backlog"),
        pytest.param([DAY] * 12 + [1, 1], {"deleted": [7]}, [12, 13, 14], id="a gap in a backlog"),
    ],
)
def test_the_manifests_that_stay(tmp_path, monkeypatch, ages, options, kept):
    monkeypatch.setattr(cleanup, "MIN_RETAINED_MANIFESTS", 2)
    monkeypatch.setattr(cleanup, "MAX_SEARCHED_MANIFESTS", 3)
    MockClock(monkeypatch, cleanup)
    archive = make_manifests(tmp_path, [NOW - age for age in ages])
    for number in options.get("deleted", ()):
        archive.store.remove(manifest_name(number))
    archive.store.can_be_unmounted = not options.get("is_bucket")
    cleanup.clean_up(archive, is_damaged=options.get("is_damaged", False))
    assert list_numbers(archive) == kept


@pytest.mark.parametrize("with_blobs", [False, True])
def test_only_old_files_that_no_recent_manifest_needs_are_obsolete(tmp_path, with_blobs):
    archive, names = make_archive(tmp_path), {}
    for label, time in ("expired", SINCE - 2), ("before", SINCE - 1), ("after", SINCE), ("current", NOW):
        blob = store_blob(archive, label.encode())
        part = write_items(archive, 0, 1, [1, Revision(Z64, b"root", blob=blob)])
        update_manifest(archive, parts=[part])
        set_time(archive, archive.manifest.file_name, time)
        names[label] = [set_time(archive, name, 0) for name in (part.name, blob_name(blob.digest))]
    old = [create(archive, name, SINCE - 1) for name in (segment_name(1), blob_name(b"\xff" * 32))]
    for name in (segment_name(2), blob_name(bytes(32))):
        create(archive, name, SINCE)
    for name in ("segments/notes", "blobs/00/notes"):
        create(archive, name, 0)
    found = find_obsolete_files(archive, NOW, with_blobs=with_blobs)
    assert list(found.segments) == [names["expired"][0], old[0]]
    assert list(found.blobs) == [names["expired"][1], old[1]] * with_blobs


@pytest.mark.parametrize("max_held", [2, 100])
def test_the_first_segment_is_deleted_first_and_then_the_oldest(tmp_path, monkeypatch, max_held):
    monkeypatch.setattr(cleanup, "MAX_HELD_FILES", max_held)
    archive = make_archive(tmp_path, 1)
    files = [create(archive, segment_name(after), time) for after, time in enumerate((9, 3, 2, 5, 4), 1)]
    assert list(find_obsolete_files(archive, NOW).segments) == [files[number] for number in (0, 2, 1, 4, 3)]


@pytest.mark.parametrize(
    ("name", "damaged", "are_own", "is_deleted"),
    [
        (segment_name(2), 0, False, True),
        (segment_name(1), 0, False, False),
        (segment_name(2), 1, False, False),
        (segment_name(2), 1, True, True),
        (blob_name(bytes(32)), 0, False, False),
        ("CUT-999999999998.json", 1, False, True),
    ],
)
def test_a_file_stays_while_a_segment_that_may_replace_it_is_corrupt(tmp_path, name, damaged, are_own, is_deleted):
    archive = make_archive(tmp_path, 2, 2)
    (tmp_path / archive.manifest.parts[damaged].name).write_bytes(b"corrupt")
    later, file = create(archive, segment_name(4), 0), create(archive, name, 0)
    outcome = attempt(delete_files, archive, ObsoleteFiles(segments=[later], blobs=[file]), are_own=are_own)
    assert (outcome, archive.store.stat(name)) == ((None, None) if is_deleted else (Corrupt, file))


@pytest.mark.parametrize(
    ("name", "listed", "current", "is_deleted"),
    [
        (segment_name(9), NOW, NOW + 9, True),
        (segment_name(9), NOW + 1, NOW + 1, False),
        (blob_name(bytes(32)), NOW + 1, NOW + 1, False),
        (blob_name(bytes(32)), 5, 6, True),
        (blob_name(bytes(32)), 5, 7, False),
        ("CUT-999999999998.json", NOW + 1, NOW + 1, True),
    ],
)
def test_a_file_that_another_run_may_publish_stays(tmp_path, name, listed, current, is_deleted):
    archive = make_manifests(tmp_path, [NOW])
    files = ObsoleteFiles(blobs=[create(archive, name, current)._replace(time=listed)])
    delete_files(archive, files)
    assert (archive.store.stat(name) is None) == is_deleted
    delete_files(archive, files, are_own=True)
    assert archive.store.stat(name) is None


@pytest.mark.parametrize(
    ("after", "is_touched", "reads"),
    [(0, False, 0), (6 * HOUR - 1, False, 0), (6 * HOUR, False, 1), (-1, False, 1), (0, True, 1)],
)
def test_a_verification_expires(tmp_path, monkeypatch, after, is_touched, reads):
    clock, archive, verifier = MockClock(monkeypatch, cleanup), make_archive(tmp_path, 1), cleanup.Verifier()
    verifier.verify(archive, parts := archive.manifest.parts)
    clock.now += after
    if is_touched:
        set_time(archive, parts[0].name, 0)
    archive.store.stream = Mock(wraps=archive.store.stream)
    verifier.verify(archive, parts)
    assert archive.store.stream.call_count == reads


def test_a_wrong_404_deletes_no_blob_and_hides_no_later_loss(tmp_path):
    archive, verifier = make_archive(tmp_path, 1), cleanup.Verifier()
    blob, segment = (create(archive, name, 0) for name in (blob_name(bytes(32)), segment_name(0)))
    stat = archive.store.stat
    archive.store.stat = lambda name: None if "/" in name else stat(name)  # mocks a 404 for segments and blobs
    delete_files(archive, ObsoleteFiles(blobs=[blob]), verifier)
    archive.store.remove(archive.manifest.parts[0].name)
    assert attempt(delete_files, archive, ObsoleteFiles(segments=[segment]), verifier) is Missing
    assert (stat(blob.name), stat(segment.name)) == (blob, segment)


@pytest.mark.parametrize(
    ("kind", "outcomes", "requests", "continues"),
    [
        ("backlog", "RRRRR", 3, False),
        ("backlog", "RRdRRRd", 6, True),
        ("backlog", "RR", 2, True),
        ("blobs", "RRRRR", 3, True),
    ],
)
def test_consecutive_refusals_end_a_kind_of_file(
    tmp_path, monkeypatch, caplog, kind, outcomes, requests, continues
):
    """The store refuses ("R") or deletes ("d") each file."""
    monkeypatch.setattr(cleanup, "MAX_CONSECUTIVE_REFUSALS", 3)
    monkeypatch.setattr(window, "MAX_WINDOW_REQUESTS", 1)
    MockClock(monkeypatch, cleanup)
    archive = make_archive(tmp_path)

    def remove(name):
        if name == "R":
            raise Refused("it is locked")

    for _ in range(2):
        archive.store.remove = Mock(side_effect=remove)
        files = {kind: [File(each, 0, 0) for each in outcomes], "cuts": [File("c", 0, 0)]}
        delete_files(archive, ObsoleteFiles(**files))
        assert (
            "".join(call.args[0] for call in archive.store.remove.mock_calls)
            == outcomes[:requests] + "c" * continues
        )
    assert len(caplog.records) == 1 and archive.manifest.refused == NOW


@pytest.mark.parametrize(("is_listed", "expected"), [(True, Missing), (False, [])])
def test_the_blobs_of_a_lost_segment_are_unknown_unless_a_repair_has_replaced_it(tmp_path, is_listed, expected):
    archive = make_archive(tmp_path)
    add_segment(archive, [[Revision(Z64, b"root", blob=(blob := store_blob(archive, b"blob")))]])
    (part,), name = archive.manifest.parts, blob_name(blob.digest)
    set_time(archive, archive.manifest.file_name, 0)
    set_time(archive, name, 0)
    if not is_listed:
        update_manifest(archive, parts=[write_items(archive, 0, 1, [1, Revision(Z64, b"root", blob=blob)])])
    found = find_obsolete_files(archive, NOW, with_blobs=True)
    archive.store.remove(part.name)
    assert attempt(list, found.blobs) == expected


def test_a_dry_run_counts_the_obsolete_files(tmp_path):
    archive = make_archive(tmp_path, 1)
    files = [create(archive, name, 0) for name in (segment_name(1), blob_name(bytes(32)))]
    assert prune.preview(archive, prune.Retention(days=1))[-2:] == (2, sum(each.size for each in files))


def test_a_blob_that_was_published_before_the_announcement_stays(tmp_path):
    """The blob keeps its old time, as in write-once storage, so only the new segment protects it."""
    archive = make_archive(tmp_path)
    blob = store_blob(archive, b"logo")
    set_time(archive, blob_name(blob.digest), 0)
    obsolete, other = find_obsolete_files(archive, NOW, with_blobs=True), Archive(DirectoryStore(tmp_path))
    update_manifest(other, parts=[write_items(other, 0, 1, [1, Revision(Z64, b"root", blob=blob)])])
    delete_files(archive, obsolete)
    assert b"".join(archive.stream_blob(blob.digest)) == b"logo"
    assert not archive.manifest.deleting


def test_a_spare_copy_stays_exactly_as_long_as_its_blob_is_needed(tmp_path, monkeypatch):
    monkeypatch.setattr(cleanup, "MAX_ANNOUNCED_BLOBS", 1)
    archive = make_archive(tmp_path)
    needed, unneeded = (store_blob(archive, data) for data in (b"a", b"b"))
    digests = needed.digest, unneeded.digest
    part = write_items(archive, 0, 1, [1, Revision(Z64, b"root", blob=needed)])
    update_manifest(archive, parts=[part], deleting=announce({}, "dead", map(blob_name, digests)))
    archive.save_spares(archive.manifest, 2 * digests)
    assert len([set_time(archive, file.name, 0) for file in archive.store.files("blobs/")]) == 4
    delete_files(archive, find_obsolete_files(archive, NOW, with_blobs=True))
    assert [(tmp_path / file.name).read_bytes() for file in archive.store.files("blobs/")] == [b"a", b"a"]


def test_a_read_continues_in_the_spare_if_the_blob_disappears(tmp_path):
    def mock_stream(name):
        if name == blob_name(blob.digest):
            yield b"abc"
            raise Missing(name)
        yield from (b"ab", b"cd", b"ef")

    archive = make_archive(tmp_path)
    blob = store_blob(archive, b"abcdef")
    archive.copy_blob(blob.digest, f"{blob_name(blob.digest)}-{'0' * 16}")
    archive.store.stream = mock_stream
    assert b"".join(archive.stream_blob(blob.digest)) == b"abcdef"


def test_interrupted_prunes_stay_announced_in_a_manifest_of_bounded_size(tmp_path, rng):
    archive, announcements, names = make_archive(tmp_path), {}, []
    for number in range(100):  # about half of all bits get set, which compresses worst
        names += (batch := [blob_name(rng.randbytes(32)) for _ in range(cleanup.MAX_ANNOUNCED_BLOBS)])
        announcements = announce(announcements, str(number), batch)
    update_manifest(archive, deleting=withdraw(announce(announcements, "finished", names[:500]), "finished", []))
    manifest = Archive(DirectoryStore(tmp_path)).manifest
    assert all(is_announced(manifest.deleting, name) for name in names)
    assert archive.store.stat(manifest.file_name).size < 16_000


@pytest.mark.parametrize("obsolete", ["manifest", "segment", "partial file", "nothing else"])
def test_a_prune_on_a_full_disk_makes_room_for_its_announcement(tmp_path, monkeypatch, caplog, obsolete):
    """The mock disk has no space for more files than it has at the start."""

    def mock_sync(descriptor):
        if len(list(tmp_path.rglob("*"))) > capacity:
            raise OSError(errno.ENOSPC, "No space left on device")

    archive = make_archive(tmp_path)
    add_segment(archive, [[Revision(Z64, b"root")]])
    blob = set_time(archive, blob_name(store_blob(archive, b"logo").digest), 0)
    if obsolete == "manifest":
        monkeypatch.setattr(cleanup, "MIN_RETAINED_MANIFESTS", 1)
        for _, file in archive.list_manifests():
            set_time(archive, file.name, 1)
    elif obsolete != "nothing else":
        create(archive, segment_name(0) if obsolete == "segment" else ".new.00000000", 0)
    capacity = len(list(tmp_path.rglob("*")))
    monkeypatch.setattr("raftstorage.proto.stores.directory.sync", mock_sync)
    prune.prune(archive, prune.Retention(days=1), keep_from=Z64)
    assert bool(archive.store.stat(blob.name)) == ("Free 1 MiB" in caplog.text) == (obsolete == "nothing else")


def test_no_blob_is_deleted_if_the_store_refuses_the_announcement(tmp_path, caplog):
    archive = make_archive(tmp_path)
    blob = set_time(archive, blob_name(store_blob(archive, b"logo").digest), 0)
    archive.store.create = Mock(side_effect=Refused("a mock of a read-only store"))
    delete_files(archive, ObsoleteFiles(blobs=[blob]))
    assert archive.store.stat(blob.name) and "read-only store" in caplog.text


def test_a_prune_makes_room_only_if_the_disk_is_full(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(prune, "delete_files", mock_delete := Mock(side_effect=Refused("mock failure")))
    prune.prune(make_archive(tmp_path, 1), prune.Retention(days=1), keep_from=Z64)
    assert mock_delete.call_count == 1 and "mock failure" in caplog.text and "Free 1 MiB" not in caplog.text
