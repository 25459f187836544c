"""The servers of `cold_disk.py`, each on an emulated volume, and the prepared directories that they start from."""

from __future__ import annotations

import mmap
import os
import re
import shutil
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil
from raftstorage.ops.local import LocalCluster, free_ports
from ZODB.FileStorage import FileStorage

from tests.bench.cold_client import Target, load_all, pack
from tests.bench.cold_site import generate_site
from tests.bench.harness import cpu_seconds
from tests.support.polling import wait_for

#: The history is ten years long, and ends 30 days ago. A pack to this age leaves 1% for the nightly pack.
PREVIOUS_PACK_DAYS = 66
NODE_COUNTS = {"raft": 3, "single": 1}
#: The size of the structure `disk` in cold_disk.c.
VOLUME_STATE_BYTES = 72 + (24 << 20)
_LOG_EVERY_LAG = """
import os, runpy, time
from raftstorage.node.process.stalls import StallMonitor
cpu_times = []
def record_lag(self, seconds, now, original=StallMonitor.record_lag):
    cpu_times[:] = [*cpu_times[-1:], time.thread_time()]
    if seconds > 0.005:
        cpu_seconds = cpu_times[-1] - cpu_times[0]
        os.write(2, b"late tick: %f %f %f\\n" % (time.monotonic() - seconds, seconds, cpu_seconds))
    return original(self, seconds, now)
StallMonitor.record_lag = record_lag
runpy.run_module("raftstorage.ops.child", run_name="__main__")
"""


class Volume:
    """The emulation for the files below `root`, in the processes that have `environment`. It starts off."""

    def __init__(self, library: Path, root: Path) -> None:
        path = root.with_suffix(".volume")
        with path.open("w+b") as file:
            file.truncate(VOLUME_STATE_BYTES)
            self._state = mmap.mmap(file.fileno(), 0)
        self.environment = {"LD_PRELOAD": str(library), "COLD_ROOT": f"{root}/", "COLD_STATE": str(path)}

    def turn_on(self, latency_ms: float, cache_bytes: int, mb_per_second: int) -> None:
        struct.pack_into("q", self._state, 64, 4096_000 // mb_per_second)
        struct.pack_into("2q", self._state, 0, int(latency_ms * 1e6), cache_bytes >> 12)

    def count_reads(self) -> int:
        return struct.unpack_from("q", self._state, 16)[0]


class Stall(NamedTuple):
    """A late tick: when it was due, its lag, and the event loop's CPU time since the previous tick."""

    due: float
    seconds: float
    cpu_seconds: float


class ColdCluster(LocalCluster):
    """Nodes that run in `interpreter` on `volumes`, and log each late tick."""

    volumes: list[Volume]
    interpreter: str

    def python(self, i: int) -> str:
        return self.interpreter

    def environment(self, i: int) -> dict[str, str]:
        return self.volumes[i].environment

    def command(self, i: int) -> list[str]:
        return ["-c", _LOG_EVERY_LAG, *super().command(i)[2:]]

    def list_stalls(self, i: int, since: float) -> list[Stall]:
        lags = re.findall(r"late tick: (\S+) (\S+) (\S+)", self.log_path(i).read_text())
        return [Stall(*map(float, lag)) for lag in lags if float(lag[0]) > since]

    def find_longest_stall(self, since: float) -> float:
        """Return the longest lag of a tick. The stall itself may be up to one tick (50 ms) longer."""
        return max((stall.seconds for i in self.members for stall in self.list_stalls(i, since)), default=0.0)

    def sum_cpu_seconds(self) -> float:
        return sum(cpu_seconds(self.pid(i)) for i in self.members)

    def count_file_checks(self) -> int:
        """Return the number of nodes that are checking their files, which each does in a child process."""
        return sum(bool(psutil.Process(self.pid(i)).children()) for i in self.members)

    def wait_until_idle(self) -> None:
        """Wait until the followers have caught up, and no compaction runs."""

        def is_idle() -> bool:
            before = self.sum_cpu_seconds(), sum(each.count_reads() for each in self.volumes)
            time.sleep(0.2)
            is_reading = sum(each.count_reads() for each in self.volumes) > before[1]
            return self.sum_cpu_seconds() - before[0] < 0.03 and not is_reading

        wait_for(is_idle, "idle nodes", 600, interval=0)


class Servers(NamedTuple):
    target: Target
    volumes: list[Volume]
    cluster: ColdCluster | None


class Testbed:
    """The generated site in `directory`, and a prepared copy for each system. The nodes of `python` import it."""

    def __init__(self, directory: Path, objects: int, python: str, *, has_large_blobs: bool) -> None:
        self.directory, self.objects, self._python = directory, objects, python
        self._source, self._library = directory / "source", directory / "cold_disk.so"
        if not self._library.exists():
            generate_site(self._source, objects, has_large_blobs=has_large_blobs)
        source = Path(__file__).with_name("cold_disk.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", self._library, source], check=True)

    @contextmanager
    def serve(self, system: str, data: Path, python: str, cache_mib: int = 64) -> Iterator[Servers]:
        cluster, tls = None, None
        count = NODE_COUNTS.get(system, 0)
        names = [f"node-{i + 1}" for i in range(count)] or ["db"]
        volumes = [Volume(self._library, data / name) for name in names]
        with ExitStack() as stack:
            if count:
                cluster = ColdCluster(count, data, tls=True, start_timeout=90, log_keep_mib=0, cache_mib=cache_mib)
                cluster.volumes, cluster.interpreter = volumes, python
                address, tls = stack.enter_context(cluster).addresses, str(cluster.certificates.operator)
            elif system == "zeo":
                address = _start_zeo(stack, data, volumes[0])
            elif system == "relstorage":
                address = _start_postgresql(stack, data, volumes[0], cache_mib)
            else:
                address = f"embedded:{data}/db"
            target = Target(system, address, tls, f"{self._source}/Data.fs", str(data), self.objects)
            yield Servers(target, volumes, cluster)

    def prepare(self, system: str, *, is_packed: bool) -> Path:
        """Return a stopped system's directory, with the whole history or as the last nightly pack has left it."""
        done = self.directory / (f"{system}-packed" if is_packed else system)
        if done.exists():
            return done
        shutil.rmtree(data := done.with_suffix(".new"), ignore_errors=True)
        if is_packed:
            shutil.copytree(self.prepare(system, is_packed=False), data, symlinks=True)
        elif system == "zeo":
            shutil.copytree(self._source, data / "db")
        else:
            data.mkdir()
        with self.serve(system, data, self._python) as (target, _, cluster):
            if is_packed:
                with closing(target.connect()) as storage:
                    pack(storage, PREVIOUS_PACK_DAYS)
                logs = [cluster.log_path(i) for i in cluster.members] if cluster else []
                wait_for(lambda: all("reclaimed the disk" in log.read_text() for log in logs), "compactions", 120)
            else:
                self._import_site(target)
        with self.serve(system, data, self._python) as (_, _, cluster):
            if cluster:  # a pending compaction would otherwise run in every event
                cluster.wait_until_idle()
        for path in [*data.glob("*.log"), *data.glob("*.volume")]:
            path.unlink()
        return data.rename(done)

    def _import_site(self, target: Target) -> None:
        blobs = f"{self._source}/blobs"
        if target.system == "relstorage":
            source = FileStorage(target.source, blob_dir=blobs, read_only=True)
            with closing(source), closing(target.connect()) as storage:
                storage.copyTransactionsFrom(source)
        elif target.system != "zeo":
            target.run_command("import", target.source, "--blob-dir", blobs, "--no-verify")
            with closing(target.connect(warm_start=True)) as storage:
                load_all(storage, target.list_warm_oids())


