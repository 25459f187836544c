"""Which linked files a cleanup deletes, and in what order. The files and the log are mocks."""

from unittest.mock import Mock

import pytest
from raftstorage.node.engine.blob_data import linked_files
from raftstorage.node.engine.blob_data.linked_files import LinkedFiles
from raftstorage.node.engine.schema import FileExtent, blob_key, seal
from raftstorage.node.engine.store.kv import NAMED_FAMILIES
from raftstorage.node.engine.types import EngineError

from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.blob_model import crc

FIRST, SECOND, THIRD = (f"{number:032}" for number in (1, 2, 3))


class Rig:
    """Three files of 100 bytes each."""

    def __init__(self, in_log=(), epoch=0):
        self.sizes, self.steps, self.store = dict.fromkeys((FIRST, SECOND, THIRD), 100), [], MemoryStore()
        self.store.flush = lambda: self.steps.append("flush")
        self.store.blob_files = Mock(
            sizes=self.sizes.copy, remove=self._remove, read=lambda _, at, size: bytes(size)
        )
        shared = Mock(store=self.store, format=0, offload_state=Mock(epoch=epoch))
        self.files = LinkedFiles(shared, Mock(has_had_named_databases=False))
        self.files.log_segments = Mock(file_names=set(in_log), locate_entry=lambda name: ("path", name, 0))

    def _remove(self, names):
        self.steps += [name for name in names if self.sizes.pop(name)]

    def refer(self, name, number, size, family="kept"):
        extent = FileExtent(bytes.fromhex(name), 0, size, crc(bytes(size)))
        self.store.write([(family, blob_key(number, 0), extent.sealed())])

    def clean_up(self):
        for missing_bytes in self.files.remove_unused_files(self.store):
            assert not missing_bytes
            while self.files.has_pending_copies:
                self.files.copy_pending_chunks()


@pytest.mark.parametrize("families", [("kept", "blobs"), (NAMED_FAMILIES["kept"], NAMED_FAMILIES["blobs"])])
@pytest.mark.parametrize(("used", "is_copied"), [((1,), True), ((20, 20, 9), True), ((20, 20, 10), False)])
def test_a_file_is_deleted_only_after_its_last_reference_is_durably_gone(monkeypatch, families, used, is_copied):
    monkeypatch.setattr(linked_files, "EXTENTS_PER_STEP", 2)
    monkeypatch.setattr(linked_files, "CHUNKS_PER_STEP", 2)
    rig = Rig(in_log=[THIRD])
    for number, size in enumerate(used):
        rig.refer(SECOND, number, size, families[0])
    assert rig.files.linked_bytes() == 200
    rig.clean_up()
    assert rig.steps == ["flush", FIRST] + ["flush", SECOND] * is_copied
    copies = [value for _, value in rig.store.scan(families[1], b"")]
    assert copies == [seal(bytes(size)) for size in used if is_copied]


@pytest.mark.parametrize("fate", ["deleted", "reloaded", "short", "corrupt", "missing"])
def test_a_queued_chunk_is_copied_only_if_it_is_needed_and_intact(fate):
    rig = Rig()
    rig.refer(FIRST, 1, 2)
    assert any(rig.files.has_pending_copies for _ in rig.files.remove_unused_files(rig.store))
    if fate in ("deleted", "reloaded"):
        rig.store.write([("kept", blob_key(1, 0), None)]) if fate == "deleted" else rig.files.reload()
        rig.files.copy_pending_chunks()
    else:
        rig.store.blob_files.read = Mock(side_effect=[{"short": b"", "corrupt": b"xx"}.get(fate, OSError())])
        with pytest.raises(EngineError):
            rig.files.copy_pending_chunks()
    assert not list(rig.store.scan("blobs", b""))


@pytest.mark.parametrize(("epoch", "is_reloaded", "deleted"), [(1, False, [FIRST]), (1, True, []), (0, False, [])])
def test_a_segment_of_the_log_is_unlinked_only_once_all_its_entries_are_applied(epoch, is_reloaded, deleted):
    rig = Rig([FIRST, SECOND, THIRD], epoch)
    for name in (FIRST, SECOND, SECOND):
        assert rig.files.link_entry(name) == (bytes.fromhex(name), 0)
    if is_reloaded:
        rig.files.reload()
    assert rig.files.is_cleanup_due == is_reloaded
    rig.clean_up()
    assert rig.steps[1:] == deleted
    rig.files.log_segments.file_names.remove(FIRST)
    assert rig.files.is_cleanup_due == is_reloaded, "only a file that is still linked needs another cleanup"


def test_new_files_make_a_cleanup_due_and_have_their_successor_linked():
    rig = Rig()
    rig.files.cleanup_threshold = 2
    for name, is_due in ((FIRST, False), (FIRST, False), (SECOND, True)):
        rig.files.link_entry(name)
        assert rig.files.is_cleanup_due == is_due
    rig.store.blob_files.link_segment = link = Mock()
    for previous, calls in ((FIRST, 0), (SECOND, 1)):
        rig.files.prelink_segment("path", THIRD, previous)
        assert link.call_count == calls
