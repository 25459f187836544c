"""A base image is a cache: no state of it changes a restore's result, or costs the backup anything."""

import errno
import os
import shutil
import time
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import Manifest, SegmentInfo
from raftstorage.client.backup.stores import BackupError, DirectoryStore, Refused
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.ops.backups import image_build, image_space, images, private_node
from raftstorage.ops.backups.images import DESCRIPTION, ImageUnusable, find_continuation, read_image
from raftstorage.proto.settings.upkeep import RESERVE_VARIABLE

from tests.support.ledger import run, run_json
from tests.unit.ops.backups.image_model import Site, damage_image

pytestmark = pytest.mark.integration
GIB = 1 << 30


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A site with the databases 1 and shop. Its image lacks the last commit of each."""
    with Site(tmp_path_factory.mktemp("site")) as site:
        site.create("shop")
        for content in (b"first", b"second"):
            site.commit(0, "a", content)
            site.commit(1, "a", content)
        site.back_up()
        site.save_image()
        site.commit(0, "b", b"tail")
        site.commit(1, "a", None)
        site.back_up()
        yield site


@pytest.fixture
def site(original, tmp_path, monkeypatch):
    """The same site, with a copy of its backup."""
    monkeypatch.setattr(original, "location", str(shutil.copytree(original.location, tmp_path / "backup")))
    return original


def rewrite_image(site, change):
    store = open_store(site.location)
    image = change(read_image(store))
    store.remove(DESCRIPTION)
    store.create(DESCRIPTION, images._encode_image(image))


def drop_tables(image):
    return image._replace(files=[each for each in image.files if not each.name.endswith(".sst")])


def change_default(**fields):
    return lambda image: image._replace(databases=[image.databases[0]._replace(**fields), *image.databases[1:]])


def escape(image):
    return image._replace(files=[image.files[0]._replace(name="../../escaped"), *image.files[1:]])


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (drop_tables, "its node failed"),
        (lambda image: image._replace(files=[]), "the image has no data"),
        (change_default(backup="another"), "started again"),
        (change_default(last=b"another!"), "no longer has its last transaction"),
        (escape, "not a valid image"),
    ],
)
def test_an_image_that_cannot_be_used_gives_the_same_result_from_the_segments(site, change, reason):
    rewrite_image(site, change)
    image, restored = site.restore("--all")
    assert not image["used"] and reason in image["reason"]
    site.check(0, restored["1"])
    site.check(1, restored["shop"])


def test_an_image_that_is_replaced_while_it_is_read_is_neither_used_nor_damaged(site, monkeypatch):
    def replace_then_run(*arguments):
        monkeypatch.setattr(images, "_run_on_files", run_on_files)
        site.save_image()
        run_on_files(*arguments)

    run_on_files = images._run_on_files
    monkeypatch.setattr(images, "_run_on_files", replace_then_run)
    image, restored = site.restore("--all")
    assert "is missing" in image["reason"]
    site.check(1, restored["shop"])
    monkeypatch.setattr(images, "_run_on_files", replace_then_run)
    run("backup", "verify", site.location)


@pytest.mark.parametrize(
    ("options", "commit", "reason"),
    [
        (["--all"], 1, ""),
        (["--all"], 0, "later than the requested time"),
        (["--storage", "1"], 2, "a database that this restore does not want"),
        (["--storage", "shop"], 2, "restored on its own"),
    ],
)
def test_an_image_is_used_only_if_all_of_it_is_wanted(site, options, commit, reason):
    at = sorted(site.states[1])[commit]
    image, restored = site.restore(*options, "--at", at.hex())
    assert image["used"] == (not reason) and reason in image.get("reason", "")
    site.check(int("shop" in options), restored["1"], at)


def test_a_restore_of_a_named_database_blames_no_image_if_the_backup_has_none(site):
    shutil.rmtree(Path(site.location, "images"))
    image, _ = site.restore("--storage", "shop")
    assert image == {"used": False, "reason": "the backup has no image"}


def test_two_restores_of_one_image_give_a_named_database_other_ids(site):
    (image, first), (_, second) = site.restore("--all"), site.restore("--all")
    assert image["used"] and not first["shop"].identities & second["shop"].identities


def test_two_restores_of_an_encrypted_image_of_one_marked_database_share_no_identity(tmp_path, key_file):
    """The mark's transaction has the time of the restore, so in the image it would precede the later commits."""
    with Site(tmp_path) as site:
        site.commit(0, "a", b"secret" * 20)
        gc_marker.store_mark(site.open(0).storage.cluster)
        run("backup", site.location, "--cluster", site.addresses)
        last = site.commit(0, "b")
        site.save_image()
        run("backup", site.location, "--cluster", site.addresses)
        (image, first), (_, second) = site.restore(), site.restore()
    assert image["used"] and first["1"].states[last] == site.states[0][last]
    assert not first["1"].identities & second["1"].identities
    assert all(path.read_bytes().startswith(b"age-") for path in (tmp_path / "backup/images").iterdir())


