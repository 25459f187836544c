"""A ten-year-old site moves into a cluster, and is backed up to a distant bucket and restored.

    python -m tests.bench.old_site DIRECTORY [--objects 2000000] [--blobs N] [--nodes 3] [--step NAME]...

The default steps are `import`, `backup`, `pack`, `replace` (a node), `try` (the test restore that the leader
supervises), `restore` and `compare` (every restored record and blob with the source). The backup and the restore
are killed in the middle and resumed, and their rows add up both runs. Further steps are `verify`, `backup-verify`,
`export` and `offload`. The bucket is SeaweedFS behind a delay. Requires Linux.

DIRECTORY keeps the source, the nodes and the bucket, so a later call can run further steps. `import` starts again.

Each row has the step's CPU time, peak memory and resulting disk space. Two columns show how the command's memory
grows, in bytes for each further object: during the second half of its CPU time, and since the same step at the
next smaller size in DIRECTORY. The first costs no further run, but misses what is allocated at the start.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Any

import psutil
import typer
from raftstorage.client import ClientStorage
from raftstorage.ops.commands.import_export import EXIT_INCOMPLETE
from raftstorage.proto.admin_pb2 import UpkeepJob
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileIterator

from tests.bench.delay import delayed
from tests.bench.harness import heading, row, run
from tests.bench.jobs import ReleaseCluster
from tests.bench.old_site_source import HOT_OIDS, get_blob_path, prepare_site
from tests.unit.ops.backups.real_stores import seaweedfs

DEFAULT_STEPS = ("import", "backup", "pack", "replace", "try", "restore", "compare")
STEPS = (*DEFAULT_STEPS, "verify", "backup-verify", "export", "offload")
SAMPLE_SECONDS = 0.25
#: The share of the source's records that remains after the compression of a backup.
BACKUP_RATIO = 0.4
#: The nodes must be running this long before the time of day at which they start the test restore.
START_SECONDS = 20
#: The Helm chart's default memory limit for a test restore.
TEST_RESTORE_MEMORY = "1G"
#: SeaweedFS keeps objects in volumes of 256 MB.
MAX_BUCKET_VOLUMES = 200


def require(condition: object, problem: str) -> None:
    if not condition:
        raise RuntimeError(problem)


def measure_disk(directory: Path) -> int:
    """Return the bytes that a directory occupies. Hard links, such as those of a Raft snapshot, count once."""
    blocks = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                found = Path(parent, name).stat()
                blocks[found.st_ino] = found.st_blocks
    return 512 * sum(blocks.values())


class Meter:
    """Samples the CPU time and the memory of one step's commands and nodes."""

    def __init__(self, cluster: ReleaseCluster | None = None) -> None:
        self._cluster = cluster
        self._begun = time.monotonic()
        self._node_cpu: dict[int, float] = {}
        self._node_bytes = 0
        #: For each run of the command, samples of its CPU time and of its peak memory up to then.
        self._runs: dict[int, list[tuple[float, int]]] = {}
        self.sample()
        self._node_cpu_before = sum(self._node_cpu.values())

    def sample(self, pid: int | None = None) -> None:
        if self._cluster is not None:
            for i in filter(self._cluster.is_running, self._cluster.members):
                node = psutil.Process(self._cluster.pid(i))
                self._node_cpu[node.pid] = sum(node.cpu_times()[:2])
                self._node_bytes = max(self._node_bytes, node.memory_info().rss)
        if pid is not None:
            with suppress(psutil.NoSuchProcess, OSError):
                samples = self._runs.setdefault(pid, [(0.0, 0)])
                _, _, peak = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")  # a zombie has none
                peak_bytes = int(peak.split()[0]) << 10 if peak else samples[-1][1]
                samples.append((sum(psutil.Process(pid).cpu_times()[:2]), peak_bytes))

    def wait(self, is_done: Callable[[], object], pid: int | None = None) -> None:
        while not is_done():
            self.sample(pid)
            time.sleep(SAMPLE_SECONDS)
        self.sample(pid)

    def summarize(self, objects: int) -> dict[str, float]:
        runs = list(self._runs.values())
        growth = sum(each[-1][1] - next(peak for cpu, peak in each if cpu >= each[-1][0] / 2) for each in runs)
        return {
            "elapsed": time.monotonic() - self._begun,
            "command_cpu": sum(each[-1][0] for each in runs),
            "node_cpu": sum(self._node_cpu.values()) - self._node_cpu_before,
            "command_bytes": max((each[-1][1] for each in runs), default=0),
            "node_bytes": self._node_bytes,
            "late_growth": growth / (objects / 2),
        }


