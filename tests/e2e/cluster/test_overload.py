"""Under ten times the sustainable load, nodes keep working and their memory stays bounded.

Where the excess load waits depends on the bottleneck. If it is the leader's CPU, flow control holds the commits
back in the clients, where they time out. If it is replication, the leader's backlog fills, and the leader rejects
commits. The first test allows both cases, and the second test forces the latter.

`--overload-seconds` and `--timeout` extend the overload. `--thorough` runs long enough for unbounded growth to
show.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import psutil
import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.streams.session import MAX_BATCH_BYTES
from raftstorage.node.engine.store import rocksdb
from raftstorage.node.peers.stream import MAX_QUEUE_BYTES
from raftstorage.node.replica.admission import MAX_QUEUED_WRITES, NEW_WRITES_LIMIT
from raftstorage.node.service.settings import DEFAULT_CALL_LIMIT
from raftstorage.node.service.writes.deferred import MAX_DEFERRED_BYTES
from raftstorage.node.wal import wal
from raftstorage.ops.local import LocalCluster

from tests.e2e.cluster import load_client
from tests.e2e.cluster.load_client import COMMIT_BYTES, STORAGES

#: Number of load generator processes. Each of their storages has a session with every node.
PROCESSES = 2
SESSIONS = PROCESSES * STORAGES
#: Commits in flight while the sustainable rate is measured. More would not raise the rate.
DEPTH = 64
SUSTAIN_SECONDS = 1.0
#: The overload factor, and a margin because the generators fall slightly short of their target rate.
FACTOR, SPARE = 10.0, 1.1
#: Allowed memory growth of a node in bytes: the queue limits from docs/reference/nodes.md, one raw and
#: one parsed batch per session, the log cache, and the database's memory.
STORES = wal.CACHE_BYTES + 4 * (32 << 20) + rocksdb.CACHE_BYTES
REQUESTS = SESSIONS * DEFAULT_CALL_LIMIT.bytes
LEADER = (
    NEW_WRITES_LIMIT.bytes
    + MAX_DEFERRED_BYTES
    + 2 * MAX_QUEUE_BYTES
    + REQUESTS
    + 2 * SESSIONS * MAX_BATCH_BYTES
    + STORES
)
FOLLOWER = MAX_QUEUED_WRITES.bytes + STORES
#: Add one eighth for allocator overhead.
MAX_GROWTH = max(LEADER, FOLLOWER) * 9 // 8
#: Allowed growth in bytes during the second half of a long overload.
MAX_LATE_GROWTH = 64 << 20
#: A queue may exceed its limit by one item. Peer messages are the largest items.
MAX_ITEM_BYTES = 2 << 20
#: Maximum rejections per commit. A client that ignored the retry hints would get far more.
MAX_REFUSALS = 10.0


@contextlib.contextmanager
def generators(addresses: str) -> Iterator[Callable[..., list[Any]]]:
    """Start the load generators. Yield a function that runs a `load_client.Load` method in each of them."""
    spawn = multiprocessing.get_context("spawn")
    with contextlib.ExitStack() as stack:
        processes = [
            stack.enter_context(ProcessPoolExecutor(1, spawn, load_client.begin, (addresses, number)))
            for number in range(PROCESSES)
        ]

        def call_all(name: str, *arguments: float) -> list[Any]:
            futures = [process.submit(load_client.ask, name, *arguments) for process in processes]
            return [future.result() for future in futures]

        yield call_all
        for process in processes:
            process.submit(load_client.end).result()


def wait_for_outcomes(call_all: Callable[..., list[Any]]) -> dict[str, set[int]]:
    """Wait until the generators' commits have finished, and return the ids of all their commits by outcome."""
    outcomes: dict[str, set[int]] = {}
    for each in call_all("fates"):
        for what, names in each.items():
            outcomes.setdefault(what, set()).update(names)
    return outcomes


def check_fates(outcomes: dict[str, set[int]], storage: ClientStorage, commit_new: Callable[..., Any]) -> None:
    """Check that the cluster accepts a commit again, and that its contents agree with the reported outcomes."""
    assert outcomes.keys() <= {"committed", "CommitOutcomeUnknown", "StorageBusy", "ClientDisconnected"}
    committed, unknown = outcomes.get("committed", set()), outcomes.get("CommitOutcomeUnknown", set())
    oid, _ = commit_new(storage, b"after the overload")
    applied = {int.from_bytes(min(record.oid for record in each), "big") for each in storage.iterator()}
    applied.remove(int.from_bytes(oid, "big"))
    assert committed <= applied, "an acknowledged commit is missing"
    assert applied <= committed | unknown, "a commit that was reported as failed was applied"


