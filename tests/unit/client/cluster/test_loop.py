"""The event loop that the storages of a process share."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading

import pytest
from raftstorage.client.cluster import loop
from raftstorage.proto.util.event_loop import InlineEventLoop
from ZODB import DB

from tests.unit.conftest import FakeCluster

THREADS = """
import os, sys, threading, time
from raftstorage.client import ClientDisconnected, ClientStorage

def threads():
    return threading.active_count() - 1

def wait_until_none(count):  # the last ones need a moment for their last steps
    deadline = time.monotonic() + 30
    while count() and time.monotonic() < deadline:
        time.sleep(0.001)
    return not count()

for _ in range(3):
    first, second = (ClientStorage(sys.argv[1], wait_timeout=20.0) for _ in range(2))
    first.close()
    assert threads() and second.is_connected()
    second.close()
    assert wait_until_none(threads), threading.enumerate()
    try:
        second.new_oid()
    except ClientDisconnected as error:
        print(error, wait_until_none(threads))
if sys.platform == "linux":  # whatever gRPC has begun has ended, too
    assert wait_until_none(lambda: len(os.listdir("/proc/self/task")) - 1)
"""


def test_loop_thread_cannot_wait_for_itself() -> None:
    with pytest.raises(RuntimeError, match="must not be used in the client's loop thread"):
        loop.run_in_loop(loop.Waiter)


@pytest.mark.integration
def test_threads_exit_with_the_last_storage_and_start_with_the_next(mock_cluster: FakeCluster) -> None:
    done = subprocess.run(
        [sys.executable, "-c", THREADS, mock_cluster.addresses], capture_output=True, text=True, timeout=100
    )
    assert (done.returncode, done.stdout) == (0, 3 * "the storage is closed True\n"), done.stderr


@pytest.mark.integration
def test_an_embedded_database_commits_in_the_calling_thread_after_a_cluster_was_opened(
    mock_cluster: FakeCluster, open_storage, db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    remote, embedded = open_storage(mock_cluster.addresses), open_storage(db_address)
    threads, run_inline = set(), InlineEventLoop.run_inline
    monkeypatch.setattr(
        InlineEventLoop, "run_inline", lambda *call: (threads.add(threading.get_ident()), run_inline(*call))
    )
    DB(embedded).close()  # commits the root object
    assert threading.get_ident() in threads
    assert not isinstance(remote.cluster.run_in_loop(asyncio.get_running_loop), InlineEventLoop)


def test_loop_restarts_while_it_is_stopping() -> None:
    """Many threads use the loop, and each may be the first or the last to hold a reference."""
    wrong: list[BaseException] = []

    def work() -> None:
        try:
            for number in range(50):
                assert loop.run_in_loop(lambda number=number: (number, loop.in_loop_thread())) == (number, True)
        except BaseException as error:
            wrong.append(error)

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not wrong and not any(thread.is_alive() for thread in threads)
