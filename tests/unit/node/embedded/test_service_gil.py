"""The embedded node detects GIL contention with the application's threads."""

from __future__ import annotations

import threading

import pytest
from raftstorage.client import open as open_database
from raftstorage.node.embedded import service
from raftstorage.node.embedded.service import is_gil_contended


def test_a_cpu_bound_thread_is_detected() -> None:
    done = threading.Event()

    def compute() -> None:
        while not done.is_set():
            sum(range(1000))

    thread = threading.Thread(target=compute)
    thread.start()
    try:
        while not is_gil_contended():
            pass
    finally:
        done.set()
        thread.join()


@pytest.mark.integration
def test_a_pack_asks_whether_the_application_needs_the_gil(tmp_path, monkeypatch) -> None:
    asked = threading.Event()
    monkeypatch.setattr(service, "is_gil_contended", asked.set)
    monkeypatch.setattr("raftstorage.proto.util.pacing.PAUSE_SECONDS_PER_REQUEST", 0)
    monkeypatch.setattr("raftstorage.node.pack.scheduler.SLICE_SECONDS", 0)
    with open_database(f"embedded:{tmp_path}/data") as db:
        for number in range(3):
            with db.transaction() as connection:
                connection.root["number"] = number
        db.pack()
    assert asked.is_set()
