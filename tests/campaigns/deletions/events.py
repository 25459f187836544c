"""The events of the campaign, and their measurement."""

from __future__ import annotations

import multiprocessing
import os
import random
import re
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import ZODB
from BTrees.IOBTree import IOBTree
from persistent.list import PersistentList
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Call
from raftstorage.client.routing.payload import RECORDS_PER_PART
from raftstorage.ops.local import ClusterError, LocalCluster
from raftstorage.proto import storage_pb2 as pb
from ZODB.blob import Blob

from tests.bench.harness import cpu_seconds
from tests.campaigns.corruption.damage import damage_file, locate
from tests.support.commands import run_command
from tests.support.membership import wait_for_role
from tests.support.memory import read_memory_field
from tests.support.polling import wait_for

TIMEOUT_SECONDS = 3600
COMMIT_INTERVAL_SECONDS = 0.2
RECLAIMED, FOUND_CORRUPT = "reclaimed the disk space", "found corrupt data"


@dataclass
class Result:
    """What happened during an event.

    `cpu_seconds` covers the nodes that ran throughout. `memory_bytes` is the highest sample of the resident
    memory of one node with its child processes. `findings` counts the nodes that have logged corrupt data.
    """

    seconds: float = 0.0
    cpu_seconds: float = 0.0
    elections: int = 0
    memory_bytes: int = 0
    findings: int = 0
    commit_seconds: list[float] = field(default_factory=list)
    longest_stall: str = ""

    def __str__(self) -> str:
        return (
            f"{self.seconds:.1f} s, {self.cpu_seconds:.1f} CPU s, {self.memory_bytes >> 20} MiB, "
            f"{self.elections} elections, {self.findings} findings, slowest of "
            f"{len(self.commit_seconds)} small commits {max(self.commit_seconds):.3f} s; {self.longest_stall}"
        )


def open_database(addresses: str) -> closing[ZODB.DB]:
    return closing(ZODB.DB(ClientStorage(addresses)))


def read_logs(cluster: LocalCluster) -> list[str]:
    return [cluster.log_path(i).read_text() for i in cluster.members]


def read_term(cluster: LocalCluster) -> int:
    return cluster.status(cluster.wait_ready(), timeout=30).term


def read_cpu_seconds(cluster: LocalCluster) -> dict[int, float]:
    return {cluster.pid(i): cpu_seconds(cluster.pid(i)) for i in cluster.members if cluster.is_running(i)}


def read_memory(pid: int) -> int:
    """Return the resident bytes of a process and its children. Shared libraries count once for each."""
    with suppress(OSError, LookupError):  # the process has just ended
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return read_memory_field(pid, "VmRSS") + sum(read_memory(int(child)) for child in children)
    return 0


@contextmanager
def verify_repeatedly(cluster: LocalCluster) -> Iterator[None]:
    """Keep every node checking all its files during the block, and let the last check finish.

    The command verifies an empty database, because a pack would interrupt the scan that precedes the check.
    """
    done, name = threading.Event(), f"empty-{os.urandom(4).hex()}"
    run_command("database", "create", name, "--cluster", cluster.addresses, timeout=60).check_returncode()

    def verify_until_done() -> None:
        while not done.is_set():
            began, verified = (
                time.monotonic(),
                run_command("verify", f"{cluster.addresses}/{name}", timeout=TIMEOUT_SECONDS),
            )
            assert not verified.returncode and "warning" not in verified.stdout, verified.stdout + verified.stderr
            print(f"{'':7}a check of all nodes took {time.monotonic() - began:.1f} s", flush=True)

    with ThreadPoolExecutor(1) as pool:
        runs = pool.submit(verify_until_done)
        try:
            yield
        finally:
            done.set()
        runs.result()


@contextmanager
def measure(cluster: LocalCluster) -> Iterator[Result]:
    """Make small commits during the block, and complete the result afterwards."""
    result, done = Result(), threading.Event()

    def commit_until_done(db: ZODB.DB) -> None:
        while not (result.commit_seconds and done.wait(COMMIT_INTERVAL_SECONDS)):
            began = time.monotonic()
            with db.transaction() as connection:
                connection.root()["counter"][:] = [began]
            result.commit_seconds.append(time.monotonic() - began)
            for i in cluster.members:
                with suppress(ClusterError):  # the node is not running
                    result.memory_bytes = max(result.memory_bytes, read_memory(cluster.pid(i)))

    with open_database(cluster.addresses) as db, ThreadPoolExecutor(1) as pool:
        term, cpu, logs, began = (
            read_term(cluster),
            read_cpu_seconds(cluster),
            read_logs(cluster),
            time.monotonic(),
        )
        commits = pool.submit(commit_until_done, db)
        try:
            yield result
        finally:
            done.set()
        commits.result()
    result.seconds, result.elections = time.monotonic() - began, read_term(cluster) - term
    result.cpu_seconds = sum(used - cpu.get(pid, used) for pid, used in read_cpu_seconds(cluster).items())
    added = [new[len(old) :] for old, new in zip(logs, read_logs(cluster), strict=True)]
    result.findings, text = sum(FOUND_CORRUPT in each for each in added), "".join(added)
    stalls = [(int(found[1]), found[0]) for found in re.finditer(r"stalled for (\d+) ms.*", text)]
    result.longest_stall = max(stalls, default=(0, "no stall was logged"))[1]


