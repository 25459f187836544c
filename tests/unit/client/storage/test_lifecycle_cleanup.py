"""A cleanup step that raises does not skip the later steps, and its error reaches the caller."""

from __future__ import annotations

import asyncio
import errno
import inspect
import os
import threading
from pathlib import Path
from pkgutil import resolve_name
from unittest.mock import Mock

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.cluster.loop import shared_loop
from raftstorage.client.locks import FileLock
from transaction import TransactionManager

from tests.support.in_process import start_nodes

pytestmark = pytest.mark.integration


def fail_after(monkeypatch, step):
    """Make the method `step`, as in "module:Class.method", raise OSError after it has done its work."""
    owner, _, name = f"raftstorage.{step}".rpartition(".")
    method = getattr(cls := resolve_name(owner), name)

    def fail(*arguments, **options):
        method(*arguments, **options)
        raise OSError(errno.EIO, "injected")

    async def fail_async(*arguments):
        await method(*arguments)
        raise OSError(errno.EIO, "injected")

    monkeypatch.setattr(cls, name, fail_async if inspect.iscoroutinefunction(method) else fail)


def list_open_files(directory):
    """Return the files below `directory` that this process has open, which includes its lock files."""
    paths = (Path(os.path.realpath(each)) for each in Path("/proc/self/fd").glob("*"))
    return [each for each in paths if each.is_relative_to(directory)]


@pytest.mark.parametrize(
    "step",
    [
        "client.objects.pool:ConnectionPool.close",
        "client.objects.connection:Connection.release",
        "client.storage.read.load:Loader.close",
        "client.cluster.streams.dialer:Dialer.close",
        "client.cluster.cluster:Cluster.close",
        "client.cache.disk:CacheFile.save",
        "client.blobs.eviction:CacheEvictor.close",
        "node.rpc.server:Server.stop",
        "node.embedded.service:LocalService.close",
    ],
)
def test_closing_a_database_releases_all_its_files(tmp_path, monkeypatch, step):
    options = {"blob_dir": tmp_path / "blobs", "blob_cache_size": 1 << 20, "cache_path": tmp_path / "cache"}
    db = open_database(f"embedded:{tmp_path}/data", **options)
    with db.transaction() as connection:
        connection.root["value"] = 1
    fail_after(monkeypatch, step)
    with pytest.raises(OSError, match="injected"):
        db.close()
    assert list_open_files(tmp_path) == []


def test_a_stream_whose_node_fails_to_end_the_session_leaves_no_writer(tmp_path, monkeypatch):
    """A surviving writer would send the requests of the next stream to the old node."""
    before = asyncio.all_tasks(shared_loop(runs_inline=True))
    with open_database(f"embedded:{tmp_path}"):
        fail_after(monkeypatch, "node.embedded.service:LocalService.leave")
        tasks = asyncio.all_tasks(shared_loop(runs_inline=True)) - before
    assert tasks and [each for each in tasks if not each.done()] == []


@pytest.mark.parametrize("closed", ["connection", "database"])
def test_a_data_manager_that_cannot_abort_leaves_no_connection_open(closed):
    with open_database("memory:") as db:
        connections = [db.connect(TransactionManager()) for _ in range(2)]
        for connection in connections:
            connection.root["value"] = 1
            mock_resource = Mock(sortKey=str, abort=Mock(side_effect=OSError(errno.EIO, "injected")))
            connection.transaction_manager.get().join(mock_resource)
        if closed == "database":
            with pytest.raises(OSError, match="injected"):
                db.close()
        else:
            for connection in connections:
                with pytest.raises(OSError, match="injected"), connection:
                    raise ValueError("the application has failed")
        assert [each.transaction_manager for each in connections] == [None, None]


def test_a_lock_file_that_cannot_be_deleted_is_unlocked(tmp_path, monkeypatch):
    lock = FileLock.try_acquire(tmp_path / "lock")
    monkeypatch.setattr(Path, "unlink", Mock(side_effect=OSError(errno.EROFS, "injected")))
    with pytest.raises(OSError, match="injected"):
        lock.release()
    assert list_open_files(tmp_path) == []


@pytest.mark.parametrize(
    "step", ["node.service.server:GrpcServer.announce_stop", "node.peers.transport:PeerTransport.stop"]
)
def test_stopping_a_node_ends_its_writer_and_releases_its_directory(tmp_path, monkeypatch, step):
    before = set(threading.enumerate())
    with start_nodes(tmp_path, 1) as nodes:
        (writer,) = (each for each in set(threading.enumerate()) - before if each.name == "raftstorage-log")
        fail_after(monkeypatch, step)
        with pytest.raises(OSError, match="injected"):
            nodes.stop(1)
        assert not writer.is_alive()
        assert list_open_files(tmp_path) == []