class NodeMonitor:
    """A context manager that samples the nodes' memory and queues.

    Attributes:
        sizes: Each node's memory samples in bytes. The first sample is from before the load.
        fullest: For each queue, the largest size in bytes on any node, and the limit.
    """

    def __init__(self, cluster: LocalCluster, metrics: Callable[[str], Any]) -> None:
        self._processes = [psutil.Process(cluster.pid(i)) for i in cluster.members]
        self._pages = [cluster.metrics_address(i) for i in cluster.members]
        self._metrics = metrics
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._sample_memory),
            threading.Thread(target=self._sample_queues),
        ]
        self.sizes = [[process.memory_info().rss] for process in self._processes]
        self.fullest: dict[str, tuple[float, float]] = {}

    def __enter__(self) -> NodeMonitor:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _sample_memory(self) -> None:
        while not self._stop.wait(0.1):
            for process, sizes in zip(self._processes, self.sizes, strict=True):
                sizes.append(process.memory_info().rss)

    def _sample_queues(self) -> None:
        while not self._stop.wait(0.5):
            for page in self._pages:
                found: dict[str, dict[str, float]] = {}
                for name, labels, value in self._metrics(page):
                    found.setdefault(name, {})[labels.get("queue", "")] = value
                for queue, size in found["raftstorage_node_queue_bytes"].items():
                    bound = found["raftstorage_node_queue_bytes_bound"][queue]
                    if bound:  # other queues have only a count limit
                        self.fullest[queue] = max(self.fullest.get(queue, (0.0, 0.0)), (size, bound))


@pytest.mark.nightly
def test_ten_times_the_sustainable_load(
    start_cluster: Callable[..., LocalCluster],
    open_storage: Callable[..., ClientStorage],
    pytestconfig: pytest.Config,
    commit_new: Callable[..., Any],
    metrics: Callable[[str], Any],
) -> None:
    cluster = start_cluster()
    with generators(cluster.addresses) as call_all:
        rate = sum(call_all("sustain", SUSTAIN_SECONDS, DEPTH // PROCESSES))
        target_rate, seconds = FACTOR * SPARE * rate, pytestconfig.option.overload_seconds
        if pytestconfig.option.thorough:  # send enough data that unbounded buffering would exceed the limit
            seconds = max(seconds, 1.5 * MAX_GROWTH / (target_rate * COMMIT_BYTES))
        with NodeMonitor(cluster, metrics) as nodes:
            for _ in range(10):  # on a busy machine, the generators may fall far short of their rate
                began = sum(call_all("flood", target_rate / PROCESSES, seconds))
                outcomes = wait_for_outcomes(call_all)
                if outcomes.keys() != {"committed"}:
                    break
        refusals = sum(call_all("refusals"))
    begun = sum(map(len, outcomes.values()))
    print(
        f"{rate:.0f} commits a second of {COMMIT_BYTES} bytes can be sustained, {began:.0f} were begun for "
        f"{seconds:.1f} s; { {what: len(names) for what, names in outcomes.items()} }; {refusals:.0f} refusals"
    )
    print("MiB before and at most:", [(sizes[0] >> 20, max(sizes) >> 20) for sizes in nodes.sizes])
    print("MiB in queues at most:", {queue: int(size) >> 20 for queue, (size, _) in nodes.fullest.items() if size})
    if pytestconfig.option.thorough:
        assert began >= FACTOR * rate, "the offered load was less than ten times the capacity"
    for sizes in nodes.sizes:
        assert max(sizes) - sizes[0] < MAX_GROWTH
        middle = len(sizes) // 2
        if seconds >= 30:
            assert max(sizes[middle:]) - max(sizes[: middle + 1]) < MAX_LATE_GROWTH
    assert not {queue: size for queue, (size, bound) in nodes.fullest.items() if size > bound + MAX_ITEM_BYTES}
    assert nodes.fullest["requests"][0] <= REQUESTS + MAX_ITEM_BYTES
    assert nodes.fullest["proposals"][0] <= NEW_WRITES_LIMIT.bytes + MAX_ITEM_BYTES, (
        "without commit votes, proposals must stay within the limit for new writes"
    )
    assert begun > len(outcomes["committed"]), "the cluster was not overloaded"
    assert refusals < MAX_REFUSALS * begun, "clients ignore the retry hints"
    check_fates(outcomes, open_storage(cluster.addresses), commit_new)


def test_leader_rejects_commits_while_replication_stalls(
    start_cluster: Callable[..., LocalCluster],
    open_storage: Callable[..., ClientStorage],
    commit_new: Callable[..., Any],
    metrics: Callable[[str], Any],
    wait_for: Callable[..., Any],
) -> None:
    # A sole voter needs no election, so the timeout can be long enough for the leader to outlast the stall.
    cluster = start_cluster(1, election_ticks=1000, tick_ms=100)
    follower = cluster.grow()
    wait_for(lambda: cluster.status(follower).role == "follower", "the second node to become a voter")
    with generators(cluster.address(0)) as call_all:
        call_all("refusals")  # wait until the generators are connected
        cluster.pause(follower)
        for _ in range(10):  # on a busy machine, commits may time out before the leader has read them
            call_all("burst", NEW_WRITES_LIMIT.bytes // COMMIT_BYTES // PROCESSES)
            outcomes = wait_for_outcomes(call_all)
            if "StorageBusy" in outcomes:
                break
        refusals = sum(call_all("refusals"))
    (backlog,) = (
        value
        for name, labels, value in metrics(cluster.metrics_address(0))
        if (name, labels.get("queue")) == ("raftstorage_node_queue_bytes", "proposals")
    )
    cluster.resume(follower)
    assert "StorageBusy" in outcomes
    assert "committed" not in outcomes
    assert 0 < refusals < MAX_REFUSALS * len(outcomes["StorageBusy"]), "clients ignore the retry hints"
    assert 0 < backlog <= NEW_WRITES_LIMIT.bytes + MAX_ITEM_BYTES
    check_fates(outcomes, open_storage(cluster.addresses, wait_timeout=60.0), commit_new)
