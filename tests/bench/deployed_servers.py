"""The servers of `deployed.py` and `plone_requests.py`, behind emulated links and disks.

Each function in `SYSTEMS` starts a system's servers, and returns its clients' ZConfig section. All clients get
caches of the same size, and none fills its cache at startup.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from unittest import mock

import psutil
import psycopg2
from raftstorage.ops.bench.zeo import zeo_server
from raftstorage.ops.certificates.authority import local_certificates

from tests.bench.delay import calibrate, delayed, delayed_cluster, delayed_postgresql, measure_round_trip
from tests.bench.deployed_client import BLOB_DIR, MAX_WRITERS, MOUNT, list_mounts
from tests.bench.harness import cpu_seconds
from tests.support.mock_bucket import Bucket, serve_bucket
from tests.support.polling import wait_for

BLOB_CACHE = f"blob-dir {BLOB_DIR}\nblob-cache-size 2GB"
#: The backup jobs are idle if they use less than this share of a core during one interval.
IDLE_CPU_SHARE, IDLE_INTERVAL_SECONDS = 0.1, 0.02


class Testbed:
    """The delays, the certificates and the mock bucket that all systems share. `stack` stops the servers."""

    def __init__(self, stack: ExitStack, round_trip_ms: float, sync_ms: float, databases: int = 1) -> None:
        self.stack = stack
        self.databases = databases
        self.delay = calibrate(round_trip_ms / 1000) if round_trip_ms else 0.0
        self.node_pids: list[int] = []
        self.postgresql_dsns: list[str] = []
        self.bucket = Bucket(0)
        home = self.create_directory()
        self.certificates, self.backup_key = local_certificates(home / "certs"), home / "key"
        keygen = [sys.executable, "-m", "raftstorage.ops.cli", "backup", "keygen", self.backup_key]
        subprocess.run(keygen, check=True, capture_output=True)
        self._variables = stack.enter_context(serve_bucket(self.bucket)) | {"LC_ALL": "C.UTF-8"}
        if sync_ms:
            self._variables["LD_PRELOAD"] = self._build_slow_sync(sync_ms)
        measured_ms = 1000 * measure_round_trip(self.delay) if self.delay else 0
        print(f"Round trip: {measured_ms:.2f} ms; added per sync: {sync_ms} ms; load: {os.getloadavg()[0]:.1f}\n")

    def _build_slow_sync(self, sync_ms: float) -> str:
        library, source = self.create_directory() / "slow_sync.so", Path(__file__).with_name("slow_sync.c")
        delay = f"-DDELAY_NANOSECONDS={round(sync_ms * 1e6)}"
        subprocess.run(["cc", "-shared", "-fPIC", delay, "-o", library, source], check=True)
        for path in (library, library.parent):
            path.chmod(0o755)  # PostgreSQL may run as another user
        return str(library)

    def create_directory(self, parent: str | None = None) -> Path:
        return Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="deployed-", dir=parent)))

    def start_system(self, name: str, **options: str) -> str:
        """Start the servers of one of the `SYSTEMS`, and return its clients' ZConfig section."""
        with mock.patch.dict(os.environ, self._variables):
            return SYSTEMS[name](self, **options)

    def finish_loading(self) -> None:
        """Give PostgreSQL's planner the statistics of the loaded data, as autovacuum eventually would."""
        for dsn in self.postgresql_dsns:
            with closing(psycopg2.connect(dsn)) as connection:
                connection.autocommit = True
                connection.cursor().execute("VACUUM ANALYZE")

    def wait_for_idle_backups(self) -> None:
        """Wait until no backup job computes, because it would take a core from the measured system."""

        def is_idle() -> bool:
            jobs = [each.pid for each in psutil.process_iter(["ppid"]) if each.info["ppid"] in self.node_pids]
            before = sum(map(cpu_seconds, jobs))
            time.sleep(IDLE_INTERVAL_SECONDS)
            return sum(map(cpu_seconds, jobs)) - before < IDLE_CPU_SHARE * IDLE_INTERVAL_SECONDS

        wait_for(is_idle, "idle backup jobs", interval=0, retry_on=(OSError,))


