"""A default pack keeps the objects that another database's unfinished copy has yet to refer to."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.storage.commit import restore
from raftstorage.ops.cli import app
from typer.testing import CliRunner
from ZODB.FileStorage import FileStorage
from ZODB.POSException import POSKeyError
from ZODB.serialize import referencesf
from ZODB.utils import p64

from tests.support.in_process import start_nodes
from tests.unit.node.databases import Hosting, write

pytestmark = pytest.mark.integration

#: In the default database, only the last transaction of "shop" refers to LINKED, and nothing refers to GARBAGE.
LINKED, GARBAGE = p64(1), p64(2)
COPIES = ["import", "restore", "restore --all", "copyTransactionsFrom"]


class Interrupted(Exception):
    pass


def run(*words: object) -> str:
    done = CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with both databases as files, as single backups and as a backup set. None has the mark."""
    directory, databases = tmp_path_factory.mktemp("sources"), {}
    for name in ("1", "shop"):
        ZODB.DB(str(directory / f"{name}.fs"), databases=databases, database_name=name)
    with databases["1"].transaction() as connection:
        connection.add(PersistentMapping())
        connection.add(PersistentMapping())
    with databases["shop"].transaction("link") as connection:
        connection.root.page = connection.get_connection("1").get(LINKED)
    with start_nodes(directory / "nodes") as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["shop"])
        for name, db in databases.items():
            hosting.storage(name).copyTransactionsFrom(db.storage)
            db.close()
            run("backup", directory / name, "--cluster", f"{nodes.addresses}/{name}")
        run("backup", directory / "set", "--all", "--cluster", nodes.addresses)
    return directory


@pytest.fixture
def hosting(tmp_path: Path) -> Iterator[Hosting]:
    with start_nodes(tmp_path / "nodes") as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["shop"])
        yield hosting


@pytest.fixture
def copy(sources: Path, hosting: Hosting, monkeypatch: pytest.MonkeyPatch) -> Callable:
    """Copy both databases, or resume. `before_link` is called when only the link remains to be copied."""
    prepare = restore._prepare
    monkeypatch.setattr(restore, "WINDOW_TRANSACTIONS", 1)

    def copy_databases(how: str, before_link: Callable[[], object] = lambda: None, names=("1", "shop")) -> None:
        def prepare_after_call(cluster, transaction, *arguments):
            if transaction.description == b"link":
                before_link()
            return prepare(cluster, transaction, *arguments)

        monkeypatch.setattr(restore, "_prepare", prepare_after_call)
        if how == "restore --all":
            run("restore", sources / "set", "--all", "--cluster", hosting.addresses)
            return
        for name in names:
            if how == "copyTransactionsFrom":
                with closing(FileStorage(str(sources / f"{name}.fs"), read_only=True)) as source:
                    hosting.storage(name).copyTransactionsFrom(source)
            else:
                source = sources / (f"{name}.fs" if how == "import" else name)
                run(how, source, "--cluster", f"{hosting.addresses}/{name}")

    return copy_databases


def interrupt(copy: Callable, how: str) -> None:
    def fail() -> None:
        raise Interrupted

    with pytest.raises(Interrupted):
        copy(how, fail)


def list_kept(location: str) -> set[bytes]:
    kept = set()
    with closing(ClientStorage(location)) as storage:
        for oid in (LINKED, GARBAGE):
            try:
                storage.load(oid)
                kept.add(oid)
            except POSKeyError:
                pass
    return kept


def pack(location: str, how: str = "db.pack") -> set[bytes]:
    """Pack the default database, and return which of its two objects remain."""
    if how == "db.pack":
        with closing(ZODB.DB(ClientStorage(location))) as db:
            db.pack()
    elif how in ("zodbpack", "gc=True"):
        with closing(ClientStorage(location)) as storage:
            storage.pack(None, referencesf, gc=True if how == "gc=True" else None)
    else:
        run(*how.split(), "--days=0", "--cluster", location)
    return list_kept(location)


@pytest.mark.parametrize("how", COPIES)
def test_a_pack_beside_a_running_copy_keeps_everything_and_the_next_pack_collects(how, copy, hosting, caplog):
    kept = []
    copy(how, lambda: kept.append(pack(hosting.addresses)))
    assert kept == [{LINKED, GARBAGE}]
    assert "an import or restore into another database" in caplog.text
    assert pack(hosting.addresses) == {LINKED}


@pytest.mark.parametrize("how", COPIES)
@pytest.mark.parametrize("is_embedded", [False, True])
def test_no_default_pack_collects_after_an_interrupted_copy(how, is_embedded, copy, hosting):
    interrupt(copy, how)
    write(hosting.database(), later=True)  # a scheduled pack skips a copy until its first commit
    location = hosting.addresses
    directory = hosting.nodes.options[1].directory
    hosting.close()
    hosting.nodes.stop(1)
    if is_embedded:
        location = f"embedded:{directory}"
    else:
        hosting.nodes.start(1)
    for packer in ("pack", *["pack --scheduled"] * (not is_embedded), "db.pack", "zodbpack"):
        assert pack(location, packer) == {LINKED, GARBAGE}, packer


@pytest.mark.parametrize("way_out", ["resume", "end-copy", "drop", "gc=True", "pack --collect-in 1"])
def test_an_abandoned_copy_has_ways_out(way_out, copy, hosting, caplog):
    nodes = hosting.addresses
    interrupt(copy, "import")
    assert pack(nodes) == {LINKED, GARBAGE}
    assert "raftstorage status" in caplog.text and "shop" not in caplog.text
    packer = "db.pack"
    if way_out == "resume":
        copy("import", names=["shop"])
    elif way_out == "end-copy":
        assert f"raftstorage end-copy --cluster {nodes}/shop" in " ".join(run("status", nodes).split())
        run("end-copy", "--cluster", f"{nodes}/shop")
    elif way_out == "drop":
        hosting.catalog.drop("shop", force=True)
    else:
        packer = way_out
    assert pack(nodes, packer) == ({LINKED} if way_out == "resume" else set())
    assert "garbage was not collected" not in " ".join(run("status", nodes).split())
