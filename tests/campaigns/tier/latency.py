"""Downloads from a distant store, and commits while the store hangs."""

from __future__ import annotations

import multiprocessing
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from threading import Event
from urllib.parse import urlsplit

import ZODB
from raftstorage.client import ClientStorage, StorageBusy
from ZODB.blob import Blob

from tests.bench.harness import cpu_seconds
from tests.campaigns.tier.setting import MB, Setting, content, setting
from tests.support.proxy import LARGE_BUFFER_BYTES, ThreadedProxy

BLOB_BYTES, WAITING_DOWNLOADS = 32 * MB, 32
MIN_MEGABYTES_PER_SECOND, MAX_SLOWDOWN, MAX_EXTRA_MEMORY_BYTES = 40, 1.2, 160 * MB
MAX_EXTRA_CPU_MS_PER_MB = 3.0
#: The first round of downloads includes opening the store and reclaiming disk space, so the median round counts.
DOWNLOAD_ROUNDS = 3
#: How long the CPU use of idle nodes is measured.
IDLE_SECONDS = 3.0


def latency(
    megabytes: int = 160,
    milliseconds: float = 30.0,
    hang_seconds: float = 60.0,
    directory: Path = Path("/var/tmp"),  # noqa: S108
) -> None:
    """Measure downloads with added latency, and commits and loads while the store hangs."""
    with setting(directory) as s:
        direct = os.environ["AWS_ENDPOINT_URL"]
        link = ThreadedProxy(
            urlsplit(direct).netloc, delay_seconds=milliseconds / 2000, buffer_bytes=LARGE_BUFFER_BYTES
        )
        s.callback(link.close)
        os.environ["AWS_ENDPOINT_URL"] = f"http://{link.address}"
        cluster = s.start_cluster()
        os.environ["AWS_ENDPOINT_URL"] = direct
        count = max(1, megabytes * MB // BLOB_BYTES)
        with s.open() as db:
            sizes = [BLOB_BYTES] * count + [MB] * WAITING_DOWNLOADS
            for number, size in enumerate(sizes):
                with db.transaction() as connection:
                    connection.root()[number] = Blob(content(number, size))
        _, local_cpu = _measure_downloads(s, count)
        s.blobs("offload", "--after", "0")
        rate, cpu = _measure_downloads(s, count)
        s.check(
            rate >= MIN_MEGABYTES_PER_SECOND, f"downloads reach {rate:.0f} MB/s with {milliseconds:g} ms latency"
        )
        s.check(
            cpu - local_cpu <= MAX_EXTRA_CPU_MS_PER_MB,
            f"the nodes use {cpu:.1f} ms of CPU per MB, and {local_cpu:.1f} ms for local blobs",
        )

        before = [cluster.status(i, 30) for i in range(3)]
        with s.open(cache_size=0) as db:
            readers = _start_readers(s, count, min(15.0, hang_seconds))
            print(f"       measuring commits and loads for {2 * hang_seconds:g} s", flush=True)
            usual = _measure(db, hang_seconds / 2)
            with link.paused():
                readers.send("start")
                during = _measure(db, hang_seconds)
                after = [cluster.status(i, 30) for i in range(3)]
                readers.send("stop")
                errors = readers.recv()
            usual += _measure(db, hang_seconds / 2)
        s.check({each.term for each in after} == {before[0].term}, f"no election in {hang_seconds:g} s of hanging")
        for position, name in enumerate(("commit", "load")):
            one, other = (1000 * median(each[position] for each in times) for times in (usual, during))
            s.check(
                other <= MAX_SLOWDOWN * one, f"the median {name} takes {other:.2f} ms, and usually {one:.2f} ms"
            )
        extra = max(new.memory_bytes - old.memory_bytes for old, new in zip(before, after, strict=True))
        s.check(extra <= MAX_EXTRA_MEMORY_BYTES, f"a node's memory grew by at most {extra / MB:.0f} MB")
        is_named = bool(errors) and all(s.location in each for each in errors)
        s.check(is_named, f"{len(errors)} downloads failed with: {errors[0] if errors else ''}")
        print(f"       after the recovery, downloads reach {_download(s, 1)[0]:.0f} MB/s")


def _measure_downloads(s: Setting, count: int) -> tuple[float, float]:
    """Return the medians of the results of `_download`, without the CPU time that idle nodes use as well."""
    rounds = [_download(s, count) for _ in range(DOWNLOAD_ROUNDS)]
    before = _node_cpu_seconds(s)
    time.sleep(IDLE_SECONDS)
    idle_ms_per_second = 1000 * (_node_cpu_seconds(s) - before) / IDLE_SECONDS
    return median(rate for rate, _ in rounds), median(cpu - idle_ms_per_second / rate for rate, cpu in rounds)


def _node_cpu_seconds(s: Setting) -> float:
    return sum(cpu_seconds(s.cluster.pid(i)) for i in range(3))


def _download(s: Setting, count: int) -> tuple[float, float]:
    """Download blobs one after the other, and return the MB per second and the nodes' CPU milliseconds per MB."""
    with s.open() as db, db.transaction() as connection:
        cpu, began = _node_cpu_seconds(s), time.perf_counter()
        paths = [connection.root()[number].committed() for number in range(count)]
        seconds, cpu = time.perf_counter() - began, _node_cpu_seconds(s) - cpu
        if any(Path(path).read_bytes() != content(number, BLOB_BYTES) for number, path in enumerate(paths)):
            raise SystemExit("a download has the wrong bytes")
    megabytes = count * BLOB_BYTES / MB
    return megabytes / seconds, 1000 * cpu / megabytes


def _measure(db: ZODB.DB, seconds: float) -> list[tuple[float, float]]:
    """Return the durations of small commits, each with that of an uncached load."""
    times, end = [], time.monotonic() + seconds
    while time.monotonic() < end:
        with db.transaction() as connection:
            connection.root()["counter"] = len(times)
            began = time.perf_counter()
        committed = time.perf_counter()
        db.storage.load(bytes(8))
        times.append((committed - began, time.perf_counter() - committed))
    return times


def _start_readers(s: Setting, first: int, timeout: float) -> Connection:
    """Start `_run_readers` in another process, so that the readers do not compete for this process's GIL.

    A `multiprocessing.Pool` would hang on exit if a signal to the process group had killed its idle worker.
    """
    ours, theirs = multiprocessing.Pipe()
    arguments = s.cluster.addresses, s.directory / "readers", first, timeout, theirs
    process = multiprocessing.get_context("spawn").Process(target=_run_readers, args=arguments)
    with theirs:
        process.start()
    s.callback(process.join)
    s.callback(process.kill)
    s.enter_context(ours).recv()
    return ours


def _run_readers(addresses: str, blob_dir: Path, first: int, timeout: float, parent: Connection) -> None:
    """Keep trying to download blobs between the parent's "start" and "stop", and then send the errors."""
    stop = Event()
    errors: list[str] = []
    storage = ClientStorage(addresses, blob_dir=blob_dir, wait_timeout=timeout)
    with (
        closing(ZODB.DB(storage, pool_size=WAITING_DOWNLOADS)) as db,
        ThreadPoolExecutor(WAITING_DOWNLOADS) as pool,
    ):
        parent.send("ready")
        parent.recv()
        numbers = range(first, first + WAITING_DOWNLOADS)
        results = pool.map(lambda number: _keep_reading(db, number, errors, stop), numbers)
        try:
            parent.recv()
        finally:
            stop.set()
        list(results)
    parent.send(errors)


def _keep_reading(db: ZODB.DB, number: int, errors: list[str], stop: Event) -> None:
    with db.transaction() as connection:
        oid = connection.root()[number]._p_oid
    serial = db.storage.load(oid)[1]
    while not stop.is_set():
        try:
            db.storage.loadBlob(oid, serial)
        except StorageBusy as error:
            errors.append(str(error))
        else:
            raise AssertionError("a download succeeded while the store was hanging")
