"""When an embedded node's service may take a shortcut or become idle. Its rare states are imitated with mocks."""

import asyncio
from collections import deque
from contextlib import asynccontextmanager
from unittest import mock

import pytest
from raftstorage.node.datadir.disk_space import SpaceLevel
from raftstorage.node.embedded import log_writer
from raftstorage.node.embedded.node import DEFAULT_LIMITS, EmbeddedNode
from raftstorage.node.embedded.service import IDLE_AFTER_SECONDS, IdleDetector, LocalSession
from raftstorage.node.engine.types import EngineError
from raftstorage.node.raft.types import NotLeader
from raftstorage.node.versions import VERSIONS
from raftstorage.proto import PROTOCOL_VERSION
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.embedded.helpers import directory
from tests.unit.node.service.harness import ROOT, oid
from tests.unit.node.service.messages import body, commit, name, vote

pytestmark = pytest.mark.integration


async def wait_until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


def is_settled(driver):
    """Return whether a new node has raised its feature level, and has no other work."""
    is_applied = driver.membership.level == VERSIONS.level and driver.applied_index == driver.last_index
    has_work = driver._pump_scheduled or driver._reads.new or driver._reads.by_index or driver._after_apply
    is_ready = driver._writer.can_write_inline and driver._core.next_single_node_entry(b"")
    return is_applied and is_ready and not has_work


@pytest.fixture
def serve(db_address, monkeypatch):
    """Start a node, and yield its service, the session of the latest writer, and that session's events."""
    monkeypatch.setattr(log_writer, "MAX_INLINE_SYNC_SECONDS", 600.0)

    @asynccontextmanager
    async def start():
        node, events = EmbeddedNode(directory(db_address), mock.Mock(), DEFAULT_LIMITS), []
        await node.start(create=True)
        service = node.service()
        session = await service.join(
            pb.Hello(protocol_version=PROTOCOL_VERSION, client_id="0" * 32), events.append
        )
        try:
            await wait_until(lambda: is_settled(node._driver))
            service.request(session, pb.Request(id=99, commit=commit(99)))  # a term's first commit is never fast
            await wait_until(lambda: any(event.id == 99 for event in events) and is_settled(node._driver))
            yield service, session, events
        finally:
            service.leave(session)
            await node.stop()

    return start


def imitate(target, attribute, value):
    """Patch an attribute or a property."""
    is_property = isinstance(getattr(type(target), attribute, None), property)
    return mock.patch.object(type(target) if is_property else target, attribute, value)


