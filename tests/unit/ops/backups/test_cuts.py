"""Which cuts of a backup set are published and deleted."""

import os
from dataclasses import replace

import pytest
from raftstorage.client.backup import cuts
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.cuts import Cut, CutEntry, CutFiles
from raftstorage.client.backup.manifest import CorruptManifest, encode_checksummed
from raftstorage.client.backup.stores import BackupError, DirectoryStore
from raftstorage.ops.backups.cleanup import clean_up_cuts
from raftstorage.proto.tids import Z64


def make_cut(last, name="shop"):
    return Cut(0.0, [CutEntry("", name, last.to_bytes(8), Z64)])


def publish(directory, names):
    """Publish one cut for each name of the database, and return the files, oldest first."""
    for last, name in enumerate(names):
        CutFiles(DirectoryStore(directory)).publish(make_cut(last, name))
    return sorted(directory.iterdir(), reverse=True)


@pytest.mark.parametrize(
    ("names", "old", "corrupt", "kept"),
    [
        pytest.param("aabbaaaa", 7, None, [1, 3, 5, 6, 7], id="the last cut before each rename"),
        pytest.param("aaaaaa", 2, None, [1, 2, 3, 4, 5], id="recent cuts"),
        pytest.param("aaaaaa", 5, 3, [0, 1, 2, 3, 4, 5], id="all while the first old cut is corrupt"),
        pytest.param("aaabbb", 5, 2, [1, 2, 3, 4, 5], id="a corrupt cut and its predecessor"),
    ],
)
def test_a_cleanup_keeps(tmp_path, monkeypatch, names, old, corrupt, kept):
    monkeypatch.setattr(cuts, "MIN_RETAINED_CUTS", 2)
    paths = publish(tmp_path, names)
    if corrupt is not None:
        paths[corrupt].write_text("corrupt")
    (foreign := tmp_path / "CUT-notes.json").touch()
    for path in [foreign, *paths[:old]]:
        os.utime(path, (0, 0))
    clean_up_cuts(Archive(DirectoryStore(tmp_path)))
    assert set(tmp_path.iterdir()) == {foreign, *(paths[number] for number in kept)}


@pytest.mark.parametrize(("rival", "expected"), [(1, [2, 1]), (3, [3])])
def test_the_later_state_of_two_concurrent_runs_becomes_the_latest_cut(tmp_path, rival, expected):
    files = CutFiles(store := DirectoryStore(tmp_path))

    def create_after_rival(name, data):
        del store.create
        files.publish(make_cut(rival))
        store.create(name, data)

    store.create = create_after_rival
    assert files.publish(make_cut(2)) == next(files.read_all())
    assert [int.from_bytes(each.last) for each in files.read_all()] == expected


@pytest.mark.parametrize(("name", "is_known", "expected"), [("a", False, 2), ("b", True, 2), ("b", False, None)])
def test_a_clock_that_stepped_back_delays_a_cut_by_at_most_one_attempt(tmp_path, name, is_known, expected):
    files = CutFiles(store := DirectoryStore(tmp_path))
    (files if is_known else CutFiles(store)).publish(replace(make_cut(1, "a"), time=3600.0))
    published = files.publish(cut := make_cut(1, name))
    assert (published and published.number) == expected
    assert (published or files.publish(cut)) == next(files.read_all())
    assert next(files.read_all()).time == cut.time


def test_an_older_cut_does_not_pass_for_the_latest(tmp_path):
    older, latest = publish(tmp_path, "aa")
    latest.write_bytes(older.read_bytes())
    with pytest.raises(CorruptManifest, match="contents of another cut"):
        next(CutFiles(DirectoryStore(tmp_path)).read_all())


def test_a_malformed_cut_with_a_valid_checksum_is_never_skipped(tmp_path):
    _, latest = publish(tmp_path, "aa")
    latest.write_bytes(encode_checksummed({"format": 1, "number": 2}))
    with pytest.raises(BackupError, match=f"{latest.name}.*not a valid cut"):
        next(CutFiles(DirectoryStore(tmp_path)).read_all(skip_corrupt=True))


def test_a_reader_skips_a_cut_that_is_deleted_after_the_listing(tmp_path):
    paths, store = publish(tmp_path, "aaa"), DirectoryStore(tmp_path)
    listing = list(store.files(cuts.CUT))
    store.files = lambda prefix: listing  # mocks a stale listing
    paths[1].unlink()
    assert [each.number for each in CutFiles(store).read_all()] == [3, 1]
