"""What the checks share: a SeaweedFS server, nodes that read from it, offloaders, and blobs with known content."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.local import LocalCluster

from tests.unit.ops.backups.real_stores import seaweedfs

MB = 1_000_000
COMMAND = [sys.executable, "-m", "raftstorage.ops.child", "raftstorage.ops.cli"]


def content(number: int, size: int) -> bytes:
    return random.Random(number).randbytes(size)


class Setting(ExitStack):
    """A work directory and a bucket. Everything that the methods start is stopped on exit."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(dir=directory, prefix="tier-")))
        self.failures = 0
        self.cluster: LocalCluster

    def start_store(self) -> None:
        (self.directory / "s3").mkdir()
        bucket, environment = self.enter_context(seaweedfs(self.directory / "s3"))
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            del os.environ[name]
        os.environ.update(environment)
        self.location = f"{bucket}/site"

    def start_cluster(self, kind: type[LocalCluster] = LocalCluster, **options: Any) -> LocalCluster:
        self.cluster = self.enter_context(kind(3, self.directory / "cluster", blob_store=self.location, **options))
        return self.cluster

    def run(self, *args: object) -> dict[str, Any]:
        """Run a command that must succeed, and return its JSON output."""
        done = subprocess.run([*COMMAND, *map(str, args), "--json"], capture_output=True, text=True)
        if done.returncode:
            raise SystemExit(f"raftstorage {' '.join(map(str, args))} failed: {done.stdout}{done.stderr}")
        return json.loads(done.stdout)

    def blobs(self, command: str, *args: object) -> dict[str, Any]:
        return self.run("blobs", command, self.location, "--cluster", self.cluster.addresses, *args)

    def start_offloader(self, *args: str) -> subprocess.Popen[bytes]:
        command = [
            *COMMAND,
            "blobs",
            "offload",
            self.location,
            "--cluster",
            self.cluster.addresses,
            "--follow",
            *args,
        ]
        with (self.directory / "offloader.log").open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    @contextmanager
    def open(self, **options: Any) -> Iterator[ZODB.DB]:
        """Open the database with an empty blob directory."""
        with tempfile.TemporaryDirectory(dir=self.directory) as blobs:
            storage = ClientStorage(self.cluster.addresses, blob_dir=blobs, consistency="linearizable", **options)
            with closing(ZODB.DB(storage, pool_size=64)) as db:
                yield db

    def check(self, is_met: bool, text: str) -> None:
        print(f"{'ok    ' if is_met else 'FAILED'} {text}", flush=True)
        self.failures += not is_met


@contextmanager
def setting(directory: Path) -> Iterator[Setting]:
    """Yield a setting with a running store. Exits with status 1 afterwards if a check has failed."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))  # stop the servers, and unmount
    with Setting(directory) as found:
        found.start_store()
        yield found
    if found.failures:
        raise SystemExit(1)
