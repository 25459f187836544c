"""An idle single-node driver: its commits on the event loop, and the errors that must end its process."""

import asyncio
from contextlib import ExitStack, asynccontextmanager
from unittest import mock

import pytest
from raftstorage.node.raft.types import Message, MessageType, NotLeader, Persist, SnapshotBase
from raftstorage.node.replica.database import DatabaseDriver
from raftstorage.node.replica.driver import MAX_INLINE_ENTRIES, LeadershipLost
from raftstorage.node.replica.log_writer import LogWriter

from tests.support.engine_commands import change, p64
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.blob_commands import commit
from tests.unit.node.replica.driver_cluster import COMMAND, Cluster, run, until

(COMMIT,) = commit(10, change(1))
VOTE = Message(MessageType.VOTE, 2, 1, 100)


class InlineWriter(LogWriter):
    can_write_inline = True


@asynccontextmanager
async def idle_node(directory):
    """Yield a cluster and its leader. The clocks stand still, so only the test causes work."""
    async with Cluster(directory, nodes=1, clock=lambda: 0.0, writer=InlineWriter) as cluster:
        leader = await cluster.leader()
        await leader.wait_applied(leader.propose(COMMAND))  # a term's first command also records the leader's id
        leader.set_ticking(False)
        await until(lambda: not leader._pump_scheduled, lambda: asyncio.sleep(0))
        yield cluster, leader


def test_an_inline_commit_is_durable_before_it_is_visible(tmp_path):
    async def work():
        async with idle_node(tmp_path) as (cluster, leader):
            view, wal, index = DatabaseDriver(leader), cluster.wals[1], leader.last_index + 1
            proposed, logged = [], []
            view.on_proposed.append(lambda index, data: proposed.append((index, *data)))
            store = leader.engine.state.store
            write = store.write
            store.write = lambda changes: (logged.append(wal.last_index()), write(changes))
            assert view.commit_inline(COMMIT).tid == p64(10)
            assert proposed == [(index, COMMIT)] and logged == [index]
            assert wal.entries(index, index + 1, 1 << 20)[0].data == COMMIT
            assert leader.engine.reader.load_serial(p64(1), p64(10)) == change(1).records[0].data
            assert (leader.commit_index, leader.applied_index) == (index, index)
            assert (leader.transactions, view.transactions) == (1, 1)
            assert view.commit_inline(*commit(20, change(1))).conflicts
            assert (leader.applied_index, leader.transactions, view.transactions) == (index + 1, 1, 1)

    run(work())


def new_waiter(stack):
    waiter = asyncio.Future()
    stack.callback(waiter.cancel)
    return waiter


OBSTACLES = {
    "an earlier proposal": lambda leader, stack: leader.propose(COMMAND),
    "a new read": lambda leader, stack: leader._reads.add(new_waiter(stack)),
    "a waiter for the entry": lambda leader, stack: leader._reads.wake_when_applied(9, new_waiter(stack), 0),
    "a callback for the entry": lambda leader, stack: leader.call_after_apply(lambda: None),
    "a second listener": lambda leader, stack: leader.on_applied.append(lambda batch: None),
    "a view's listener": lambda leader, stack: DatabaseDriver(leader).on_applied.append(lambda batch: None),
    "a checkpoint": lambda leader, stack: stack.enter_context(leader.pause_applying()),
    "a stalled engine": lambda leader, stack: setattr(leader.engine.state.store, "is_write_stalled", True),
    "a slow disk": lambda leader, stack: setattr(leader._writer, "can_write_inline", False),
    "a term without a leader id": lambda leader, stack: setattr(leader, "_leader_id_term", 0),
    "a shutdown": lambda leader, stack: leader.halt(),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_an_inline_commit_overtakes_nothing_and_bypasses_no_listener(tmp_path, obstacle):
    async def work():
        async with idle_node(tmp_path) as (cluster, leader):
            with ExitStack() as stack:
                OBSTACLES[obstacle](leader, stack)
                before = leader.last_index, cluster.wals[1].last_index()
                assert leader.commit_inline(COMMIT) is None
                assert (leader.last_index, cluster.wals[1].last_index()) == before

    run(work())


@pytest.mark.parametrize(
    ("count", "is_disk_fast", "is_inline"),
    [(1, True, True), (MAX_INLINE_ENTRIES, True, True), (MAX_INLINE_ENTRIES + 1, True, False), (1, False, False)],
)
def test_only_a_small_batch_on_a_fast_disk_is_written_on_the_loop(tmp_path, count, is_disk_fast, is_inline):
    async def work():
        async with idle_node(tmp_path) as (cluster, leader):
            leader._writer.can_write_inline = is_disk_fast
            nested = []
            leader.on_others_applied.append(lambda batch: nested.append(leader.commit_inline(COMMIT)))
            last = leader.propose_many([COMMAND] * count) + count - 1
            await asyncio.sleep(0)
            assert (leader.applied_index == last) == is_inline
            await leader.wait_applied(last)
            assert [entry.index for entry in cluster.applied[1]] == list(range(1, last + 1))
            assert cluster.wals[1].last_index() == leader.commit_index == last
            assert nested == [None], "a listener must not commit while entries are being applied"

    run(work())


def test_a_halted_node_writes_and_installs_nothing(tmp_path):
    async def work():
        async with idle_node(tmp_path) as (cluster, leader):
            index, term = leader.propose(COMMAND), leader.term
            leader.halt()
            leader.receive([VOTE._replace(transfer=True)])
            await asyncio.sleep(0)
            assert await leader.install_snapshot(MemoryStore(), SnapshotBase(9, term, leader.membership)) is None
            with pytest.raises(NotLeader):
                leader.propose_membership(mock.sentinel.change)
            with pytest.raises(LeadershipLost):
                await leader.wait_applied(index)
        assert (cluster.wals[1].last_index(), leader.applied_index, leader.term) == (index - 1, index - 1, term)

    run(work())


def complete_write(leader):
    persist = Persist(1, None, (), (Message(MessageType.VOTE_REPLY, 1, 2, 1),))
    leader.pending_io.record_queued(persist)
    leader._on_durable([persist])


def pump_proposal(leader):
    leader.propose(COMMAND)
    leader._run_scheduled_pump()


@pytest.mark.parametrize(
    ("part", "method", "action"),
    [
        ("_core", "step", lambda leader: leader.receive([VOTE])),
        ("_core", "tick", lambda leader: leader._tick()),
        ("_core", "persisted", complete_write),
        ("_core", "take_output", lambda leader: leader._pump()),
        ("_wal", "write_many", lambda leader: leader.commit_inline(COMMIT)),
        ("_wal", "write_many", pump_proposal),
        ("databases", "stage", lambda leader: leader.commit_inline(COMMIT)),
        ("databases", "stage", pump_proposal),
    ],
)
def test_an_error_of_the_log_the_core_or_the_engine_is_fatal(tmp_path, part, method, action):
    async def work():
        async with idle_node(tmp_path) as (cluster, leader):
            error, applied = OSError("mock failure"), leader.applied_index
            with mock.patch.object(getattr(leader, part), method, side_effect=error), pytest.raises(SystemExit):
                action(leader)
            leader.halt()
            assert (cluster.failures.errors, cluster.network.sent, leader.applied_index) == ([error], [], applied)

    run(work())


def test_a_failure_that_a_view_reports_is_fatal(tmp_path):
    async def work():
        async with idle_node(tmp_path) as (cluster, leader):
            with pytest.raises(SystemExit):
                DatabaseDriver(leader).fail(error := OSError("mock failure"))
            assert cluster.failures.errors == [error]

    run(work())
