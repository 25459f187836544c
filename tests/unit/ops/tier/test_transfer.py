"""Concurrent blob transfers stop when their caller is fenced or interrupted."""

import threading

import pytest
from raftstorage.ops.tier import transfer

from tests.support.in_process import SECONDS


@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
def test_no_transfer_starts_after_the_periodic_check_has_failed(monkeypatch, error):
    monkeypatch.setattr(transfer, "MAX_CONCURRENT_TRANSFERS", 1)
    monkeypatch.setattr(transfer, "WAIT_SECONDS", 0)
    has_started, may_finish, workers = threading.Event(), threading.Event(), {}

    def mock_upload(item):
        workers[item] = threading.current_thread()
        has_started.set()
        may_finish.wait(SECONDS)

    def check():
        assert has_started.wait(SECONDS)
        raise error

    with pytest.raises(error):
        transfer.map_concurrently(mock_upload, ["first", "second"], check)
    assert workers["first"].is_alive(), "the caller must not wait for a transfer that hangs"
    may_finish.set()
    workers["first"].join(SECONDS)
    assert list(workers) == ["first"]