@pytest.mark.parametrize("kind", ["missing", "flipped"])
def test_verify_reports_a_damaged_image_and_a_test_restore_replaces_it(site, rng, kind):
    while site.has_image and not images.find_image_damage(open_store(site.location)):
        damage_image(site.location, kind, rng)
    if site.has_image:
        assert "the image is damaged" in run("backup", "verify", site.location, status=1)
    site.save_image()
    run("backup", "verify", site.location)


def test_a_test_restore_never_starts_from_the_image(site):
    before = site.list_image_files()
    min(Path(site.location).glob("blobs/*/*"), key=lambda path: path.read_bytes() != b"first").unlink()
    assert site.restore("--all")[0]["used"]
    assert "the test restore has failed" in run("backup", "try", site.location, "--image", status=1)
    assert site.list_image_files() == before


def test_a_test_restore_without_the_option_writes_nothing(site, monkeypatch):
    for name in ("open_writer", "create", "remove"):
        monkeypatch.setattr(DirectoryStore, name, Mock(side_effect=Refused("read-only")))
    assert "image" not in run_json("backup", "try", site.location)


@pytest.mark.parametrize("fault", ["refused", "corrupt"])
def test_a_failed_upload_keeps_the_old_image_and_is_no_failure_of_the_backup(original, monkeypatch, fault):
    def upload_corrupt(store, *arguments):
        image = images.upload_image(store, *arguments)
        Path(store.name, max(image.files, key=lambda file: file.size).stored).write_bytes(b"other")
        return image

    before = original.list_image_files()
    upload = upload_corrupt if fault == "corrupt" else Mock(side_effect=Refused("denied"))
    monkeypatch.setattr(image_build, "upload_image", upload)
    output = run("backup", "try", original.location, "--image", "--cluster", original.addresses, status=1)
    assert "the backup can be restored, but its image could not be saved" in output
    assert original.list_image_files() == before
    copies = [copy for each in original.catalog.list().databases for copy in each.subscribers]
    assert len(copies) == 2 and all(each.tested_at and not each.test_restore_problem for each in copies)


@pytest.mark.parametrize(("step", "lost"), [("save", "."), ("_check", "."), ("save", "databases")])
def test_a_backup_that_is_deleted_during_the_test_gets_no_image(site, monkeypatch, step, lost):
    def delete_then_run(*arguments):
        for path in Path(site.location, lost).iterdir():
            if path.name != "images":
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        return run_step(*arguments)

    shutil.rmtree(Path(site.location, "images"))
    run_step = getattr(image_build.ImageBuilder, step)
    monkeypatch.setattr(image_build.ImageBuilder, step, delete_then_run)
    assert "was deleted, unmounted or replaced" in run("backup", "try", site.location, "--image", status=1)
    assert not site.list_image_files()


@pytest.mark.parametrize("short", ["before the restore", "during the restore", "in the store"])
def test_without_room_the_test_restore_passes_and_says_that_there_is_no_image(site, monkeypatch, short):
    if short == "in the store":
        monkeypatch.setattr(image_build, "measure_store_room", lambda _: 0)
    else:
        rooms = iter([GIB] * (short == "during the restore"))
        monkeypatch.setattr(image_build, "measure_room", lambda _: next(rooms, -1))
        monkeypatch.setattr(private_node, "CONDITION_POLL_SECONDS", 0.001)
        monkeypatch.setattr(private_node, "CATALOG_ATTEMPT_SECONDS", 0.2)
    monkeypatch.setattr(image_build, "report_notice", notice := Mock())
    result = run_json("backup", "try", site.location, "--image")
    assert site.has_image and "more free space" in result["image"]["reason"] and notice.called
    assert [each["objects"] for each in result["databases"].values()] == [4, 3]


@pytest.mark.parametrize(("free", "reserve", "room"), [(9, "", 1), (9, "same disk", -2), (9, "other disk", 1)])
def test_an_image_leaves_the_reserve_of_a_node_on_the_same_disk(tmp_path, monkeypatch, free, reserve, room):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(total=100 * GIB, free=free * GIB))
    if reserve:
        monkeypatch.setenv(RESERVE_VARIABLE, f"{3 * GIB} {tmp_path if reserve == 'same disk' else '/dev'}")
    assert image_space.measure_room(tmp_path) == room * GIB


