"""A transaction is retried after conflicts until it succeeds, and winners let losers go first."""

from __future__ import annotations

import threading
import time
from typing import Any

import pytest
from raftstorage.client import ConflictError
from raftstorage.client import open as open_database
from raftstorage.client.errors import ClientDisconnected, StorageBusy
from raftstorage.client.objects.mvcc import MAX_FRUITLESS_WAITS, FairnessBackoff
from raftstorage.client.objects.retries import RetryPolicy


def collect_delays(
    error: Exception, took: float, tries: int | None = None, timeout: float | None = None
) -> list[float]:
    """Return the delays between attempts that all fail after the given number of seconds."""
    now, pauses = 0.0, []
    retries = RetryPolicy(tries, timeout, now)
    while (pause := retries.next_delay(error, now := now + took)) is not None:
        pauses.append(pause)
        now += pause
    return pauses


def test_retries_continue_with_growing_delays() -> None:
    error = ConflictError()
    pauses = collect_delays(error, 0.01)
    assert 15 < len(pauses) < 200
    assert max(pauses[:3]) < max(pauses)
    (note,) = error.__notes__
    assert f"was tried {len(pauses) + 1} times in " in note
    assert "timeout" in note
    assert len(collect_delays(ConflictError(), 60.0)) == 2  # the minimum number of attempts
    assert len(collect_delays(ConflictError(), 60.0, tries=5)) == 4
    assert len(collect_delays(ConflictError(), 0.4, timeout=1)) == 2
    assert not collect_delays(ConflictError(), 0.4, timeout=0)
    with pytest.raises(ValueError, match="timeout"):
        RetryPolicy(None, -1, 0.0)


def test_disconnection_is_not_retried() -> None:
    assert not collect_delays(ClientDisconnected("no leader"), 0.1)
    assert not collect_delays(ClientDisconnected("no leader"), 0.1, tries=5)
    pauses = collect_delays(StorageBusy("too much"), 0.1)
    assert min(pauses) >= 0.05
    assert not collect_delays(StorageBusy("too much"), 60.0)


def test_run_retries_until_the_contenders_finish() -> None:
    calls = 0

    def work(connection: Any) -> None:
        nonlocal calls
        calls += 1
        if calls < 10:
            with db.transaction() as other:
                other.root["by"] = "another"
        connection.root["by"] = "me"

    with open_database("memory:") as db:
        db.run(work)
        assert calls == 10


def test_winner_waits_until_a_contender_has_changed_the_same_object() -> None:
    backoff, storage, other_storage = FairnessBackoff(), object(), object()
    backoff.record_commit(b"1", [b"a"], storage)
    backoff.wait_for_contenders(storage, 1000.0)  # there are no contenders
    backoff.record_conflict()
    backoff.record_commit(b"2", [b"a", b"b"], storage)
    backoff.record_commit(b"2", [b"a", b"b"], None)  # a storage may report the same commit again
    backoff.record_commit(b"3", [b"c"], other_storage)
    waiting = threading.Thread(target=backoff.wait_for_contenders, args=(storage, 1000.0))
    waiting.start()
    backoff.record_commit(b"4", [b"b"], None)
    waiting.join(10)
    assert backoff.waits_left == MAX_FRUITLESS_WAITS
    for _ in range(MAX_FRUITLESS_WAITS):
        backoff.record_commit(b"5", [b"a"], storage)
        backoff.wait_for_contenders(storage, 0.0)  # no contender commits
    began = time.monotonic()
    assert not backoff.waits_left
    backoff.wait_for_contenders(storage, 1000.0)
    assert time.monotonic() - began < 10


def test_storage_reports_contenders_to_the_winner() -> None:
    """Otherwise the winner would not back off until it had lost once."""

    class ContendedStorage:
        contended_commits = 0

    backoff, storage = FairnessBackoff(lambda: ContendedStorage.contended_commits), object()
    backoff.record_commit(b"1", [b"a"], storage)
    assert not backoff.waits_left
    ContendedStorage.contended_commits = 1
    backoff.record_commit(b"2", [b"a"], storage)
    waiting = threading.Thread(target=backoff.wait_for_contenders, args=(storage, 1000.0))
    waiting.start()
    backoff.record_commit(b"3", [b"a"], None)
    waiting.join(10)
    assert backoff.waits_left