class Story:
    """The steps. `resources` keeps the object store running, once a step has needed it."""

    def __init__(
        self,
        base: Path,
        objects: int,
        python: str,
        delay: float,
        resources: ExitStack,
        *,
        blobs: int | None,
        nodes: int,
    ) -> None:
        self._python, self._delay, self._resources = python or sys.executable, delay, resources
        self._nodes = nodes
        kind = "" if blobs is None else f"-{blobs}-blobs"
        self._source = base / f"source-{objects}{kind}"
        self._totals = prepare_site(self._source, objects, blobs)
        self._copy_status = 0 if blobs == 0 else EXIT_INCOMPLETE  # some blobs are lost
        kind += "-other" if python else ""
        self._work, self._results = base / f"work-{objects}{kind}", base / f"results{kind}.jsonl"
        self._restored = self._work / "restored"

    # ---- the steps -------------------------------------------------------------------------------------

    def run_import(self) -> None:
        shutil.rmtree(self._work, ignore_errors=True)
        for left in self._source.glob("Data.fs.*"):
            left.unlink()
        with self._measure_nodes("import") as (cluster, meter):
            source = self._source / "Data.fs", "--blob-dir", self._source / "blobs"
            result = self._run(
                meter, "import", *source, "--cluster", cluster.addresses, statuses=[self._copy_status]
            )
            compared = result["compared"]["records"], result["compared"]["blobs"]
            require(compared == (self._totals.records, self._totals.blobs), f"the import is incomplete: {result}")

    def run_backup(self) -> None:
        location, bucket = f"{self._bucket}/backup", self._work / "bucket"
        half = (self._totals.blob_bytes + BACKUP_RATIO * self._totals.data_bytes) / 2
        with self._measure_nodes("backup", bucket) as (cluster, meter):
            command = "backup", location, "--all", "--cluster", cluster.addresses
            self._run(meter, *command, kill_when=lambda: measure_disk(bucket) >= half)
            self._run(meter, *command)

    def run_pack(self) -> None:
        with self._measure_nodes("pack") as (cluster, meter):
            _rewrite_hot_object(cluster.addresses)  # so that the source's last state lies before the pack
            result = self._run(meter, "pack", cluster.addresses, "--time", self._last_tid)
            require(result["removed_objects"] == self._totals.garbage_objects, f"wrong garbage: {result}")

    def run_replace(self) -> None:
        with self._measure_nodes("replace") as (cluster, meter):
            i = next(i for i in cluster.members if i != cluster.leader(30))
            old_id = cluster.node_id(i)
            cluster.kill(i)
            cluster.lose_disk(i)
            cluster.start(i)
            meter.wait(lambda: old_id not in _list_peer_ids(cluster))

    def run_try(self) -> None:
        start = time.strftime("%H:%M", time.gmtime(time.time() + START_SECONDS + 59))
        upkeep = {"verify_every": "0", "upkeep_time": start, "upkeep_memory_bytes": TEST_RESTORE_MEMORY}
        with self._start_nodes(backup=f"{self._bucket}/backup", **upkeep) as cluster:
            before = _read_test_restore(cluster)
            while (pid := _find_test_restore(cluster)) is None:
                job = _read_test_restore(cluster)
                require(job.next_run < time.time() + 3600, f"the test restore is not due: {job}")
                require(not job.next_run or time.time() < job.next_run + 600, f"the test restore waits: {job}")
                time.sleep(SAMPLE_SECONDS)
            meter = Meter(cluster)
            meter.wait(lambda: not psutil.pid_exists(pid), pid)
            meter.wait(lambda: _read_test_restore(cluster).state != "running")
            job = _read_test_restore(cluster)
            require(job.last_success > before.last_success, f"the test restore has failed: {job}")
            self._report("try", meter, None)

    def run_restore(self) -> None:
        shutil.rmtree(self._restored, ignore_errors=True)
        command = (
            "restore",
            f"{self._bucket}/backup",
            "--at",
            self._last_tid,
            "--cluster",
            f"embedded:{self._restored}",
        )
        half, meter = (self._totals.blob_bytes + self._totals.data_bytes) / 2, Meter()
        self._run(meter, *command, kill_when=lambda: measure_disk(self._restored) >= half)
        self._run(meter, *command)
        self._report("restore", meter, self._restored)

    def run_compare(self) -> None:
        """Read the source with ZODB's own iterator, so that the comparison shares no code with the import."""
        begun, blobs, cache = time.monotonic(), 0, self._work / "blob-cache"
        storage = ClientStorage(f"embedded:{self._restored}", read_only=True, blob_dir=cache)
        with closing(storage), closing(FileIterator(str(self._source / "Data.fs"))) as source:
            for original, copy in zip_longest(source, storage.iterator()):
                require(original is not None and copy is not None, "the numbers of transactions differ")
                records = list(copy)
                is_equal = _describe(original, original) == _describe(copy, records)
                require(is_equal, f"transaction {original.tid.hex()} differs")
                for record in (each for each in records if each.blob is not None):
                    expected = get_blob_path(self._source / "blobs", record.oid, record.tid)
                    found = Path(storage.loadBlob(record.oid, record.tid))
                    require(found.read_bytes() == expected.read_bytes(), f"{expected} differs")
                    found.unlink()
                    blobs += 1
        shutil.rmtree(cache, ignore_errors=True)
        require(blobs == self._totals.blobs, f"{self._totals.blobs - blobs} blobs are missing")
        row("compare: all equal", time.monotonic() - begun, *[""] * 7)

    def run_verify(self) -> None:
        with self._measure_nodes("verify") as (cluster, meter):
            self._run(meter, "verify", cluster.addresses)

    def run_backup_verify(self) -> None:
        location, meter = f"{self._bucket}/backup", Meter()
        self._run(meter, "backup", "verify", location, statuses=[0, 1])  # references may dangle
        self._report("backup-verify", meter, None)

    def run_export(self) -> None:
        target = self._work / "export"
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir()
        with self._measure_nodes("export", target) as (cluster, meter):
            files = target / "Data.fs", "--blob-dir", target / "blobs"
            self._run(meter, "export", *files, "--cluster", cluster.addresses, statuses=[0, self._copy_status])

    def run_offload(self) -> None:
        location = f"{self._bucket}/blobs"
        with self._measure_nodes("offload", blob_store=location) as (cluster, meter):
            options = "--cluster", cluster.addresses, "--after", "0", "--min-size", "1"
            require(self._run(meter, "blobs", "offload", location, *options)["blobs"], "no blob was offloaded")

    # ---- servers and commands --------------------------------------------------------------------------

    @cached_property
    def _bucket(self) -> str:
        """Start the object store, and return the bucket's URL. Nodes that start later can reach the store."""
        (directory := self._work / "bucket").mkdir(exist_ok=True)
        url, environment = self._resources.enter_context(
            seaweedfs(directory, options=[f"-volume.max={MAX_BUCKET_VOLUMES}"])
        )
        target = environment["AWS_ENDPOINT_URL"].removeprefix("http://")
        address = self._resources.enter_context(delayed(target, self._delay / 2))
        os.environ.update(environment, AWS_ENDPOINT_URL=f"http://{address}", NO_PROXY="127.0.0.1")
        return str(url)

    @cached_property
    def _last_tid(self) -> str:
        with (self._source / "Data.fs").open("rb") as file:
            file.seek(-8, os.SEEK_END)
            file.seek(-8 - int.from_bytes(file.read(8)), os.SEEK_END)
            return file.read(8).hex()

    @contextmanager
    def _start_nodes(self, **options: str) -> Iterator[ReleaseCluster]:
        with ReleaseCluster(self._work / "cluster", self._python, self._nodes, **options) as cluster:
            cluster.wait_for_followers()
            yield cluster

    @contextmanager
    def _measure_nodes(
        self, step: str, result: Path | None = None, **options: str
    ) -> Iterator[tuple[ReleaseCluster, Meter]]:
        """Measure a step until all nodes have finished. Its disk space is that of `result`, or of one node."""
        with self._start_nodes(**options) as cluster:
            meter = Meter(cluster)
            yield cluster, meter
            cluster.wait_for_followers()
            meter.sample()
            self._report(step, meter, result or cluster.node_directory(cluster.leader(30)))

    def _run(
        self,
        meter: Meter,
        *words: str | Path,
        statuses: Sequence[int] = (0,),
        kill_when: Callable[[], bool] | None = None,
    ) -> Any:
        """Run a command, and return the JSON that it prints. With `kill_when`, the command must not finish."""
        output, errors = self._work / "output.json", self._work / "errors.log"
        command = [self._python, "-m", "raftstorage.ops.cli", *words, "--json"]
        with output.open("wb") as stdout, errors.open("wb") as stderr:
            process = subprocess.Popen(command, stdout=stdout, stderr=stderr)

        def has_exited() -> bool:  # leaves a zombie, whose CPU time can still be read
            if kill_when is not None and kill_when():
                os.kill(process.pid, signal.SIGKILL)
            return os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

        try:
            meter.wait(has_exited, process.pid)
        finally:
            process.kill()
        expected = statuses if kill_when is None else [-signal.SIGKILL]
        text = errors.read_text()[-2000:] + output.read_text()[-2000:]
        require(
            process.wait() in expected, f"{words[0]} exited with {process.returncode}, not {expected}:\n{text}"
        )
        return None if kill_when else json.loads(output.read_text())

    def _report(self, step: str, meter: Meter, directory: Path | None) -> None:
        objects = self._totals.objects
        figures = meter.summarize(objects)
        with self._results.open("a+") as file:
            file.seek(0)
            smaller = [
                each for each in map(json.loads, file) if each["step"] == step and each["objects"] < objects
            ]
            print(json.dumps({"step": step, "objects": objects, **figures}), file=file)
        growth = ""
        if before := max(reversed(smaller), key=lambda each: each["objects"], default=None):
            growth = f"{(figures['command_bytes'] - before['command_bytes']) / (objects - before['objects']):.0f}"
        seconds = (f"{figures[name]:,.1f}" for name in ("elapsed", "command_cpu", "node_cpu"))
        memory = figures["command_bytes"] / 1e6, figures["node_bytes"] / 1e6
        row(
            step,
            *seconds,
            *memory,
            measure_disk(directory) / 1e6 if directory else "",
            figures["late_growth"],
            growth,
        )