@pytest.mark.parametrize("is_killed_upload", [False, True])
def test_a_backup_run_deletes_the_image_when_the_disk_runs_short(site, monkeypatch, is_killed_upload):
    if is_killed_upload:
        Path(site.location, DESCRIPTION).unlink()
    Path(site.location, "images/notes.txt").write_text("not ours")
    monkeypatch.setattr(image_space, "measure_room", lambda _: -1)
    site.back_up()
    assert site.list_image_files() == ["images/notes.txt"]


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO])
def test_a_full_disk_under_a_named_database_deletes_the_image(site, number):
    (named,) = Path(site.location, "databases").iterdir()
    with pytest.raises(BackupError), image_space.yielding_image(open_store(str(named))):
        raise BackupError from OSError(number, "")
    assert site.has_image == (number != errno.ENOSPC)


@pytest.mark.parametrize(
    ("keep", "change", "stays"),
    [
        ("7d", lambda image: image, True),
        ("0d", lambda image: image, False),
        ("7d", lambda image: image._replace(time=image.time - 7 * 86400), False),
        ("7d", change_default(last=b"another!"), False),
        (
            "7d",
            lambda image: image._replace(databases=[*image.databases, image.databases[1]._replace(id="0")]),
            False,
        ),
    ],
)
def test_a_prune_deletes_an_obsolete_image_but_a_dry_run_does_not(site, keep, change, stays):
    rewrite_image(site, change)
    before = site.list_image_files()
    run("backup", "prune", site.location, "--keep", keep, "--dry-run")
    assert site.list_image_files() == before
    run("backup", "prune", site.location, "--keep", keep)
    assert site.list_image_files() == before * stays


@pytest.mark.parametrize("scope", [["--all"], []])
@pytest.mark.parametrize("command", ["make", "prune"])
def test_every_kind_of_prune_deletes_a_killed_upload_after_a_day(original, tmp_path, command, scope):
    make = "backup", tmp_path, "--cluster", original.addresses + "/1" * (not scope), *scope
    run(*make)
    (tmp_path / "images").mkdir()
    (file := tmp_path / f"images/{0:016}-{1:016}").write_bytes(b"data")
    for age, stays in [(3600, True), (86400, False)]:
        os.utime(file, (time.time() - age,) * 2)
        run(*(make if command == "make" else ("backup", "prune", tmp_path)), "--keep", "7d")
        assert file.exists() == stays
    for each in original.catalog.list().databases:
        for copy in each.subscribers:
            if str(tmp_path) in copy.name:
                run("unsubscribe", copy.name, "--cluster", f"{original.addresses}/{each.name}")


@pytest.mark.parametrize(
    ("files", "refusal"),
    [
        ([], ""),
        (["images/photo"], "is not a backup"),
        (["images/file", "segments/file"], "put the manifests back"),
    ],
)
def test_the_folder_of_images_does_not_change_what_a_location_is_taken_for(tmp_path, files, refusal):
    (tmp_path / "images").mkdir()
    store = open_store(str(tmp_path))
    for name in files:
        store.create(name, b"data")
    with pytest.raises(BackupError, match=refusal) if refusal else nullcontext():
        Archive(store).require_usable_location()


def test_an_image_of_one_database_of_a_set_is_refused(site):
    (named,) = Path(site.location, "databases").iterdir()
    assert f"Use {site.location}" in run("backup", "try", named, "--image", status=2)


def tid(number):
    return number.to_bytes(8)


@pytest.mark.parametrize(
    ("segments", "point", "expected"),
    [
        ("0-4 4-9", 9, ["4-9"]),
        ("0-6 6-9", 5, ["0-6"]),
        ("0-4 4-9", 4, []),
        ("0-4 4-9", 3, None),
        ("0-4:4 4-9", 9, ["4-9"]),  # pruned up to the image
        ("0-5:5 5-9", 9, None),
        ("0-6 6-8 0-8:7 8-9", 9, ["0-6", "6-8", "8-9"]),  # the shortcut is smaller
        ("0-4 4-7:6 7-9", 9, None),  # a pack has overtaken the backup
    ],
)
def test_an_image_at_4_continues_only_through_segments_that_omit_nothing_after_it(segments, point, expected):
    parts = []
    for name in segments.split():
        after, last, thinned = map(int, f"{name.replace('-', ':')}:0".split(":")[:3])
        parts.append(SegmentInfo(name, tid(after), tid(last), tid(thinned), 1, 1, "", 1, 1, 0))
    try:
        found = [part.name for part in find_continuation(Manifest("id", parts=parts), tid(4), tid(point))]
    except ImageUnusable:
        found = None
    assert found == expected
