"""When a cache file is trusted and when it is saved. The cluster, the file and the saver's thread are mocks."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import Mock, call

import pytest
from raftstorage.client.cache import RecordCache
from raftstorage.client.cache.disk import CacheOrigin
from raftstorage.client.errors import ClientDisconnected, WrongCluster
from raftstorage.client.storage import persistent_cache
from raftstorage.client.storage.persistent_cache import (
    MAX_SAVE_INTERVAL_SECONDS,
    SAVE_INTERVAL_SECONDS,
    CacheSaver,
)
from raftstorage.proto import storage_pb2 as pb

OLDER, SAVED, NEWER = (number.to_bytes(8) for number in (4, 5, 6))


@pytest.mark.parametrize(
    ("database_id", "error", "heads", "outcome"),
    [
        ("ours", None, {"transactions": [{"tid": SAVED}]}, "resumed"),
        ("ours", None, {"packed": SAVED}, "resumed"),
        ("ours", None, {"packed": OLDER, "transactions": [{"tid": OLDER}]}, "discarded"),
        ("other", None, {"packed": SAVED}, "discarded"),
        ("ours", ClientDisconnected(), {}, "discarded"),
        ("", WrongCluster(), {}, "discarded"),
        ("", ClientDisconnected(), {}, "raised"),
    ],
)
def test_a_file_is_used_only_if_its_transaction_is_in_the_same_cluster(
    monkeypatch, database_id, error, heads, outcome
):
    file = Mock(load=lambda cache: CacheOrigin("ours", SAVED))
    monkeypatch.setattr(persistent_cache, "_open_cache_file", lambda path: file)
    monkeypatch.setattr(persistent_cache, "CacheSaver", Mock())
    first, second = Mock(database_id=database_id), Mock(invalidations=Mock(last=NEWER))
    first.open.side_effect, first.read.return_value = error, pb.Event(headers=heads)
    with pytest.raises(ClientDisconnected) if outcome == "raised" else nullcontext():
        cluster, cache, _ = persistent_cache.open_cached(iter([first, second]).__next__, 1000, "unused", 1)
        assert cluster is (first if outcome == "resumed" else second)
        assert cluster.invalidations.on_change == cache.invalidate
        assert outcome == "resumed" or cache.invalidated_through == NEWER
    assert (first.close.called, file.close.called) == (outcome != "resumed", outcome == "raised")
    assert error or database_id == "other" or first.read.call_args.args[0].message.count == 1


@pytest.fixture
def saver(monkeypatch):
    for name in ("threading", "atexit", "time"):
        monkeypatch.setattr(persistent_cache, name, Mock())
    return CacheSaver(Mock(), RecordCache(), Mock(database_id="ours", timeline_id="mine"))


@pytest.mark.parametrize(
    ("change", "is_saved", "cpu_seconds", "saves", "interval"),
    [
        ("", True, 0, 0, SAVE_INTERVAL_SECONDS),
        ("record", True, 0, 1, SAVE_INTERVAL_SECONDS),
        ("tid", True, 1, 1, 1 / persistent_cache.MAX_SAVE_CPU_SHARE),
        ("tid", True, 99, 1, MAX_SAVE_INTERVAL_SECONDS),
        ("tid", False, 0, 2, MAX_SAVE_INTERVAL_SECONDS),
    ],
)
def test_changes_and_failed_saves_are_saved_within_a_share_of_the_cpu(
    saver, change, is_saved, cpu_seconds, saves, interval
):
    def wait(seconds):
        intervals.append(seconds)
        if len(intervals) == 1 and change == "tid":
            cache.invalidate(NEWER, [])
        if len(intervals) == 1 and change == "record":
            cache.store(OLDER, b"data", SAVED, None, SAVED)
        return len(intervals) == 3

    cache, intervals = saver._cache, []
    cache.take_dirty()
    saver._closed.wait, saver._file.save.side_effect = wait, lambda *_: cache.take_dirty() and is_saved
    persistent_cache.time.thread_time.side_effect = [7, 7 + cpu_seconds] * 2
    saver._run()
    assert saver._file.save.call_count == saves and intervals[:2] == [SAVE_INTERVAL_SECONDS, interval]


@pytest.mark.parametrize(("is_closed", "is_forked"), [(False, False), (True, False), (False, True)])
def test_only_the_first_close_in_the_opening_process_saves(saver, monkeypatch, is_closed, is_forked):
    saver._closed.is_set.return_value = is_closed
    if is_forked:
        monkeypatch.setattr(persistent_cache, "identify_process", lambda: (0, 0))
    saver.close()
    saves = not (is_closed or is_forked)
    save = call.save(saver._cache, "ours", "mine", saver._cluster.describe_epoch, final=True)
    assert saver._file.method_calls == [save, call.close()] * saves
    assert (
        persistent_cache.atexit.method_calls
        == [call.register(saver.close)] + [call.unregister(saver.close)] * saves
    )
    assert saver._thread.join.called is saves and persistent_cache.threading.Thread.call_args.kwargs["daemon"]