def _describe(transaction: Any, records: Any) -> tuple[object, ...]:
    content = [(record.oid, record.tid, record.data) for record in records]
    return transaction.tid, transaction.user, transaction.description, transaction.extension_bytes, sorted(content)


def _rewrite_hot_object(addresses: str) -> None:
    with closing(ClientStorage(addresses, warm_start=False)) as storage:
        oid, transaction = HOT_OIDS[0].to_bytes(8), TransactionMetaData()
        data, serial = storage.load(oid)
        storage.tpc_begin(transaction)
        storage.store(oid, serial, data, "", transaction)
        storage.tpc_vote(transaction)
        storage.tpc_finish(transaction)


def _list_peer_ids(cluster: ReleaseCluster) -> list[int]:
    return [each.node_id for each in cluster.status(cluster.leader(30), 30).peers]


def _read_test_restore(cluster: ReleaseCluster) -> UpkeepJob:
    jobs = cluster.status(cluster.leader(30), 30).upkeep.state.jobs
    return next((job for job in jobs if job.name == "backup-try"), UpkeepJob())


def _find_test_restore(cluster: ReleaseCluster) -> int | None:
    """Return the pid of the leader's `backup try`, if it is running."""
    with suppress(psutil.NoSuchProcess):
        children = psutil.Process(cluster.pid(cluster.leader(30))).children()
        return next((each.pid for each in children if "try" in each.cmdline()), None)
    return None