def start_raftstorage(testbed: Testbed, nodes: int, python: str = sys.executable) -> str:
    prefix = os.urandom(8).hex()
    options = {
        "backup": f"s3://backups/{prefix}",
        "backup_key_file": str(testbed.backup_key),
        "backup_try_every": 0,  # these jobs are rare, but would start during the measurement
        "verify_every": 0,
    }
    cluster = testbed.stack.enter_context(
        delayed_cluster(testbed.delay, nodes, python, tls=testbed.certificates.node, options=options)
    )
    wait_for(lambda: any(prefix in key for key in list(testbed.bucket.files)), "the backup", 120)
    if mounts := list_mounts(testbed.databases):
        create = [python, "-m", "raftstorage.ops.cli", "database", "create", "--cluster", cluster.addresses]
        subprocess.run([*create, "--tls", testbed.certificates.operator, *mounts], check=True, capture_output=True)
    testbed.node_pids += map(cluster.pid, cluster.members)
    return f"""
        %import raftstorage.client
        <raftstorage>
          server {cluster.addresses}{MOUNT}
          tls {testbed.certificates.writer}
          consistency latest
          commit-first on
          cache-size 128MB
          warm-start off
          {BLOB_CACHE}
        </raftstorage>
    """


def start_zeo(testbed: Testbed, *, has_tls_and_sync: bool) -> str:
    def format_tls(path: Path, more: str = "") -> str:
        files = f"certificate {path}/tls.crt\nkey {path}/tls.key\nauthenticate {path}/ca.crt"
        return f"<ssl>\n{files}\n{more}\n</ssl>" if has_tls_and_sync else ""

    server = zeo_server(testbed.create_directory(), format_tls(testbed.certificates.node))
    address = testbed.stack.enter_context(server)
    if testbed.delay:
        address = testbed.stack.enter_context(delayed(address, testbed.delay))
    return f"""
        %import ZEO
        <clientstorage>
          server {address}
          server-sync {has_tls_and_sync}
          cache-size 128MB
          {BLOB_CACHE}
          {format_tls(testbed.certificates.writer, "check-hostname false")}
        </clientstorage>
    """


def start_postgresql(testbed: Testbed, *, has_standby: bool) -> str:
    """Start PostgreSQL with its temporary tables in memory, and return the connection string.

    RelStorage truncates temporary tables in each commit, which waits for the disk on some file systems.
    """
    memory = testbed.create_directory("/dev/shm")  # noqa: S108
    dsn = testbed.stack.enter_context(delayed_postgresql(testbed.delay, has_standby=has_standby))
    with closing(psycopg2.connect(dsn)) as connection:
        connection.autocommit = True
        cursor = connection.cursor()
        # With an explicit location, the standby on this machine would use the primary's directory.
        cursor.execute("SET allow_in_place_tablespaces = on")
        cursor.execute("CREATE TABLESPACE memory LOCATION ''")
        cursor.execute("SHOW data_directory")
        (tablespace,) = Path(cursor.fetchone()[0]).glob("pg_tblspc/*/*")
        shutil.chown(memory, tablespace.owner())
        tablespace.rmdir()
        tablespace.symlink_to(memory)
        cursor.execute("ALTER DATABASE postgres SET temp_tablespaces = memory")
    testbed.postgresql_dsns.append(dsn)
    return dsn


def start_relstorage(testbed: Testbed, *, has_standby: bool, keeps_history: bool) -> str:
    return f"""
        %import relstorage
        <relstorage>
          keep-history {keeps_history}
          cache-local-mb 128
          shared-blob-dir false
          {BLOB_CACHE}
          <postgresql>
            driver psycopg2
            dsn {start_postgresql(testbed, has_standby=has_standby)}
          </postgresql>
        </relstorage>
    """


def start_pgjsonb(testbed: Testbed) -> str:
    return f"""
        %import zodb_pgjsonb
        <pgjsonb>
          dsn {start_postgresql(testbed, has_standby=False)}
          blob-temp-dir {BLOB_DIR}
          cache-shared-mb 128
          cache-warm-pct 0
          pool-max-size {2 * MAX_WRITERS}
        </pgjsonb>
    """


RAFTSTORAGE_SYSTEMS, PGJSONB = ("Three nodes", "One node"), "zodb-pgjsonb"
SYSTEMS: dict[str, Callable[..., str]] = {
    "Three nodes": partial(start_raftstorage, nodes=3),
    "One node": partial(start_raftstorage, nodes=1),
    "ZEO": partial(start_zeo, has_tls_and_sync=False),
    "ZEO with TLS": partial(start_zeo, has_tls_and_sync=True),
    "RelStorage": partial(start_relstorage, has_standby=False, keeps_history=False),
    "RelStorage with standby": partial(start_relstorage, has_standby=True, keeps_history=True),
    PGJSONB: start_pgjsonb,
}