def pack(cluster: LocalCluster, min_records: int) -> Result:
    """Pack, wait until every node has reclaimed the space, and check that at least `min_records` were removed."""
    before, states = read_logs(cluster), []

    def is_reclaimed() -> bool:
        return all(RECLAIMED in new[len(old) :] for old, new in zip(before, read_logs(cluster), strict=True))

    with closing(ClientStorage(cluster.addresses)) as storage, measure(cluster) as result:
        storage.pack(gc=True, progress=states.append)
        wait_for(is_reclaimed, "the space to be reclaimed", TIMEOUT_SECONDS, interval=0.2)
    assert min_records <= states[-1].removed_records and not states[-1].problem, states[-1]
    return result


def remove_old_blobs(cluster: LocalCluster, count: int) -> Result:
    with open_database(cluster.addresses) as db, db.transaction() as connection:
        del connection.root()["old blobs"]
    return pack(cluster, count)


def replace_follower(cluster: LocalCluster) -> Result:
    follower = (cluster.wait_ready() + 1) % len(cluster)
    with measure(cluster) as result:
        cluster.kill(follower)
        cluster.lose_disk(follower)
        cluster.start(follower)
        wait_for_role(cluster, follower, "voter", TIMEOUT_SECONDS)
    return result


def repair_leader(cluster: LocalCluster) -> Result:
    """Damage a blob on the leader, read it there, and wait until that node has replaced its whole database.

    The blob is new, because the nodes share their older files with each other and with the built site.
    """
    leader, data = cluster.wait_ready(), os.urandom(200_000)

    def is_repaired() -> bool:
        integrity = cluster.status(leader, timeout=30).integrity
        return bool(integrity.repairs) and not integrity.finding

    with (
        tempfile.TemporaryDirectory() as blobs,
        closing(ZODB.DB(ClientStorage(cluster.addresses, blob_dir=blobs))) as db,
    ):
        with db.transaction() as connection:
            image = connection.root()["image"] = Blob(data)
        db.storage.cluster.wait_for_replicas(TIMEOUT_SECONDS)
        call = Call("load_blob", pb.LoadBlob(oid=image._p_oid, serial=db.lastTransaction()))
        damage_file(*locate(cluster.node_directory(leader), "linked-blob", data, random.Random()), "bit")
        with measure(cluster) as result:
            assert db.storage.cluster.post(cluster.address(leader), call).wait(30).failure.is_corrupt
            wait_for(is_repaired, "the repair", TIMEOUT_SECONDS, interval=0.5)
        assert db.storage.cluster.post(cluster.address(leader), call).wait(30).blob_data.data == data
    return result


def add_objects(db: ZODB.DB, name: str, count: int) -> None:
    with db.transaction() as connection:
        connection.root()[name].update({key: PersistentList(["x" * 150]) for key in range(count)})


def make_large_commit(addresses: str, count: int, voting: threading.Event) -> None:
    class Storage(ClientStorage):
        def tpc_vote(self, transaction):
            voting.set()
            return super().tpc_vote(transaction)

    with closing(ZODB.DB(Storage(addresses))) as db:
        add_objects(db, "large", count)


def interrupt_large_commit(cluster: LocalCluster, count: int) -> tuple[Result, float]:
    """Kill the leader halfway through a commit of `count` new objects, which must succeed nevertheless.

    Also returns the seconds from the election until another client has connected and added 200 objects.
    """
    with open_database(cluster.addresses) as db, db.transaction() as connection:
        connection.root().update(large=IOBTree(), small=IOBTree())
    context = multiprocessing.get_context("spawn")
    voting = context.Event()
    client = context.Process(target=make_large_commit, args=(cluster.addresses, count, voting), daemon=True)
    with measure(cluster) as result:
        client.start()
        wait_for(lambda: voting.is_set() or not client.is_alive(), "the vote", TIMEOUT_SECONDS)
        leader = cluster.wait_ready()
        before = status = cluster.status(leader)
        # Each entry is a fragment or a small commit.
        halfway = before.applied_index - len(result.commit_seconds) + count // RECORDS_PER_PART // 2
        while status.applied_index - len(result.commit_seconds) < halfway:
            time.sleep(0.005)
            status = cluster.status(leader, timeout=30)
            assert client.is_alive() and status.objects < before.objects + count, "the commit ended too early"
        cluster.kill(leader)
        status = cluster.status(cluster.wait_ready())
        assert status.objects < before.objects + count, "the commit was not interrupted"
        began = time.monotonic()
        with open_database(cluster.addresses) as db:  # A new client's oids follow those of the deleted records.
            add_objects(db, "small", 200)
            seconds = time.monotonic() - began
        client.join(TIMEOUT_SECONDS)
    with open_database(cluster.addresses) as db, db.transaction() as connection:
        assert client.exitcode == 0 and len(connection.root()["large"]) == count, "the large commit failed"
    return result, seconds