def main(
    directory: Path,
    objects: Annotated[int, typer.Option(help="The size of the site.")] = 2_000_000,
    step: Annotated[list[str] | None, typer.Option(help="A step to run. Default: the whole story.")] = None,
    python: Annotated[str, typer.Option(help="The Python interpreter of another release to measure.")] = "",
    delay_ms: Annotated[float, typer.Option(help="The time that is added to each request to the bucket.")] = 30,
    blobs: Annotated[
        int | None, typer.Option(help="The number of blobs. Default and maximum: one object in 20.")
    ] = None,
    nodes: Annotated[int, typer.Option(help="The number of nodes. The step `replace` needs three.")] = 3,
) -> None:
    if unknown := set(step or ()) - set(STEPS):
        raise typer.BadParameter(f"{', '.join(unknown)}: choose from {', '.join(STEPS)}")
    with ExitStack() as resources:
        story = Story(directory.resolve(), objects, python, delay_ms / 1000, resources, blobs=blobs, nodes=nodes)
        seconds, megabytes = (
            ("Elapsed, s", "Command's CPU, s", "Nodes' CPU, s"),
            ("Command, MB", "Node, MB", "Disk, MB"),
        )
        heading("Step", *seconds, *megabytes, "Growth in second half, B", "Growth since smaller size, B")
        for name in step or DEFAULT_STEPS:
            getattr(story, f"run_{name.replace('-', '_')}")()


if __name__ == "__main__":
    run(main)
