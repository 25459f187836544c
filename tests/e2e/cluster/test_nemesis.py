"""Short nemesis runs against real nodes in network namespaces.

For long runs, use `python -m tests.campaigns.nemesis --minutes 60` or `--partitions 500`. Tests that this machine
cannot run are skipped.
"""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from raftstorage.node.snapshots.install import current_database
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import maxtid, z64

from tests.campaigns.nemesis import disk
from tests.campaigns.nemesis.cluster import NemesisCluster
from tests.campaigns.nemesis.faults import EXIT_DAMAGED, EXIT_FATAL, TIMEOUT_SECONDS, Fault, database_is_refused
from tests.campaigns.nemesis.nemesis import Plan, run, start_run
from tests.simulation.checks import ConsistencyError, check_all
from tests.simulation.history import Commit, Read
from tests.support import network
from tests.support.network import Namespaces


@pytest.fixture
def namespaces() -> Iterator[Namespaces]:
    """Three network namespaces. Skips the test if they are unavailable."""
    _skip_if(network.namespaces_skip_reason())
    with Namespaces(3) as made:
        yield made


@pytest.fixture
def nemesis_cluster(namespaces: Namespaces, disk_directory: Path) -> Iterator[NemesisCluster]:
    """An empty cluster of three nodes."""
    with NemesisCluster(namespaces, disk_directory / "cluster") as cluster:
        yield cluster


def _skip_if(reason: str) -> None:
    if reason:
        pytest.skip(reason)


# ---- single faults -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["failing sync", "full disk", "damaged log", "damaged database", "delay", "stop"])
def test_one_kind_of_fault(kind: str, seed: int, disk_directory: Path, request: pytest.FixtureRequest) -> None:
    """The node reacts as `faults.py` requires, the cluster continues, and the history is consistent."""
    _skip_if(network.namespaces_skip_reason())
    _skip_if({"failing sync": disk.shim_skip_reason, "delay": network.delay_skip_reason}.get(kind, str)())
    if kind != "failing sync":
        request.getfixturevalue("fork_nemesis_nodes")
    plan = Plan(seed, 0.0, clients=3)
    directory = disk_directory / "cluster"
    with start_run(plan, random.Random(seed), print, directory, small_disks=(seed % 3,)) as running:
        running.warm_up()
        running.inject(Fault(kind, 1.0, seed, leader=kind == "stop"))
        report = running.finish()
        print(report)
        assert running.faults.out == set() or kind.startswith("damaged")
        history, truth = running.workload.history, running.workload.truth()
    assert report.injected == {kind: 1}
    if kind == "failing sync":
        spoiled_histories_are_found_out(history, truth)


def spoiled_histories_are_found_out(history: Any, truth: list[Any]) -> None:
    """Verify that the checks detect a lost commit, a duplicate commit and a stale read in this run's history."""
    acknowledged = {event.transaction_id for event in history.events if isinstance(event, Commit) and event.tid}
    lost = next(each for each in reversed(truth) if each.transaction_id in acknowledged)
    with pytest.raises(ConsistencyError):
        check_all(history, [each for each in truth if each is not lost])
    with pytest.raises(ConsistencyError):
        check_all(history, [*truth, replace(lost, tid=b"\x7f" * 8)])
    events = history.events
    at = max(i for i, event in enumerate(events) if isinstance(event, Read) and event.linearizable)
    stale = replace(events[at], snapshot=truth[0].tid, values={})
    with pytest.raises(ConsistencyError):
        check_all(replace(history, events=[*events[:at], stale, *events[at + 1 :]]), truth)