def test_the_fast_path_leaves_every_special_case_to_the_regular_path(serve):
    async def work():
        async with serve() as (service, session, events):

            def is_fast(request_id=1, **call):
                (kind,) = call
                return service._try_fast_path(session, kind, pb.Request(id=request_id, **call), None)

            for state in (
                (service._driver, "is_ready_leader", False),
                (service._disk, "level", SpaceLevel.LOW),
                (service._coordinator, "is_idle", False),
                (service._coordinator.write_hold, "owner", "a restore"),
                (service._deferred, "queue", ["an earlier request"]),
                (service._rollback_detector, "unverified", ["a session"]),
                (service._engine.sites, "write_rejection", lambda transaction: "a secondary site"),
                (service, "tracing", mock.Mock()),
                (service, "_last_writer", None),
                (service, "_votes", deque(["another vote"])),
                (service, "_max_fast_path_bytes", len(body(1)) - 1),
                (session, "is_restoring", True),
                (session, "allowed", frozenset()),
            ):
                with imitate(*state):
                    assert not is_fast(vote=vote(1)), state
            for record, fields in (
                ({"no_data": True, "data": b""}, {}),
                ({"data_tid": oid(1), "data": b""}, {}),
                ({"base_serial": b""}, {"tid": oid(1)}),
                ({}, {"in_place": {}}),
                ({}, {"checks": [{"oid": oid(1), "serial": ROOT}]}),
            ):
                records = [{"oid": oid(1), "base_serial": ROOT, "data": b"x"} | record]
                special = pb.Transaction(records=records, **fields).SerializeToString()
                assert not is_fast(vote={"transaction_id": name(1), "transaction": special}), (record, fields)
            assert not is_fast(vote={"transaction_id": name(1), "transaction": body(1), "parts": 1})
            assert not is_fast(0, vote=vote(1))
            with (
                imitate(service._engine.state, "restore_tid", b"\xff" * 8),
                imitate(service._coordinator, "try_lock", bool),
            ):
                assert not is_fast(vote=vote(1)), "the session began before an in-place restore"

            with imitate(service, "_max_fast_path_bytes", len(body(1))):
                assert is_fast(vote=vote(1)) and events[-1].HasField("vote")
            assert not is_fast(finish={"transaction_id": name(2)})
            for state in (("is_idle", False), ("commit_inline", lambda claim: None)):
                with imitate(service._coordinator, *state):
                    assert not is_fast(finish={"transaction_id": name(1)}), state
            assert is_fast(7, finish={"transaction_id": name(1)})
            (tid,) = [event.committed.tid for event in events if event.id == 7]
            assert service.loads.serials_match({oid(1): tid}) and service.loads.latest_tid() == tid

            with imitate(service._engine, "filled_tid", oid(5)):
                assert is_fast(8, read_barrier={"with_position": True})
            point = events[-1].read_point
            assert (events[-1].id, point.last_tid, point.filled_to) == (8, tid, oid(5))
            assert point.position == service._engine.epochs.position.to_message()

            parked = {"oid": oid(2), "before": b"\xff" * 8, "at_least": oid(int.from_bytes(tid) + 1)}
            service.request(session, pb.Request(id=9, load_before=parked))
            assert service._reads.waiting and is_fast(commit=commit(2)) and not service._reads.waiting

    asyncio.run(work())


def test_the_direct_calls_do_nothing_unless_the_node_can_write(serve, disk_directory):
    async def work():
        async with serve() as (service, session, _):
            (file := disk_directory / "blob").write_bytes(b"blob")
            replies = asyncio.Queue()

            def try_vote(number, checked):
                return service.vote(session, name(number), body(number), {oid(number): ROOT}, checked)

            for state in (
                (service._driver, "is_ready_leader", False),
                (service._disk, "level", SpaceLevel.CRITICAL),
            ):
                with imitate(*state):
                    assert not try_vote(1, {}) and service.take_file(file) is None
                    assert not service.finish(name(1), replies.put_nowait)
            with imitate(service, "_max_fast_path_bytes", len(body(1)) - 1):
                assert not try_vote(1, {})
            assert not service._votes and replies.empty()

            with imitate(service, "_max_fast_path_bytes", len(body(1))):
                assert try_vote(1, {})
            with imitate(service._disk, "level", SpaceLevel.CRITICAL):  # the vote has just found enough space
                assert service.finish(name(1), replies.put_nowait)
            assert (await replies.get()).HasField("committed")
            assert not try_vote(1, {}) and not try_vote(2, {oid(1): ROOT}), "the serial of object 1 has changed"

            error = EngineError("mock corruption")
            with imitate(service._engine.blobs, "find_blob", mock.Mock(side_effect=error)):
                assert service.find_blob(oid(1), oid(1)) is None
            with (
                imitate(service._coordinator, "finish", mock.Mock(side_effect=error)),
                imitate(service._driver, "fail", mock.Mock()) as fail,
            ):
                assert service.finish(name(3), replies.put_nowait)
            fail.assert_called_once_with(error)

    asyncio.run(work())


def test_the_format_is_durable_before_the_log_names_a_file(serve):
    async def work():
        async with serve() as (service, _, _):
            steps = mock.Mock(flush=mock.AsyncMock())
            with imitate(service._driver, "flush", steps.flush), imitate(service._writes, "uploads", steps):
                for _ in range(2):
                    await service._put_file(pb.BlobFileCommand(), mock.Mock())
            assert [call[0] for call in steps.mock_calls] == ["flush", "add_file", "add_file"]
            with imitate(service._writes.uploads, "add_file", mock.Mock(side_effect=NotLeader("mock"))):
                await service._put_file(pb.BlobFileCommand(), reply := mock.Mock())
            reply.assert_called_once_with(None)

    asyncio.run(work())


