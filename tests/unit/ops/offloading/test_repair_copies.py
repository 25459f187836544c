"""Which copy of a blob a repair uploads. The backups are mocks."""

import io
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.stores import BackupError, Unavailable
from raftstorage.ops.offloading import repair
from raftstorage.ops.offloading.cluster import OffloadedBlob
from raftstorage.ops.offloading.verify import Defect
from raftstorage.proto.epochs import Ancestry
from raftstorage.proto.offloading import BlobKey
from raftstorage.proto.stores.directory import DirectoryStore
from raftstorage.proto.stores.interface import Archived

from tests.support.engine_commands import p64
from tests.unit.node.engine.blob_model import crc

DATA = b"data"
BLOB = OffloadedBlob(BlobKey("default", 1, p64(1), p64(5)), len(DATA), crc(DATA))


def mock_backup(*segments):
    """Each segment is an error, or has the recorded data of each revision by tid."""

    def open_segment(part):
        if isinstance(revisions := part.revisions, Exception):
            raise revisions

        def find(oid, before):
            return next((Mock(tid=p64(tid)) for tid in sorted(revisions, reverse=True) if p64(tid) < before), None)

        def load(entry):
            data = revisions[tid := int.from_bytes(entry.tid)]
            return Mock(blob=data and Mock(size=len(data), crc32c=crc(data), tid=tid))

        return Mock(find=find, load=load)

    return Mock(manifest=Mock(parts=[Mock(revisions=each) for each in segments]), segment=open_segment)


def test_the_keys_own_revision_is_tried_first_and_then_every_equal_one():
    backup = mock_backup(BackupError("corrupt"), {1: DATA, 2: None, 3: b"DATA"}, {4: DATA, 5: DATA, 6: DATA})
    assert [info.tid for info in repair._find_copies(backup, BLOB)] == [5, 1, 6, 4]
    with pytest.raises(Unavailable):
        list(repair._find_copies(mock_backup(Unavailable("down")), BLOB))


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize(
    ("downloads", "is_repaired"),
    [
        ([DATA], True),
        ([b"DATA", DATA], True),
        ([BackupError("corrupt"), DATA], True),
        ([b"DATA", b"d"], False),
        ([Unavailable("down")], None),
    ],
)
def test_the_first_intact_copy_is_uploaded_durably(tmp_path, monkeypatch, downloads, is_repaired, dry_run):
    files = [io.BytesIO(each) if isinstance(each, bytes) else each for each in downloads]
    monkeypatch.setattr(repair, "download_blob", Mock(side_effect=files))
    store, defect = DirectoryStore(tmp_path), Defect("", BLOB, "is missing")
    store.flush = Mock()
    with pytest.raises(Unavailable) if is_repaired is None else nullcontext():
        outcomes = repair.repair(store, [defect], {"default": [mock_backup({5: DATA})] * 2}, dry_run=dry_run)
        assert list(outcomes) == [(defect, is_repaired)]
        assert store.flush.call_count == (0 if dry_run else 2)
    assert [path.read_bytes() for path in tmp_path.glob("blobs/*/*/*")] == [DATA] * bool(
        is_repaired and not dry_run
    )


def test_an_archived_object_is_removed_only_after_the_store_has_refused_to_overwrite_it(monkeypatch):
    store = Mock(upload=Mock(side_effect=[None, Archived(), None]))
    monkeypatch.setattr(repair, "upload", store.upload)
    for _ in range(2):
        repair._replace_object(store, BLOB, io.BytesIO(DATA))
    assert [call[0] for call in store.mock_calls] == ["upload", "upload", "remove", "upload"]


def test_a_restored_database_uses_only_the_backups_that_it_provably_descends_from(monkeypatch):
    other = next(each for each in Ancestry if each not in (Ancestry.ANCESTOR, Ancestry.UNKNOWN))
    relations = {
        "": [Ancestry.UNKNOWN] * 2,
        "a": [Ancestry.UNKNOWN, Ancestry.ANCESTOR],
        "b": [other, Ancestry.ANCESTOR],
    }
    archives = {name: Mock(**{"manifest.position.at.side_effect": each}) for name, each in relations.items()}
    monkeypatch.setattr(repair, "read_position", Mock())
    monkeypatch.setattr(repair, "compare", lambda relation, *_: relation)
    backups = Mock(
        list_ids=lambda: ["a", "b"], archive=archives.get, find_database=Mock(side_effect=[None, "own"])
    )
    assert repair.find_backups(backups, Mock(), [p64(1), p64(2)]) == [archives["a"]]
    assert repair.find_backups(backups, Mock(), []) == ["own"]
