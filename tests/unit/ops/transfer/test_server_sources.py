"""Imports from real PostgreSQL and ZEO servers."""

from contextlib import ExitStack, closing
from pathlib import Path
from select import select
from uuid import uuid4

import pytest
import ZODB.config
from raftstorage.client import ClientStorage
from raftstorage.ops.bench.postgresql import PostgresqlUnavailable, postgresql_server
from raftstorage.ops.cli import app
from raftstorage.ops.transfer import importer
from raftstorage.ops.transfer.resume import ResumeCheck
from typer.testing import CliRunner
from ZODB.blob import Blob

from tests.support.polling import wait_for

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def postgresql():
    with ExitStack() as stack:
        try:
            yield stack.enter_context(postgresql_server(has_standby=False)).dsn
        except PostgresqlUnavailable as error:
            pytest.skip(str(error))


def connect(dsn):
    return closing(pytest.importorskip("psycopg2").connect(dsn))


def execute(dsn, statement):
    with connect(dsn) as connection:
        connection.autocommit = True
        connection.cursor().execute(statement)


@pytest.fixture
def dsn(postgresql):
    execute(postgresql, f"CREATE DATABASE {(name := f'site_{uuid4().hex}')}")
    return f"{postgresql} dbname={name}"


def make_section(tmp_path, dsn, keeps_history=True):
    """Return the ZConfig section of a RelStorage with an empty blob cache. Without `dsn`, it uses SQLite."""
    adapter, setting = ("postgresql", f"dsn {dsn}") if dsn else ("sqlite3", f"data-dir {tmp_path}/sqlite")
    return (
        f"%import relstorage\n<relstorage>\nkeep-history {keeps_history}\nblob-dir {tmp_path}/{uuid4()}\n"
        f"shared-blob-dir false\n<{adapter}>\n{setting}\n</{adapter}>\n</relstorage>\n"
    )


def add_blob(section, data):
    with closing(ZODB.DB(ZODB.config.storageFromString(section))) as db, db.transaction() as connection:
        connection.root()[data] = Blob(data)


def read_blobs(address, tmp_path):
    storage = ClientStorage(address, blob_dir=tmp_path / "copied", read_only=True)
    with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
        return [Path(blob.committed()).read_bytes() for blob in connection.root().values()]


def import_and_verify(source, address):
    result = CliRunner().invoke(app, ["import", source, "--cluster", address, "--verify"])
    assert result.exit_code == 0, (result.output, result.exception)
    return result.output


@pytest.mark.parametrize("keeps_history", [True, False])
def test_an_import_keeps_its_snapshot_despite_an_idle_timeout(
    dsn, keeps_history, tmp_path, config, db_address, monkeypatch
):
    """Before each read of the whole copy, the application commits, and the server ends another idle session."""

    def delay(function):
        def delayed(*arguments):
            add_blob(application, uuid4().bytes)
            with connect(strict) as idle:
                idle.cursor().execute("SELECT 1")
                wait_for(lambda: select([idle], [], [], 0)[0], "the timeout")
            return function(*arguments)

        return delayed

    strict = f"{dsn} options='-c idle_in_transaction_session_timeout=1000'"
    add_blob(application := make_section(tmp_path, dsn, keeps_history), b"first")
    monkeypatch.setattr(importer, "cross_check", delay(importer.cross_check))
    monkeypatch.setattr(ResumeCheck, "recover_findings", delay(ResumeCheck.recover_findings))
    for count in (1, 2):
        assert "all equal" in import_and_verify(config(make_section(tmp_path, strict, keeps_history)), db_address)
        assert len(read_blobs(db_address, tmp_path)) == count


@pytest.mark.parametrize("served", ["postgresql", "sqlite", "file"])
def test_an_import_through_zeo_copies_blobs_and_claims_only_what_it_compared(
    served, tmp_path, config, db_address, request
):
    section = make_section(tmp_path, request.getfixturevalue("dsn") if served == "postgresql" else "")
    if served == "file":
        section = f"<filestorage>\npath {tmp_path}/Data.fs\nblob-dir {tmp_path}/blobs\n</filestorage>\n"
    add_blob(section, b"first")
    (host, port), stop = pytest.importorskip("ZEO").server(storage_conf=section)
    request.addfinalizer(stop)
    client = f"%import ZEO\n<clientstorage>\nserver {host}:{port}\nblob-dir {tmp_path}/cache\n</clientstorage>\n"
    output = import_and_verify(config(client), db_address)
    assert ("the current objects are equal" if served == "file" else "all equal") in output
    assert read_blobs(db_address, tmp_path) == [b"first"]