def test_a_cancelled_handshake_leaves_no_session(serve):
    async def work():
        async with serve() as (service, session, _):
            cancelled = mock.Mock(side_effect=asyncio.CancelledError)
            with imitate(service, "_handshake", cancelled), pytest.raises(asyncio.CancelledError):
                await service.join(pb.Hello(), mock.Mock())
            assert list(service._sessions) == [session]

    asyncio.run(work())


def test_a_stopping_node_keeps_its_files_open_until_the_sessions_of_its_process_have_left(db_address, monkeypatch):
    monkeypatch.setattr("raftstorage.node.embedded.service.DISCONNECT_TIMEOUT_SECONDS", 600.0)

    async def work():
        node = EmbeddedNode(directory(db_address), mock.Mock(), DEFAULT_LIMITS)
        await node.start(create=True)
        service = node.service()
        session = await service.join(pb.Hello(protocol_version=PROTOCOL_VERSION, client_id="0" * 32), [].append)
        stopping = asyncio.create_task(node.stop())
        has_stopped, _ = await asyncio.wait({stopping}, timeout=0.5)
        service.leave(session)
        await stopping
        assert not has_stopped

    asyncio.run(work())


def test_any_pending_work_prevents_idle_mode(serve):
    async def work():
        async with serve() as (service, _, _):
            reclaimer = service._driver.databases.reclaimer
            with imitate(reclaimer, "has_reclaimable_space", False):
                for state in (
                    (service._reads, "parked", mock.Mock(items=1)),
                    (service._deferred, "queue", ["a request"]),
                    (service._coordinator, "waiting_count", 1),
                    (service._coordinator, "has_deferred_work", True),
                    (service._coordinator.reservations, "entries", ["a reservation"]),
                    (service, "pack_state", lambda: mock.Mock(phase="marking")),
                    (type(reclaimer), "has_reclaimable_space", True),
                ):
                    with imitate(*state):
                        assert service._is_busy(), state
                with imitate(service, "pack_state", lambda: mock.Mock(phase="done")):
                    assert not service._is_busy()

    asyncio.run(work())


@pytest.mark.parametrize("obstacle", [None, "too early", "busy", "concurrent use"])
def test_idle_mode_begins_after_a_pause_and_ends_with_the_next_use(obstacle):
    mock_loop, on_wake = mock.Mock(time=lambda: now), mock.Mock()
    with mock.patch("raftstorage.node.embedded.service.asyncio", get_running_loop=lambda: mock_loop):
        detector = IdleDetector(on_wake)
    now = 100.0
    assert not detector.try_enter_idle(lambda: False)
    now += IDLE_AFTER_SECONDS - (obstacle == "too early")
    is_idle = detector.try_enter_idle(detector.record_use if obstacle == "concurrent use" else lambda: obstacle)
    assert detector.record_use() == detector.record_use() == is_idle == (obstacle is None)
    for call in mock_loop.call_soon_threadsafe.call_args_list:
        call.args[0]()
    assert on_wake.call_count == is_idle and not detector.record_use()
    assert not detector.try_enter_idle(lambda: False)


@pytest.mark.parametrize(
    ("state", "receivers"),
    [("open", ["changed", "receive"]), ("no shortcut", ["receive"] * 2), ("queue", []), ("ended", [])],
)
def test_a_local_session_delivers_at_once_unless_that_would_overtake_an_event(state, receivers):
    async def work():
        client = mock.Mock()
        session = LocalSession(DEFAULT_LIMITS, client.receive)
        session.changed = None if state == "no shortcut" else client.changed
        if state == "queue":
            super(LocalSession, session)._put(pb.Event(id=1), 1)
        elif state == "ended":
            session.ended.set_result(None)
        session.invalidate_in_process(oid(1), (ROOT,))
        session.put_blob_piece(piece := pb.Event(id=2), b"data")
        assert [call[0] for call in client.mock_calls] == receivers and piece.blob_data.data == b"data"
        assert len(session._queue) == (3 if state == "queue" else 0)

    asyncio.run(work())
