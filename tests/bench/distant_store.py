"""The cost of a distant bucket, and of dangling references, for the jobs that use a store.

    python -m tests.bench.distant_store [--blobs 20000] [--objects 45000] [--delay-ms 30] [--python PATH]

The first table has backup, `backup verify`, restore and offloading of small blobs, one per transaction, with and
without a delay for each request. The database has one node. The bucket is the mock in `delayed_bucket.py`, and
its CPU time shows whether it is the limit.

The second table has `backup verify` of a directory, with a tree of objects that are stored in random order. The
bytes and the CPU time exclude those of verifying a backup of one object, which are mostly imports. Each row is
the fastest of --rounds runs.

--python selects the interpreter of another release, for the node and the commands. A size of 0 skips a table.
Requires Linux.
"""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import IO, Any, NamedTuple

from raftstorage.client import ClientStorage
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.segment import Revision, SegmentWriter, TransactionHeader
from raftstorage.client.backup.stores import DirectoryStore
from raftstorage.ops.backups.restore import StreamedTransaction
from raftstorage.ops.local import LocalCluster
from raftstorage.proto.tids import Z64, timestamp_tid

from tests.bench.harness import heading, row, run
from tests.bench.program import Program

BLOB_BYTES = 5000
BLOB_RECORD = b"\x80\x03cZODB.blob\nBlob\nq\x00.\x80\x03N."
MAPPING_CLASS = b"cpersistent.mapping\nPersistentMapping\n"
CHILDREN_PER_OBJECT, OBJECTS_PER_TRANSACTION, TEXT_BYTES = 30, 1000, 1000
BACKUP, BLOB_STORE = "s3://bucket/backup", "s3://bucket/blobs"


class Usage(NamedTuple):
    seconds: float
    cpu_seconds: float
    read_bytes: int
    peak_bytes: int


def measure(python: str, *words: object, environment: Mapping[str, str] = os.environ, status: int = 0) -> Usage:
    """Run a command, and return what it has used."""

    def count_read_bytes() -> int:
        return int(Path("/proc/self/io").read_text().split()[1])  # includes the children that have ended

    with tempfile.TemporaryFile() as output:
        begun, before = time.monotonic(), count_read_bytes()
        argv = [python, "-P", "-m", "raftstorage.ops.cli", *map(str, words)]
        process = subprocess.Popen(argv, env=environment, stdout=output, stderr=output)
        _, result, used = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(result)
        seconds, read_bytes = time.monotonic() - begun, count_read_bytes() - before
        if process.returncode != status:
            output.seek(0)
            raise RuntimeError(f"{argv} ended with status {process.returncode}: {output.read().decode()}")
    return Usage(seconds, used.ru_utime + used.ru_stime, read_bytes, used.ru_maxrss << 10)


def make_tid(number: int) -> bytes:
    return timestamp_tid(1_600_000_000 + number)


# ---- a distant bucket ----------------------------------------------------------------------------------------


class BlobSource:
    """A source for `copyTransactionsFrom`, with one blob in each transaction."""

    def __init__(self, blobs: int) -> None:
        self._blobs = blobs

    def iterator(self) -> Iterator[StreamedTransaction]:
        for number in range(self._blobs):
            revisions = iter([Revision(number.to_bytes(8), BLOB_RECORD)])
            yield StreamedTransaction(TransactionHeader(make_tid(number)), revisions)

    def blob_of(self, record: Revision) -> IO[bytes]:
        file = tempfile.TemporaryFile()  # noqa: SIM115 - the caller closes the file
        file.write(os.urandom(BLOB_BYTES))
        file.seek(0)
        return file


class _Node(LocalCluster):
    def __init__(self, directory: Path, python: str, environment: dict[str, str], **options: Any) -> None:
        self._python, self._environment = python, environment
        super().__init__(1, directory, start_timeout=120, **options)

    def python(self, i: int) -> str:
        return self._python

    def environment(self, i: int) -> dict[str, str]:
        return self._environment


