"""Times the last import of a move, with --verify, in two releases: `python -m tests.campaigns.moves.downtime OLD`.

OLD is the Python interpreter of the earlier release. Needs PostgreSQL. The site is synthetic: a transaction has 20
objects of 1 KB, and every tenth has a blob. Ten transactions are new. The times are medians, and exclude the start
of Python.
"""

from __future__ import annotations

import random
import tempfile
import time
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path
from statistics import median
from typing import Annotated, Any

import psycopg2
import typer
import ZODB.config
from persistent.list import PersistentList
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.bench.postgresql import postgresql_server
from raftstorage.ops.local import LocalCluster
from ZODB.blob import Blob

from tests.bench.delay import calibrate, delayed
from tests.campaigns.moves.commands import Release

OBJECTS_PER_TRANSACTION = 20
PROXY_PORT = 5434  # only the name of a socket file
RELSTORAGE = """%import relstorage
<relstorage>
keep-history {}
shared-blob-dir false
blob-dir {}
<postgresql>
dsn {}
</postgresql>
</relstorage>"""


def add_transactions(db: Any, count: int) -> None:
    rng = random.Random(count)
    for number in range(count):
        with db.transaction() as connection:
            objects = [PersistentList([rng.randbytes(1000)]) for _ in range(OBJECTS_PER_TRANSACTION)]
            blob = None if number % 10 else Blob(rng.randbytes(50_000))
            connection.root.head = PersistentList([connection.root().get("head"), blob, *objects])


def measure(
    base: Path, db: Any, sources: dict[str, str], releases: dict[str, Release], addresses: str, runs: int
) -> None:
    def run_import(side: str, arguments: str) -> tuple[float, float]:
        started, address = time.perf_counter(), f"{addresses}/{base.name}-{side}"
        result = releases[side].run(base / side, "import", *arguments.split(), "--cluster", address)
        assert result.status == 0, result.errors
        return time.perf_counter() - started, result.cpu_seconds

    for side in releases:
        Catalog(addresses).create(f"{base.name}-{side}")
        run_import(side, f"{next(iter(sources.values()))} --no-verify")
    for label, source in sources.items():
        times: dict[str, list[tuple[float, float]]] = {side: [] for side in releases}
        for number in range(runs):
            add_transactions(db, 10)
            for side in sorted(releases, reverse=bool(number % 2)):
                times[side].append(run_import(side, f"{source} --verify"))
        (old, old_cpu), (new, new_cpu) = (map(median, zip(*each, strict=True)) for each in times.values())
        ratios = f"ratio {new / old:.2f} (the command's CPU time: {new_cpu / old_cpu:.2f})"
        print(f"{base.name}, {label}: {old:.2f} s -> {new:.2f} s, {ratios}", flush=True)


def main(
    old: str,
    objects: Annotated[list[int] | None, typer.Option(help="Default: 4000 and 16000.")] = None,
    runs: int = 3,
) -> None:
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        dsn = stack.enter_context(postgresql_server()).dsn
        settings = psycopg2.extensions.parse_dsn(dsn)
        prefix = f"{settings['host']}/.s.PGSQL."
        stack.enter_context(delayed(f"{prefix}{settings['port']}", calibrate(0.001), f"{prefix}{PROXY_PORT}"))
        addresses = stack.enter_context(LocalCluster(1, start_timeout=120)).addresses
        releases = {"old": stack.enter_context(Release(old)), "new": stack.enter_context(Release())}
        admin = stack.enter_context(closing(psycopg2.connect(dsn)))
        admin.autocommit = True
        for size, kind in product(objects or (4000, 16000), ("file", "historyfree", "history")):
            base, has_history = Path(directory, f"{kind}{size}"), kind == "history"
            near = f"{dsn} dbname={base.name}"
            for side in releases:
                (base / side).mkdir(parents=True)
                (base / side / "Data.fs").symlink_to(base / "Data.fs")  # each release has its own receipt
                for name, each in (("near", near), ("far", f"{near} port={PROXY_PORT}")):
                    (base / side / f"{name}.conf").write_text(RELSTORAGE.format(has_history, "cache", each))
            if kind == "file":
                db = ZODB.DB(f"{base}/Data.fs", blob_dir=f"{base}/blobs")
                sources = {"plain path": "Data.fs --blob-dir ../blobs"}
            else:
                admin.cursor().execute(f"CREATE DATABASE {base.name}")
                db = ZODB.DB(ZODB.config.storageFromString(RELSTORAGE.format(has_history, base / "cache", near)))
                sources = {"local": "near.conf", "1 ms": "far.conf"}
            with closing(db):
                add_transactions(db, size // OBJECTS_PER_TRANSACTION)
                measure(base, db, sources, releases, addresses, runs)


if __name__ == "__main__":
    typer.run(main)
