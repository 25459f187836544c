"""Moves a real Plone site to a cluster and back, with the commands of docs/guide/moving-plone.md.

    python -m tests.campaigns.plone DIRECTORY [--origin laptop] [--origin zeo] [--origin relstorage]

Two processes serve the site under waitress. It moves in while editors save, loses its leader, is restored to a
point in time, is packed, and moves back. No request may fail, and after each stage, every page, image and file
must be as it was last saved. The editors wait while the site is stopped, and during the restore, which would
discard their saves.

The origin `laptop` types the trial of docs/guide/trying-plone.md instead, which must leave the project unchanged.

Plone, PostgreSQL and uv must be installed. DIRECTORY must be new, and keeps the logs.
"""

from __future__ import annotations

import os
import random
import re
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
import ZODB.config
from persistent.list import PersistentList
from raftstorage.ops.local import LocalCluster

from tests.bench.harness import run
from tests.campaigns.plone.editors import Editors
from tests.campaigns.plone.laptop import Trial
from tests.campaigns.plone.origins import ORIGINS, Origin
from tests.campaigns.plone.site import Site
from tests.campaigns.systemd.manual import MOVING, PLONE
from tests.support.manual import read_blocks

CREATE = read_blocks(PLONE, "Create the database")[0].splitlines()[0]
FIRST_IMPORT, LAST_IMPORT, VERIFY = map(str.strip, read_blocks(MOVING, "Move in"))
(EXPORT,) = map(str.strip, read_blocks(MOVING, "Go back"))
(URI,) = re.findall(r"RAFTSTORAGE_URI=(.+)", *read_blocks(PLONE, "Select the storage"))
NODES = re.compile(r"node-1:7441[\w:,-]*|\$nodes")
FILLER_RECORD_BYTES, FILLER_RECORDS_PER_COMMIT = 1000, 100


@contextmanager
def timed(label: str) -> Iterator[None]:
    """Print the duration of the block, and the CPU time of the processes that ended in it."""

    def read_cpu_seconds() -> float:
        return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    began, cpu = time.monotonic(), read_cpu_seconds()
    yield
    used = read_cpu_seconds() - cpu
    print(f"{label}: {time.monotonic() - began:.1f} s" + f" ({used:.1f} s of CPU)" * bool(used), flush=True)


def add_filler(origin: Origin, directory: Path, records: int, rng: random.Random) -> None:
    """Add objects that Plone never reads, to show how the downtime grows with the database."""
    with closing(ZODB.DB(ZODB.config.storageFromString(origin.section.format(var=directory)))) as db:
        for number in range(records // FILLER_RECORDS_PER_COMMIT):
            with db.transaction() as connection:
                root = connection.root()
                batch = [
                    PersistentList([rng.randbytes(FILLER_RECORD_BYTES)]) for _ in range(FILLER_RECORDS_PER_COMMIT)
                ]
                root["filler"] = PersistentList([number, root.get("filler"), *batch])


class Story:
    """The stages of one move. Each stage starts and ends with a running site and idle editors."""

    def __init__(self, origin: Origin, site: Site, cluster: LocalCluster, saves: int, seed: int) -> None:
        self._origin = origin
        self._site = site
        self._cluster = cluster
        self._saves = saves
        self._editors = Editors(site.urls, seed)

    def run(self) -> None:
        self._editors.create_folder()
        for stage in (self.edit, self.move_in, self.kill_leader, self.restore, self.pack, self.move_back):
            stage()
            self._editors.check_site()
            print(f"== {stage.__name__}: all {len(self._editors.items)} items are as saved", flush=True)
        saves = self._editors.saves
        print(f"{len(saves)} saves, no failed request, slowest save {max(saves):.1f} s", flush=True)

    def edit(self) -> None:
        with self._editors.editing():
            self._editors.wait_for_saves(self._saves)

    def move_in(self) -> None:
        with self._editors.editing():
            self._run(CREATE)
            self._run(FIRST_IMPORT)
            self._run(FIRST_IMPORT)
            self._editors.wait_for_saves(self._saves)
        began = time.monotonic()
        self._site.stop()
        self._origin.stop()
        self._run(LAST_IMPORT)
        self._run(VERIFY)
        self._site.use_raftstorage()
        with timed("starting Plone"):
            self._site.start(NODES.sub(self._cluster.addresses, URI))
        print(f"downtime of the move: {time.monotonic() - began:.1f} s", flush=True)

    def kill_leader(self) -> None:
        with self._editors.editing():
            self._editors.wait_for_saves(self._saves // 2)
            self._cluster.kill(leader := self._cluster.leader(60))
            self._editors.wait_for_saves(self._saves)
            self._cluster.start(leader)

    def restore(self) -> None:
        items, moment = dict(self._editors.items), datetime.now(UTC).isoformat()
        self.edit()
        assert self._editors.items != items
        with self._editors.visiting():
            self._run("raftstorage backup backup --cluster node-1:7441/shop")
            self._run(f"raftstorage restore backup --at {moment} --cluster node-1:7441/shop --in-place --yes")
        self._editors.items = items

    def pack(self) -> None:
        moment = datetime.now(UTC).isoformat()
        with self._editors.editing():
            self._editors.wait_for_saves(self._saves // 2)
            self._run("raftstorage backup backup --cluster node-1:7441/shop")
            self._run(f"raftstorage pack node-1:7441/shop --time {moment}")

    def move_back(self) -> None:
        began = time.monotonic()
        self._site.stop()
        self._run(EXPORT)
        self._cluster.stop_all()
        self._origin.start()
        self._site.generate(self._origin.section)
        with timed("starting Plone"):
            self._site.start()
        print(f"downtime of the way back: {time.monotonic() - began:.1f} s", flush=True)
        self._editors.check_site()
        self.edit()

    def _run(self, command: str) -> None:
        """Run a command of the manual in a shell. It must exit with status 0."""
        script = f"""
            raftstorage() {{ "$PYTHON" -m raftstorage "$@"; }}
            {self._origin.variable}
            {NODES.sub(self._cluster.addresses, command)}
        """
        environment = os.environ | {"PYTHON": sys.executable}
        with timed(f"$ {command}"):
            subprocess.run(["sh", "-c", script], cwd=self._origin.directory, env=environment, check=True)


def main(
    directory: Path,
    origin: Annotated[list[str] | None, typer.Option(help="laptop, zeo or relstorage. Default: all.")] = None,
    saves: Annotated[int, typer.Option(help="Saves in each stage.")] = 20,
    filler: Annotated[int, typer.Option(help="Additional objects of 1 KB in the database.")] = 0,
    seed: int = 1,
) -> None:
    for name in origin or ("laptop", *ORIGINS):
        print(f"==== {name}", flush=True)
        base = directory.resolve() / name
        base.mkdir(parents=True)
        if name == "laptop":
            Trial(base, saves, seed).run()
            continue
        with ORIGINS[name](base) as old, LocalCluster(3, base / "cluster") as cluster, Site(base) as site:
            site.generate(old.section)
            site.create()
            add_filler(old, base, filler, random.Random(seed))
            site.start()
            Story(old, site, cluster, saves, seed).run()


if __name__ == "__main__":
    run(main)
