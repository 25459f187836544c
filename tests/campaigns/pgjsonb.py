"""Imports from the real zodb-pgjsonb, with and without history: `python -m tests.campaigns.pgjsonb`.

Needs Python 3.12, PostgreSQL, and `pip install zodb-pgjsonb 'psycopg[binary]' RelStorage psycopg2-binary`.
After each import, the application must see the same pages, blobs and empty BTrees in both databases.
"""

from __future__ import annotations

import random
import tempfile
from contextlib import closing
from pathlib import Path

import psycopg
import typer
import ZODB.config
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.bench.postgresql import postgresql_server
from raftstorage.ops.local import LocalCluster

from tests.support.commands import run_command
from tests.support.edited_sites import edit_site, read_site, undo_last


def move_site(section: str, directory: Path, addresses: str, rng: random.Random) -> None:
    def import_and_compare(name: str, *options: str) -> None:
        address = f"{addresses}/{directory.name}-{name}"
        Catalog(addresses).create(f"{directory.name}-{name}", if_missing=True)
        result = run_command("import", "old.conf", "--cluster", address, *options, timeout=120, cwd=directory)
        print(directory.name, name, *options, result.stdout, result.stderr, flush=True)
        assert result.returncode == 0 and all(each.startswith("note:") for each in result.stderr.splitlines())
        with closing(ZODB.DB(ClientStorage(address, read_only=True, blob_dir=str(directory / name)))) as copy:
            assert read_site(copy) == read_site(db)

    directory.mkdir()
    (directory / "old.conf").write_text(section)
    with closing(ZODB.DB(ZODB.config.storageFromString(section))) as db:
        edit_site(db, rng, 80, keys=60)
        if db.supportsUndo():
            edit_site(db, rng, 1, keys=1 << 60)  # the undo deletes this new page's objects
            undo_last(db)
        import_and_compare("whole")
        for options in ((), ("--verify",)):
            edit_site(db, rng, 20, keys=60)
            import_and_compare("whole", *options)
        import_and_compare("current", "--current")
        db.pack()
        import_and_compare("packed", "--verify")


def main(seed: int = 1) -> None:
    with (
        tempfile.TemporaryDirectory() as base,
        postgresql_server() as server,
        LocalCluster(1, start_timeout=120) as cluster,
    ):
        for name, keeps_history in (("history", True), ("historyfree", False)):
            with psycopg.connect(server.dsn, autocommit=True) as connection:
                connection.execute(f"CREATE DATABASE {name} ENCODING UTF8 TEMPLATE template0")
            keys = f"dsn {server.dsn} dbname={name}\nhistory-preserving {keeps_history}"
            section = f"%import zodb_pgjsonb\n<pgjsonb>\n{keys}\n</pgjsonb>\n"
            move_site(section, Path(base, name), cluster.addresses, random.Random(seed))
    print("every copy was whole")


if __name__ == "__main__":
    typer.run(main)