def make_environment(endpoint: str) -> dict[str, str]:
    """Return this process's environment, changed so that it gives access only to the mock bucket."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "RAFTSTORAGE_"))}
    return kept | {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": "dummy",
        "AWS_SECRET_ACCESS_KEY": "dummy",
        "AWS_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "NO_PROXY": "127.0.0.1",
    }


def measure_jobs(
    python: str, source: Path, blobs: int, delay: float, work: Path
) -> Iterator[tuple[str, Usage, list[str]]]:
    """Yield the name of each job, what it has used, and the bucket's requests, most in flight and CPU seconds."""
    with Program("tests.bench.delayed_bucket", delay) as bucket:
        environment = make_environment(bucket.read_line().strip())
        with _Node(shutil.copytree(source, work / "node"), python, environment, blob_store=BLOB_STORE) as node:
            offload = ["blobs", "offload", BLOB_STORE, "--after", 0, "--min-size", 1]
            jobs: dict[str, list[object]] = {
                "backup": ["backup", BACKUP, "--cluster", node.addresses],
                "backup verify": ["backup", "verify", BACKUP],
                "restore": ["restore", BACKUP, "--dir", work / "restored"],
                "blobs offload": [*offload, "--cluster", node.addresses],
            }
            for name, words in jobs.items():
                bucket.write_line()
                cpu_before = float(bucket.read_line().split()[2])
                usage = measure(python, *words, environment=environment)
                bucket.write_line()
                requests, most, cpu = bucket.read_line().split()
                if int(requests) < blobs:
                    raise RuntimeError(f"{name} made only {requests} requests for {blobs} blobs")
                yield name, usage, [f"{int(requests):,}", most, f"{float(cpu) - cpu_before:.1f}"]


def compare_delays(python: str, blobs: int, delay_ms: float, work: Path) -> None:
    source = work / "source"
    with _Node(source, python, {}) as node, closing(ClientStorage(node.addresses)) as storage:
        storage.copyTransactionsFrom(BlobSource(blobs))
    near = {name: usage for name, usage, _ in measure_jobs(python, source, blobs, 0.0, work / "near")}
    columns = "CPU s", "Peak MiB", "Requests", "Most in flight", "Bucket's CPU s"
    heading(f"{blobs:,} blobs", "No delay, s", f"{delay_ms:g} ms, s", "Ratio", *columns)
    for name, far, bucket in measure_jobs(python, source, blobs, delay_ms / 1000, work / "far"):
        times = near[name].seconds, far.seconds, far.seconds / near[name].seconds, far.cpu_seconds
        row(name, *(f"{each:.1f}" for each in times), far.peak_bytes >> 20, *bucket)


# ---- dangling references -------------------------------------------------------------------------------------


def make_record(text: bytes, targets: Sequence[int]) -> bytes:
    references = (b"C\x08" + each.to_bytes(8) + MAPPING_CLASS + b"\x86Q" for each in targets)
    state = b"\x80\x03(X" + len(text).to_bytes(4, "little") + text + b"".join(references) + b"t."
    return b"\x80\x03" + MAPPING_CLASS + b"." + state


def write_tree(path: Path, objects: int, dangling: int) -> None:
    """Write a backup of a tree. Each object also refers to the root, or to a missing object if it is broken."""
    generator, archive = random.Random(1), Archive(DirectoryStore(path))

    def fill(writer: SegmentWriter) -> tuple[bytes, bytes]:
        tid = Z64
        for position, oid in enumerate(generator.sample(range(objects), objects)):
            if not position % OBJECTS_PER_TRANSACTION:
                writer.add_transaction(TransactionHeader(tid := make_tid(position)))
            children = range(objects)[oid * CHILDREN_PER_OBJECT + 1 :][:CHILDREN_PER_OBJECT]
            targets = [*children, objects + oid if oid >= objects - dangling else 0]
            text = generator.randbytes(TEXT_BYTES // 2).hex().encode()
            writer.add_revision(Revision(oid.to_bytes(8), make_record(text, targets)))
        return tid, Z64

    part = archive.write(Z64, fill)
    archive.publish(lambda old: replace(old, parts=[part], checked=time.time()))


def compare_dangling(python: str, objects: int, rounds: int, work: Path) -> None:
    def verify(objects: int, dangling: int) -> Usage:
        write_tree(path := work / f"backup-{objects}-{dangling}", objects, dangling)
        runs = (measure(python, "backup", "verify", path, status=int(dangling > 0)) for _ in range(rounds))
        return min(runs, key=lambda usage: usage.cpu_seconds)

    start = verify(1, 0)
    heading(f"Dangling references in {objects:,} objects", "MB read", "Ratio", "CPU s", "Ratio")
    intact = None
    for dangling in (0, 1, min(10_000, objects)):
        usage = verify(objects, dangling)
        megabytes, cpu = (usage.read_bytes - start.read_bytes) / 1e6, usage.cpu_seconds - start.cpu_seconds
        intact = intact or (megabytes, cpu)
        row(f"{dangling:,}", megabytes, f"{megabytes / intact[0]:.2f}", f"{cpu:.2f}", f"{cpu / intact[1]:.2f}")


def main(
    blobs: int = 20_000,
    objects: int = 45_000,
    delay_ms: float = 30.0,
    rounds: int = 3,
    python: str = sys.executable,
    directory: Path = Path(),
) -> None:
    with tempfile.TemporaryDirectory(dir=directory.resolve()) as work:
        if blobs:
            compare_delays(python, blobs, delay_ms, Path(work))
            print()
        if objects:
            compare_dangling(python, objects, rounds, Path(work))


if __name__ == "__main__":
    run(main)
