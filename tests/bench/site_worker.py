"""The functions that `site_work` runs in its Zope processes, which may import an earlier release."""

from __future__ import annotations

import os
import random
import tempfile
import threading
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import raftstorage.client
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.ops.bench.postgresql import open_relstorage, postgresql_server
from raftstorage.ops.bench.zeo import zeo_server
from raftstorage.ops.local import LocalCluster
from ZEO.asyncio.client import ClientRunner
from ZEO.ClientStorage import ClientStorage as ZeoStorage

from tests.bench import plone_catalog, plone_editors
from tests.bench import plone_site as site
from tests.bench.delay import delayed, delayed_cluster, delayed_postgresql
from tests.bench.harness import cpu_seconds
from tests.bench.load_meter import LoadMeter

ZEO, RELSTORAGE = "ZEO", "RelStorage"
OBJECT_BYTES = 200
#: Each editor changes this number of pages in their own folder.
PAGES_PER_EDITOR = 4

_resources = ExitStack()
_meter = LoadMeter()
_texts: dict[int, str] = {}  # the original text of each page that editors change


class Server(NamedTuple):
    """A running server or cluster, and a directory for its clients' files. Any other `name` is RaftStorage."""

    name: str
    address: Any
    pids: list[int]
    directory: str

    def open_storage(self, blob_dir: str = "", **options: Any) -> Any:
        """Open a client. RaftStorage has the settings of the Plone example, and `options`."""
        blob_dir = blob_dir or tempfile.mkdtemp(dir=self.directory)
        if self.name == ZEO:
            host, _, port = self.address.partition(":")
            return ZeoStorage((host, int(port)), blob_dir=blob_dir, cache_size=64 << 20)
        if self.name == RELSTORAGE:
            return open_relstorage(self.address, blob_dir)
        options |= {"consistency": "latest", "commit_first": True}
        return raftstorage.client.ClientStorage(self.address, blob_dir=blob_dir, **options)


def start_plone(directory: Path) -> Path:
    """Start Plone, and return the directory from which this process has imported RaftStorage."""
    from relstorage.adapters.postgresql.mover import PostgreSQLObjectMover

    _meter.count_as_blocking(ClientRunner, "load_before")
    _meter.count_as_blocking(PostgreSQLObjectMover, "load_current")
    plone_editors.start_plone(directory)
    with site.serve_from(site.open_site_file(directory)) as db, db.transaction() as connection:
        app = connection.root()["Application"]
        for number in range(site.FOLDERS * PAGES_PER_EDITOR):
            _texts[number] = app.unrestrictedTraverse(site.document_url(number)).text.raw
    return Path(raftstorage.client.__file__).parents[2]


def start_server(name: str, directory: Path, delay: float | None, **options: Any) -> Server:
    """Start a server with a copy of the site. Unless `delay` is None, every link passes through a proxy.

    `options` are for a `LocalCluster` without a delay.
    """
    work, earlier = _resources.enter_context(tempfile.TemporaryDirectory()), psutil.Process().children()
    start = _resources.enter_context
    if name == ZEO:
        address = start(zeo_server(Path(work)))
        address = address if delay is None else start(delayed(address, delay))
    elif name == RELSTORAGE:
        address = start(postgresql_server()).dsn if delay is None else start(delayed_postgresql(delay))
    else:
        cluster = LocalCluster(start_timeout=120, **options) if delay is None else delayed_cluster(delay)
        address = start(cluster).addresses
    server = Server(name, address, [each.pid for each in psutil.Process().children() if each not in earlier], work)
    with closing(server.open_storage()) as target:
        site.copy_site(directory, target)
    return server


def stop_servers() -> None:
    _resources.close()


# ---- without Plone ----------------------------------------------------------------------------------------------


def measure_commits(server: Server, count: int) -> float:
    """Return the CPU microseconds of client and servers for a transaction that changes one small object."""

    def commit(_number: int) -> None:
        with db.transaction() as connection:
            connection.root()["small"]["value"] = os.urandom(OBJECT_BYTES)

    with closing(ZODB.DB(server.open_storage(warm_start=False))) as db:
        with db.transaction() as connection:
            connection.root()["small"] = PersistentMapping()
        return _measure_cpu(server, commit, count)


def measure_loads(server: Server, count: int) -> float:
    """Return the CPU microseconds of client and servers for loading an uncached object without read-ahead."""
    with closing(ZODB.DB(server.open_storage(warm_start=False))) as db, db.transaction() as connection:
        objects = [PersistentMapping(value=os.urandom(OBJECT_BYTES)) for _ in range(count + 1)]
        connection.root()["loaded"] = objects
    with closing(ZODB.DB(server.open_storage(read_ahead=0))) as db, db.transaction() as connection:
        return _measure_cpu(server, lambda number: connection._storage.load(objects[number]._p_oid), count)


def _measure_cpu(server: Server, work: Any, count: int) -> float:
    work(count)  # opens the connections, and so starts PostgreSQL's processes for them
    children = (each.pid for pid in server.pids for each in psutil.Process(pid).children())
    began = _read_cpu_seconds([os.getpid(), *server.pids, *children])
    for number in range(count):
        work(number)
    return 1e6 * sum(seconds - began[pid] for pid, seconds in _read_cpu_seconds(began).items()) / count


def _read_cpu_seconds(pids: Any) -> dict[int, float]:
    found = {}
    for pid in pids:
        with suppress(OSError):  # a process of PostgreSQL has exited
            found[pid] = cpu_seconds(pid)
    return found


# ---- with Plone -------------------------------------------------------------------------------------------------


def select_server(server: Server, threads: int) -> None:
    plone_editors.select_storage(server.name, server.open_storage, threads, "")


def edit_page(folder: int, application: Any) -> plone_editors.Request:
    """Replace the last sentence of a page."""
    rng = random.Random()
    number = folder + site.FOLDERS * rng.randrange(PAGES_PER_EDITOR)
    body = {"text": f"{_texts[number]}<p>{site.make_text(rng, 10)}</p>"}
    return plone_editors.save(site.document_url(number), body, "PATCH", application)


def run_editors(name: str, edit: Any, folders: range, seconds: float) -> tuple[plone_editors.Result, float]:
    """Run an editor for each of `folders`. Return their requests, and the number of blocking loads."""
    variant = name if name in (ZEO, RELSTORAGE) else plone_editors.MIDDLEWARE
    load, done = plone_editors.Load("", (), 1, len(folders), len(folders)), threading.Event()
    _meter.figures.clear()
    threading.Timer(seconds, done.set).start()
    return plone_editors.run_users(load, variant, folders, None, done, edit), _meter.figures["blocking loads"]


def check_site(server: Server) -> str:
    with site.serve_from(server.open_storage()) as db:
        trees, answers = plone_catalog.check_trees(db), plone_catalog.compare_with_rebuilt_catalog(db)
        relations = plone_catalog.compare_with_rebuilt_relations(db)
    return (
        f"{trees:,} trees are intact. {answers:,} answers of the catalog, and {relations:,} of the relation "
        "catalog, equal those of rebuilt catalogs."
    )
