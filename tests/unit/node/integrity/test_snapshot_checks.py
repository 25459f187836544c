"""How snapshot checks are scheduled and repeated. The checks and the pauses are mocks."""

import asyncio
import errno
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from raftstorage.node.engine.types import EngineAccessError, EngineError, EngineWriteError, TableCorrupt
from raftstorage.node.integrity import snapshot_guard
from raftstorage.node.integrity.checks import CheckFailed
from raftstorage.node.integrity.snapshot_guard import MIN_SEARCHES, IncomingGuard, OutgoingGuard
from raftstorage.node.replica.snapshots import SnapshotPostponed
from raftstorage.node.snapshots.receiver import FetchedSnapshot, Requirements
from raftstorage.node.snapshots.types import SnapshotError

from tests.support.polling import until
from tests.unit.node.integrity.mock_node import DATA, INTACT, TABLES, MockNode
from tests.unit.node.snapshots.sources import NODE

FETCHED = FetchedSnapshot(NODE / "fetched", 9, 1, b"")


@pytest.fixture
def node(monkeypatch):
    """A node whose first eight checks are killed. `times` has the start of each check."""

    async def sleep(seconds):
        assert "cannot check a snapshot (killed)" in node.inspector.list_problems()[0]
        node.now += seconds

    def check(request):
        node.times.append(node.now)
        if len(node.times) <= 8:
            raise CheckFailed("killed")
        return INTACT

    node = MockNode()
    node.now, node.times, node.checker.side_effect, node.installer.fetch.return_value = 0, [], check, FETCHED
    node.statuses[2] = SimpleNamespace(needed_voters=set())
    monkeypatch.setattr("raftstorage.node.integrity.inspector.asyncio", SimpleNamespace(sleep=sleep))
    return node


def make_guard(node):
    return IncomingGuard(node.driver, node.snapshots, node.installer, node.marker, node.inspector, node.transfers)


def choose(node):
    return asyncio.run(make_guard(node).choose(SimpleNamespace(from_node=2, index=9)))


def test_a_receiver_repeats_a_killed_check_but_not_the_transfer(node):
    node.installer.is_snapshot_needed = True
    assert choose(node) == FETCHED and node.installer.fetch.call_count == 1
    assert node.times == [0, 1, 3, 7, 15, 31, 63, 113, 163]
    assert not (node.marker.is_set or node.installer.discard.called or node.inspector.list_problems())


def test_a_voter_that_commits_need_repeats_a_killed_check_once_before_another_transfer(node):
    node.installer.is_snapshot_needed = True
    node.statuses[2].needed_voters = {1}
    node.checker.side_effect = [CheckFailed("killed"), INTACT]
    assert choose(node) == FETCHED and node.installer.fetch.call_count == 1
    assert not (node.marker.is_set or node.installer.discard.called)


@pytest.mark.parametrize("has_kept_database", [False, True])
def test_a_voter_that_commits_need_takes_an_unchecked_snapshot_as_the_last_resort(
    node, monkeypatch, has_kept_database
):
    async def search():
        for _ in range(MIN_SEARCHES - 1):
            with pytest.raises(SnapshotPostponed, match="killed"):
                await guard.choose(offer)
        return await guard.choose(offer)

    monkeypatch.setattr(snapshot_guard, "checkpoint", AsyncMock())
    monkeypatch.setattr(snapshot_guard, "remove_database", Mock())
    monkeypatch.setattr(snapshot_guard, "move_durably", keep := Mock())
    monkeypatch.setattr(node.disk, "is_directory", lambda path: has_kept_database)
    node.installer.is_snapshot_needed, node.statuses[2].needed_voters = True, {1}
    node.checker.side_effect = CheckFailed("killed")
    guard, offer = make_guard(node), SimpleNamespace(from_node=2, index=9)
    assert asyncio.run(search()) == FETCHED
    assert node.marker.is_set and keep.called is not has_kept_database
    assert node.now == node.installer.fetch.call_count  # one pause of a second for each transfer


def test_a_receiver_that_has_caught_up_discards_the_unchecked_snapshot(node):
    with pytest.raises(SnapshotError, match="cannot check the snapshot: killed"):
        choose(node)
    assert node.installer.discard.called and not (node.marker.is_set or node.inspector.list_problems())


def test_a_sender_repeats_a_killed_check_while_the_snapshot_is_used(node):
    guard = OutgoingGuard(node.marker, node.inspector)
    with pytest.raises(SnapshotError, match="killed"):
        asyncio.run(guard.check(FETCHED.path, 9, lambda: node.now >= 5))
    assert node.times == [0, 1, 3] and not node.marker.is_set


def test_one_snapshot_is_checked_at_a_time(node):
    async def check(request):
        events.append(request.index)
        await asyncio.sleep(0)
        events.append(request.index)
        return INTACT

    async def check_two():
        await asyncio.gather(*(node.inspector.check_snapshot(NODE / str(n), n, lambda: False) for n in (1, 2)))

    events, node.checker.side_effect = [], check
    asyncio.run(check_two())
    assert events == [1, 1, 2, 2]


def test_a_failed_check_of_the_node_reveals_an_inaccessible_file(node):
    def mock_open(path):
        assert path.name != "LOCK"
        raise OSError(errno.EACCES if path.name == "MANIFEST-1" else errno.ENOENT, "mock", str(path))

    async def check_and_probe():
        probing = asyncio.create_task(node.inspector.access.run())
        with pytest.raises(CheckFailed):
            await node.inspector.check_node()
        await until(lambda: probing.done() or node.inspector.list_problems())

    for name in ("LOCK", "MANIFEST-1"):
        node.disk.put(NODE / "db" / name, b"")
    node.disk.open_to_read = Mock(side_effect=mock_open)
    asyncio.run(check_and_probe())
    assert "db/MANIFEST-1" in node.inspector.list_problems()[0] and not node.marker.is_set


@pytest.mark.parametrize(("damage", "kind"), [(DATA, EngineError), (TABLES, TableCorrupt)])
def test_a_finding_in_a_snapshot_has_the_kind_of_the_damage(node, damage, kind):
    node.checker.side_effect = [damage]
    assert type(asyncio.run(node.inspector.check_snapshot(FETCHED.path, 9, lambda: False))) is kind


def test_a_repair_repeats_a_killed_check_although_the_node_has_caught_up(node):
    fetching = make_guard(node).fetch_intact(2, Requirements(), is_obsolete=lambda: False)
    assert asyncio.run(fetching) == FETCHED


def test_the_first_access_failure_is_reported_until_a_probe_meets_none(node):
    async def probe():
        probing = asyncio.create_task(node.inspector.access.run())
        await until(lambda: node.disk.open_to_read.called)
        assert not probing.done()

    for error in (EngineWriteError("full"), EngineAccessError("first"), EngineAccessError("second")):
        node.inspector.report_failure(error)
    assert "cannot access a file (first)" in node.inspector.list_problems()[0] and not node.marker.is_set
    node.disk.open_to_read = Mock(side_effect=OSError(errno.EIO, "a mock without a file name"))
    asyncio.run(probe())
    assert not node.inspector.access.problem()