@pytest.mark.usefixtures("fork_nemesis_nodes")
def test_corrupt_table_never_yields_wrong_data(
    nemesis_cluster: NemesisCluster,
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    raw: Callable[..., Any],
    rng: random.Random,
) -> None:
    """Wherever the corrupt byte is, the node either fails or returns correct data."""
    storage = open_storage(nemesis_cluster.addresses)
    oids = [storage.new_oid() for _ in range(200)]
    data = {oid: rng.randbytes(500) for oid in oids}
    tid = commit(storage, {oid: (z64, data[oid]) for oid in oids})
    victim = next(i for i in range(3) if i != nemesis_cluster.leader(timeout=TIMEOUT_SECONDS))
    nemesis_cluster.stop(victim)
    database = nemesis_cluster.node_directory(victim) / "db"
    intact = database.with_name("sound")
    shutil.copytree(database, intact)
    ends: list[str] = []
    for kind in (".sst", ".sst", ".sst", ".sst", "MANIFEST"):
        shutil.rmtree(database)
        shutil.copytree(intact, database)
        found = disk.flip_database(nemesis_cluster.node_directory(victim), rng, kind)
        if database_is_refused(nemesis_cluster, victim, found):
            ends.append(f"{kind} {found.offset} refused")
            continue
        right = count_correct_reads(raw, nemesis_cluster.address(victim), data, tid)
        code = (
            nemesis_cluster.stop(victim)
            if nemesis_cluster.is_running(victim)
            else nemesis_cluster.wait_exit(victim)
        )
        ends.append(f"{kind} {found.offset}: {right} right, exit code {code}")
        assert code in (0, EXIT_DAMAGED, EXIT_FATAL), ends
        if (active := database.with_name(current_database(database.parent).name)) != database:  # it was repaired
            shutil.rmtree(intact)
            shutil.copytree(database := active, intact)
    print(*ends, sep="\n")
    for oid in oids:
        assert storage.loadBefore(oid, maxtid) == (data[oid], tid, None)


def count_correct_reads(raw: Callable[..., Any], address: str, data: dict[bytes, bytes], tid: bytes) -> int:
    """Return how many objects the node serves. Each load must be correct, be refused, or end with the node's
    exit.
    """
    right = 0
    try:
        session = raw(address)
        for oid in data:
            response = session.ask(load_before=pb.LoadBefore(oid=oid, before=maxtid, at_least=tid))
            if isinstance(response, pb.Failure):
                assert response.reason in (pb.INTERNAL, pb.STOPPING, pb.LAGGING), response
            else:
                assert (response.data, response.serial) == (data[oid], tid)
                right += 1
    except (grpc.RpcError, EOFError):
        pass
    return right


@pytest.mark.usefixtures("fork_nemesis_nodes")
def test_leader_with_a_corrupt_database_does_not_block_writes(
    nemesis_cluster: NemesisCluster,
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    rng: random.Random,
    wait_for: Callable[..., Any],
) -> None:
    """The other nodes have intact copies, so every object must remain writable."""
    storage = open_storage(nemesis_cluster.addresses)
    oids = [storage.new_oid() for _ in range(200)]
    tid = commit(storage, {oid: (z64, rng.randbytes(500)) for oid in oids})
    damaged = nemesis_cluster.leader(timeout=TIMEOUT_SECONDS)
    nemesis_cluster.stop(damaged)
    others = [i for i in range(3) if i != damaged]
    database = nemesis_cluster.node_directory(damaged) / "db"
    intact = database.with_name("sound")
    shutil.copytree(database, intact)
    while database_is_refused(
        nemesis_cluster, damaged, disk.flip_database(nemesis_cluster.node_directory(damaged), rng)
    ):
        shutil.rmtree(database)  # detected at startup; this test needs corruption that is detected later
        shutil.copytree(intact, database)
    wait_for(lambda: nemesis_cluster.status(damaged).last_tid == tid, "the corrupt node to catch up")
    for _ in range(50):
        leader = nemesis_cluster.leader(timeout=TIMEOUT_SECONDS)
        if leader == damaged or not nemesis_cluster.is_running(damaged):
            break
        nemesis_cluster.pause(leader)  # force elections until the corrupt node wins
        wait_for(
            lambda: nemesis_cluster.leader() is not None or not nemesis_cluster.is_running(damaged),
            "a new leader, or the corrupt node to detect the corruption",
        )
        nemesis_cluster.resume(leader)
        wait_for(
            lambda: all(nemesis_cluster.status(i).last_tid == tid for i in others), "the other nodes to catch up"
        )
    for oid in oids:
        commit(storage, {oid: (tid, b"new")})