def _start_zeo(stack: ExitStack, data: Path, volume: Volume) -> str:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    # The preparing pack keeps garbage, because the generator links some objects late.
    (data / "zeo.conf").write_text(f"""
        <zeo>
          address {address}
        </zeo>
        <filestorage>
          path {data}/db/Data.fs
          blob-dir {data}/db/blobs
          pack-keep-old false
          pack-gc {data.suffix != ".new"}
        </filestorage>
    """)
    command = [sys.executable, "-m", "ZEO.runzeo", "-C", data / "zeo.conf"]
    server = subprocess.Popen(command, env=os.environ | volume.environment, stderr=subprocess.DEVNULL)
    stack.callback(stack.enter_context(server).terminate)
    return address


def _start_postgresql(stack: ExitStack, data: Path, volume: Volume, cache_mib: int) -> str:
    programs, user = max(Path("/usr/lib/postgresql").glob("*/bin")), None if os.getuid() else "postgres"
    if user:
        subprocess.run(["chown", "-R", user, data], check=True)
    if not (data / "db").exists():
        subprocess.run(
            [programs / "initdb", "-U", "postgres", data / "db"], user=user, check=True, capture_output=True
        )
    address = ["-h", "127.0.0.1", "-p", str(port := free_ports(1)[0])]
    command = [programs / "postgres", "-D", data / "db", *address, "-k", "", "-B", f"{cache_mib}MB"]
    server = subprocess.Popen(command, env=os.environ | volume.environment, user=user, stderr=subprocess.DEVNULL)
    stack.callback(stack.enter_context(server).send_signal, signal.SIGINT)
    wait_for(lambda: subprocess.call([programs / "pg_isready", "-q", *address]) == 0, "PostgreSQL")
    return f"host=127.0.0.1 port={port} user=postgres"
