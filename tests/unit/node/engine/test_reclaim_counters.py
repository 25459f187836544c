"""The counters that start a reclamation survive restarts, and a finished pass resets them for good."""

from contextlib import closing
from pathlib import Path

import pytest
from raftstorage.node.engine import reclaim
from raftstorage.node.engine.blob_data.linked_files import LinkedFiles
from raftstorage.node.engine.reclaim_counters import CHECKED_FILES
from raftstorage.node.engine.store.blob_files import LinkedBlobFiles
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import feed
from tests.support.engines import RocksEngine


@pytest.mark.parametrize("waste", ["expired upload", "linked file"])
def test_a_pass_is_due_on_every_third_day_until_it_finishes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waste: str
) -> None:
    files: dict[str, int] = {}  # mock files, which no cleanup can delete
    monkeypatch.setattr(LinkedBlobFiles, "sizes", lambda _: files.copy())
    monkeypatch.setattr(LinkedFiles, "cleanup_threshold", 3)
    monkeypatch.setattr(reclaim, "MAX_WASTED_BYTES", 3000)
    due_days = []
    for day in range(9):
        with closing(RocksEngine(tmp_path)) as engine:
            reclaimer = engine.databases.reclaimer
            if reclaimer.has_reclaimable_space:
                due_days.append(day)
                deletions = reclaimer.pending_deletions()
                assert not any(reclaimer.reclaim_space(deletions))
                if day != 3:  # the node stops before the end of its first pass
                    reclaimer.mark_reclaimed(deletions)
            feed(engine, pb.Command().SerializeToString())
            if waste == "linked file":
                files[f"{day:032}"] = 1000
            else:
                blob = pb.BlobCommand(upload_id=bytes(16), data=bytes(1000), stamp=1)
                for command in pb.Command(blob=blob), pb.Command(expire_uploads=pb.ExpireUploadsCommand(stamp=2)):
                    feed(engine, command.SerializeToString())
            engine.flush()
    assert due_days == [3, 4, 7]


@pytest.mark.parametrize(("remaining", "is_due"), [(4, False), (3, True)])
def test_files_are_checked_again_only_if_their_stored_count_is_outdated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, remaining: int, is_due: bool
) -> None:
    monkeypatch.setattr(LinkedBlobFiles, "sizes", lambda _: {f"{each:032}": 1000 for each in range(remaining)})
    monkeypatch.setattr(LinkedFiles, "cleanup_threshold", 3)
    with closing(RocksEngine(tmp_path)) as engine:
        engine.state.shared.store.write([CHECKED_FILES.as_change(4)])
        engine.databases.linked_files.reload()
        assert engine.databases.reclaimer.has_reclaimable_space == is_due