def test_leader_whose_disk_hangs_steps_down(
    nemesis_cluster: NemesisCluster,
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    wait_for: Callable[..., Any],
) -> None:
    """Writes continue on another leader during the hang."""
    _skip_if(disk.shim_skip_reason())
    storage = open_storage(nemesis_cluster.addresses, wait_timeout=TIMEOUT_SECONDS, commit_timeout=TIMEOUT_SECONDS)
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, b"before")})
    hung = nemesis_cluster.leader(timeout=TIMEOUT_SECONDS)
    nemesis_cluster.syncs(hung).hang()
    try:
        second = commit(storage, {oid: (first, b"during")})
        assert nemesis_cluster.leader(timeout=TIMEOUT_SECONDS) != hung
    finally:
        nemesis_cluster.syncs(hung).work()
    wait_for(lambda: nemesis_cluster.status(hung).last_tid == second, "the node with the slow disk to catch up")
    third = commit(storage, {oid: (second, b"after")})
    assert storage.loadBefore(oid, maxtid) == (b"after", third, None)


@pytest.mark.parametrize(
    "parted", [False, True], ids=["reconnected", "reconnected, but partitioned from its peers"]
)
@pytest.mark.usefixtures("fork_nemesis_nodes")
def test_deposed_leader_gives_no_stale_response(
    nemesis_cluster: NemesisCluster,
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    raw: Callable[..., Any],
    wait_for: Callable[..., Any],
    parted: bool,
) -> None:
    """Linearizable reads are sent to the leader while it is paused."""
    storage = open_storage(nemesis_cluster.addresses, wait_timeout=TIMEOUT_SECONDS, commit_timeout=TIMEOUT_SECONDS)
    oid = storage.new_oid()
    first = commit(storage, {oid: (z64, b"old")})
    deposed = nemesis_cluster.leader(timeout=TIMEOUT_SECONDS)
    sessions = [raw(nemesis_cluster.address(deposed)) for _ in range(4)]
    nemesis_cluster.pause(deposed)
    before = [session.send(read_barrier=pb.ReadBarrier()) for session in sessions for _ in range(5)]
    second = commit(storage, {oid: (first, b"new")})
    after = [session.send(read_barrier=pb.ReadBarrier()) for session in sessions for _ in range(5)]
    if parted:
        nemesis_cluster.network.part([deposed])
    nemesis_cluster.resume(deposed)
    if parted:  # it has processed all requests by the time it steps down
        wait_for(lambda: nemesis_cluster.status(deposed).role != "leader", "the old leader to step down")
        nemesis_cluster.network.heal()
    points = [point for point in map(read_point, before + after) if point is not None]
    assert all(point >= second for point in points), (second, points)
    # Requests sent before the commit must also see it, because they were answered after it.
    wait_for(lambda: nemesis_cluster.status(deposed).last_tid == second, "the old leader to catch up")
    assert read_point(sessions[0].send(read_barrier=pb.ReadBarrier())) == second


def read_point(response: Any) -> bytes | None:
    """Return the tid from a read barrier's response, or None if it was refused for an expected reason."""
    event = response.get(timeout=TIMEOUT_SECONDS)
    if event.WhichOneof("kind") == "failure":
        assert event.failure.reason in (pb.NOT_LEADER, pb.LEADERSHIP_LOST, pb.LAGGING), event.failure
        return None
    tid: bytes = event.read_point.last_tid
    return tid


# ---- all together ----------------------------------------------------------------------------------------


@pytest.mark.nightly
def test_mixed_faults(seed: int, disk_directory: Path) -> None:
    """`run` raises if any check fails."""
    _skip_if(network.namespaces_skip_reason())
    report = run(Plan(seed, 22.0, pause=0.04), print, disk_directory / "cluster")
    assert report.checked is not None
    assert report.checked.linearizable > 0


@pytest.mark.nightly
def test_partition_campaign(seed: int) -> None:
    _skip_if(network.namespaces_skip_reason())
    command = [
        sys.executable,
        "-m",
        "tests.campaigns.nemesis",
        "--partitions",
        "3",
        "--longest",
        "1.5",
        "--seed",
        str(seed),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280)
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 rounds held, 0 failed" in done.stdout
