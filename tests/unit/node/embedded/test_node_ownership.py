"""When a process takes a directory, when it offers it to a daemon, and what it leaves behind when it stops."""

import asyncio
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest
from raftstorage.client import open as open_database
from raftstorage.node.embedded import node as embedded
from raftstorage.node.embedded.node import DEFAULT_LIMITS, EmbeddedNode, acquire_node
from raftstorage.node.embedded.service import Interrupted
from raftstorage.node.embedded.spawn import spawn_lock
from raftstorage.node.engine.types import EngineError
from raftstorage.proto.transport.channels import SOCKET_NAME
from raftstorage.proto.transport.dialing import dial

from tests.unit.node.embedded.helpers import directory, locked

pytestmark = pytest.mark.integration


@pytest.fixture
def path(db_address):
    open_database(db_address).close()
    return directory(db_address)


def test_a_starting_daemon_gets_the_directory_unless_this_process_needs_or_has_it(path):
    async def work():
        with spawn_lock(path):
            assert await acquire_node(path, Mock(), {}) is None
            first = await acquire_node(path, Mock(), {}, exclusive=True)
            second = await acquire_node(path, Mock(), {})
        assert first.service() is second.service()
        await first.close()
        await second.close()

    asyncio.run(work())


@pytest.mark.parametrize(("exclusive", "has_socket"), [(False, True), (True, True), (False, False)])
def test_only_a_directory_that_others_can_use_is_offered_to_a_daemon(path, monkeypatch, exclusive, has_socket):
    monkeypatch.setattr(embedded, "wait_until_shared", offer := Mock(side_effect=lambda *_: asyncio.Future()))
    if not has_socket:
        monkeypatch.setattr(embedded.Server, "listen", Mock(side_effect=OSError))

    async def work():
        handle = await acquire_node(path, Mock(), {}, exclusive=exclusive)
        await asyncio.sleep(0)
        await handle.close()

    asyncio.run(work())
    assert offer.called == (has_socket and not exclusive)


def test_a_node_whose_directory_was_replaced_closes_its_own_socket_and_leaves_the_new_one(path):
    async def work():
        node = EmbeddedNode(path, Mock(), DEFAULT_LIMITS)
        await node.start(create=False)
        moved = path.rename(path.with_name("moved"))
        path.mkdir(exist_ok=True)
        (path / SOCKET_NAME).touch()
        with suppress(EngineError, OSError):  # the database cannot be flushed
            await node.stop()
        assert (path / SOCKET_NAME).exists()
        with pytest.raises(ConnectionRefusedError):
            await dial((str(moved / SOCKET_NAME), 0))

    asyncio.run(work())


@pytest.mark.parametrize("error", [OSError("mock failure"), Interrupted("mock interrupt")])
@pytest.mark.parametrize("is_reopened_at_once", [False, True])
def test_a_failed_node_serves_nobody_and_is_replaced(path, error, is_reopened_at_once):
    async def work():
        old = await acquire_node(path, failed := Mock(), {}, exclusive=True)
        node, state = old._node, old._state
        for each in (error, OSError("a consequence")):
            node._halt(each)
        assert node.failure is error and not node._driver.running
        assert failed.call_count == (not isinstance(error, Interrupted))
        with pytest.raises(EOFError, match="has stopped"):
            old.service()
        if not is_reopened_at_once:
            await state._cleanup_task
            assert not (locked(str(path)) or embedded._is_owned(path.resolve()))
        new = await acquire_node(path, failed := Mock(), {}, exclusive=True)
        await state._cleanup_task
        state._on_node_failure(node, error)  # a late report of the old node
        await old.close()
        with pytest.raises(EOFError, match="restarting"):
            old.service()
        assert new.service() and not failed.called and not await embedded.is_served_by_other_process(path)
        await new.close()
        assert not (locked(str(path)) or (path / SOCKET_NAME).exists())
        assert all(task.done() for task in node._background_tasks)

    asyncio.run(work())


@pytest.mark.parametrize("state", ["running", "failed", "replaced"])
def test_only_the_running_node_is_stopped_for_a_daemon(tmp_path, monkeypatch, state):
    monkeypatch.setattr(embedded, "wait_until_shared", AsyncMock())
    mock_node = Mock(stop=AsyncMock(), failure=OSError() if state == "failed" else None)
    owner = embedded._DirectoryState(tmp_path)
    owner.node, owner._handles = Mock() if state == "replaced" else mock_node, {"handle"}
    asyncio.run(owner._transfer_when_shared(mock_node))
    assert mock_node.stop.called == (not owner._handles) == (owner.node is None) == (state == "running")


@pytest.mark.parametrize("is_open", [False, True])
def test_a_forked_child_releases_its_parents_directory_and_opens_none(tmp_path, monkeypatch, is_open):
    """The fork is imitated by calling its hook."""
    mock_node, skip = Mock(), Mock()
    monkeypatch.setattr(embedded, "_directories", {tmp_path: Mock(node=mock_node if is_open else None)})
    monkeypatch.setattr(embedded, "_parent_directories", [])
    monkeypatch.setattr(embedded, "skip_destructors_at_exit", skip)
    for forks in (1, 2):
        embedded._unlock_in_child()
        assert skip.call_count == (forks if is_open else 1) and not embedded._directories
    assert mock_node.close_directory.call_count == is_open != embedded.can_own_directory(tmp_path)
    with pytest.raises(embedded.CannotOpen, match="its parent had" if is_open else "no database"):
        asyncio.run(acquire_node(tmp_path / "missing", Mock(), {}, create=False))


def test_a_failure_in_the_log_writers_thread_halts_the_node_on_its_loop(tmp_path):
    node, error = EmbeddedNode(tmp_path, on_failure := Mock(), DEFAULT_LIMITS), OSError("mock failure")
    node._loop = mock_loop = Mock()
    with pytest.raises(SystemExit):
        node._fatal(error)
    assert not on_failure.called
    callback, argument = mock_loop.call_soon_threadsafe.call_args.args
    callback(argument)
    on_failure.assert_called_once_with(error)


def test_a_cancelled_start_releases_the_directory(path, monkeypatch):
    monkeypatch.setattr(EmbeddedNode, "_assemble", Mock(side_effect=asyncio.CancelledError))
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(EmbeddedNode(path, Mock(), DEFAULT_LIMITS).start(create=False))
    assert not locked(str(path))


def test_a_daemon_that_cannot_start_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(embedded, "spawn_daemon", Mock(return_value="mock reason"))
    with pytest.raises(embedded.CannotOpen, match="mock reason"):
        asyncio.run(embedded.start_daemon(tmp_path, {}, create=True))
