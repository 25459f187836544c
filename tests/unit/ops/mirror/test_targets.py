"""Which targets a mirror accepts, how it protects them, and which of their changes it survives."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg2
import pytest
from raftstorage.ops.cli import app
from raftstorage.ops.mirror.job import MAX_ATTEMPTS, MirrorJob
from raftstorage.ops.mirror.schema import METADATA, OBJECTS
from raftstorage.ops.mirror.target import Target, open_target
from raftstorage.ops.output.errors import CommandError
from typer.testing import CliRunner

from tests.support.mirror_records import pack, read_values, record, write
from tests.support.mirrors import connect, query, update_mirror

pytestmark = pytest.mark.integration

VALUES = {0: "root", 1: "page"}
VIEWER = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1])
print(connection.execute("SELECT count(*) FROM objects").fetchall(), flush=True)
sys.stdin.read()
connection.close()
"""


def follow(source, target, report=print):
    """Return the rounds of a follower, which runs only inside `next`."""
    return closing(MirrorJob(source, target, 30, report).run(follows=True))


def create_blog(source):
    assert CliRunner().invoke(app, ["database", "create", "blog", "--cluster", source]).exit_code == 0
    write(f"{source}/blog", {0: record("blog")})
    return f"{source}/blog"


# ---- both ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "statement",
    [
        "CREATE TABLE orders AS SELECT 1 AS format",
        "CREATE TABLE mirror_state AS SELECT 1 AS format",
        "CREATE VIEW objects AS SELECT 1 AS format",
    ],
)
def test_other_tables_are_refused(source, target, statement):
    query(target, statement)
    name = statement.split()[2]
    with pytest.raises(CommandError, match=f"{name}. Nothing was changed"):
        update_mirror(source, target)
    assert query(target, f"SELECT * FROM {name}") == [(1,)]  # noqa: S608


def test_a_later_format_is_refused(source, target):
    with follow(source, target) as rounds:
        next(rounds)
        query(target, "UPDATE mirror_state SET format = format + 1")
        with pytest.raises(CommandError, match="another program or release"):
            next(rounds)


@pytest.mark.parametrize("lost", [list(METADATA.tables), ["mirror_state"], ["mirror_refs"], []], ids=str)
def test_a_follower_survives_the_loss_of_its_tables(source, target, lost):
    cascade = " CASCADE" * target.startswith("postgresql://")
    with follow(source, target) as rounds:
        next(rounds)
        query(target, "CREATE TABLE saved AS SELECT * FROM reachable")
        query(target, *[f"DROP TABLE {name}{cascade}" for name in lost] or ["DELETE FROM mirror_state"])
        write(source, {2: record("new")})
        next(rounds)
    assert read_values(target) == VALUES | {2: "new"}
    assert read_values(target, "reachable") == read_values(target, "saved") == VALUES


def test_unusable_targets_are_reported_without_a_password(source, tmp_path, nobody, create_postgresql):
    (other := tmp_path / "Data.fs").write_bytes(content := b"FS30" + bytes(5000))
    for target, reason in [
        (str(other), "not a database"),
        (str(tmp_path), "not a regular file"),
        (f"{tmp_path}/missing/m.sqlite", "No such file"),
        (f"postgresql://ann:hunter2@{nobody}/shop", "refused"),
        (f"postgresql://ann@{nobody}/shop?password=hunter2", "refused"),
        (f"postgresql://ann:hunter2%zz@{nobody}/shop", "invalid"),
        (create_postgresql("LATIN1"), "Use UTF8"),
        (create_postgresql() + "&options=-csearch_path%3Dmissing", "Create the schema"),
    ]:
        result = CliRunner().invoke(app, ["mirror", target, "--cluster", source, "--follow"])
        assert result.exit_code and reason in result.output and "hunter2" not in result.output
    assert other.read_bytes() == content


@pytest.mark.parametrize(
    "words",
    [
        "mirror host=db password=hunter2",
        "mirror password= hunter2",
        "mirror host=db password = hunter2 dbname=shop",
        "mirror site.sqlite postgresql://ann:hunter2@db/shop",
        "import host=db dbname=shop password=hunter2",
        "postgresql://ann:hunter2@db/shop",
    ],
)
def test_a_usage_error_has_no_password(words):
    result = CliRunner().invoke(app, words.split())
    assert result.exit_code == 2 and "***" in result.output and "hunter2" not in result.output


# ---- SQLite -------------------------------------------------------------------------------------------------


@pytest.fixture
def working_directory(tmp_path, monkeypatch):
    (directory := tmp_path / "work").mkdir()
    monkeypatch.chdir(directory)
    return directory


def test_a_connection_string_never_becomes_a_file(source, working_directory):
    for target in [
        "host=db dbname=reports", "service=reports", " dbname = reports", "host=/run/postgresql password=hunter2",
        "postgresql:/ann:hunter2@db/shop", "postgresql//ann:hunter2@db/shop", "postgresql/ann:a/hunter2@db",
        "postgres//db/shop", "postgresql:shop", "POSTGRESQL://db/shop", "postgresql+psycopg2://ann:hunter2@db/shop",
        "'postgresql://ann:hunter2@db/shop'", "ann:hunter2@db/shop", "ann@db", "mysql://ann:hunter2@db/shop",
        "node-1:7441", "[::1]:5432/shop", "sqlite:site.db", "sqlite:///site.db", "file:site.db", ":memory:", "-",
    ]:  # fmt: skip
        result = CliRunner().invoke(app, ["mirror", "--cluster", source, "--", target])
        assert result.exit_code == 2 and "put ./ before it" in result.output and "hunter2" not in result.output
    assert list(working_directory.iterdir()) == []


def test_other_names_are_files(working_directory, monkeypatch):
    monkeypatch.setenv("HOME", str(working_directory))
    for target in ["./host=db password=x", "./-", "./a:b@c", "site-10:00.sqlite", "my site", "~/home.sqlite"]:
        with open_target(target, bool):
            assert query(os.path.join(".", target.removeprefix("~/")), "SELECT * FROM objects") == []  # noqa: PTH118


@pytest.mark.parametrize("is_link", [False, True])
@pytest.mark.parametrize(
    "statements",
    [[], ["VACUUM"], ["CREATE VIEW mine AS SELECT * FROM objects"], ["PRAGMA journal_mode = WAL", "VACUUM"]],
    ids=str,
)
def test_a_prepared_file_is_hidden_but_a_later_choice_stays(source, working_directory, statements, is_link):
    (file := Path("m.sqlite")).touch()
    file.chmod(0o664)
    Path("link").symlink_to(file)
    target = "link" if is_link else file.name
    with closing(connect(file.name)) as viewer, follow(source, target) as rounds:
        for statement in statements:
            viewer.execute(statement)
        next(rounds)
        modes = {each.name: each.stat().st_mode & 0o777 for each in working_directory.glob("m.*")}
        assert modes == dict.fromkeys(["m.sqlite", "m.sqlite-wal", "m.sqlite-shm"], 0o660)
    file.chmod(0o644)
    update_mirror(source, target)
    assert file.stat().st_mode & 0o777 == 0o644


def test_a_file_that_cannot_be_hidden_is_refused(source, tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError

    (file := tmp_path / "m.sqlite").touch()
    file.chmod(0o666)
    with monkeypatch.context() as patch, pytest.raises(CommandError, match="chmod o="):
        patch.setattr(Path, "chmod", refuse)  # a mock of another account's file
        patch.setattr(os, "geteuid", lambda: file.stat().st_uid + 1)
        update_mirror(source, str(file))
    assert file.stat().st_size == 0


def test_a_file_without_a_write_ahead_log_survives_a_pack(source, tmp_path):
    write(source, {number: record(number) for number in range(2, 2500)})
    update_mirror(source, target := str(tmp_path / "m.sqlite"))
    query(target, "PRAGMA journal_mode = DELETE")
    pack(source)
    update_mirror(source, target)
    assert (read_values(target), query(target, "PRAGMA journal_mode")) == (VALUES, [("delete",)])


@contextmanager
def open_viewer(target):
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-Sc", VIEWER, target], stdin=pipe, stdout=pipe) as viewer:
        assert viewer.stdout.readline()
        yield viewer


@pytest.mark.parametrize("statements", [[], ["CREATE VIEW mine AS SELECT * FROM objects"]], ids=str)
def test_a_file_can_be_deleted_beside_a_viewer(source, tmp_path, statements):
    update_mirror(source, target := str(tmp_path / "m.sqlite"))
    with open_viewer(target) as viewer:
        write(source, {number: record(number) for number in range(2, 300)})
        update_mirror(source, target)
        Path(target).unlink()
        if statements:
            query(target, *statements)
        with follow(source, target) as rounds:
            assert next(rounds).transactions == 2
            viewer.communicate()  # the last connection to a file deletes its log
            write(source, {1: record("edited")})
            next(rounds)
            assert read_values(target, "reachable") == {0: "root", 1: "edited"}
    assert query(target, "PRAGMA integrity_check") == [("ok",)]


# ---- PostgreSQL ---------------------------------------------------------------------------------------------


def test_a_follower_survives_a_switchover_that_loses_commits(source, replicated_postgresql):
    server, failures = replicated_postgresql, []

    def promote_after_a_failure(message):
        failures.append(message)
        if "read-only" in message or "hot standby" in message:
            server.promote_standby()

    with follow(source, server.url, promote_after_a_failure) as rounds:
        next(rounds)
        server.detach_standby()
        write(source, {1: record("lost by PostgreSQL")})
        next(rounds)
        server.kill_primary()
        write(source, {2: record("new")})
        next(rounds)
    assert read_values(server.url) == {0: "root", 1: "lost by PostgreSQL", 2: "new"}
    assert failures


def test_a_follower_retries_in_its_first_round(source, create_postgresql, monkeypatch):
    """The server becomes read-only after each connection, as behind a pooler."""
    target, load_progress, attempts = create_postgresql(), Target.load_progress, []

    def demote(self):
        attempts.append(None)
        if len(attempts) <= 2 * MAX_ATTEMPTS:
            with self._connection.begin():
                self._connection.exec_driver_sql("SET default_transaction_read_only = on")
        load_progress(self)

    monkeypatch.setattr(Target, "load_progress", demote)
    with follow(source, target) as rounds:
        next(rounds)
    assert read_values(target) == VALUES


def test_the_tables_of_an_extension_are_ignored(source, create_postgresql):
    target = create_postgresql()
    query(target, "CREATE TABLE spatial_ref_sys ()", "ALTER EXTENSION plpgsql ADD TABLE spatial_ref_sys")
    update_mirror(source, target + "\n")
    assert read_values(target) == VALUES


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"First": "shop"}),
        ({"public": "shop"}, {"public": "shop"}),
        ({"public": "blog"}, {"First": "shop", "public": "blog"}),
        ({"First": "blog", "public": "shop"}, {"First": "blog", "public": "shop"}),
        ({"First": "blog"}, {"First": "blog"}),
    ],
    ids=str,
)
def test_the_search_path_selects_the_mirror(source, create_postgresql, before, after):
    def select(*schemas):
        return f"{target}&options=-csearch_path%3D" + ",".join(f"%22{each}%22" for each in schemas)

    target, sources = create_postgresql(), {"shop": source, "blog": create_blog(source)}
    query(target, 'CREATE SCHEMA "First"')
    for schema, name in before.items():
        update_mirror(sources[name], select(schema))
    write(source, {0: record("shop")})
    if "shop" in after.values():
        update_mirror(source, select("First", "public"))
    else:
        with pytest.raises(CommandError, match="mirrors another database"):
            update_mirror(source, select("First", "public"))
    schemas = query(target, "SELECT schemaname FROM pg_tables WHERE tablename = 'mirror_state'")
    assert {schema: read_values(select(schema))[0] for (schema,) in schemas} == after


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize(
    "scope", ["ALL TABLES", "ALL TABLES WITH (publish = 'insert')", "TABLES IN SCHEMA public"]
)
def test_a_publication_of_all_tables_gets_no_row(source, create_postgresql, scope, exists):
    target = create_postgresql()
    if "SCHEMA" in scope and int(query(target, "SHOW server_version_num")[0][0]) < 15_0000:
        pytest.skip("needs PostgreSQL 15")
    with follow(source, target) as rounds:
        if exists:
            next(rounds)
        query(target, f"CREATE PUBLICATION changes FOR {scope}")
        write(source, {1: record("secret")})
        with pytest.raises(CommandError, match=r"publication changes .* a database of its own"):
            next(rounds)
    if exists:
        assert read_values(target) == VALUES
    else:
        assert query(target, "SELECT * FROM pg_publication_tables") == []


def test_a_publication_that_names_a_table_is_a_choice(source, create_postgresql):
    update_mirror(source, target := create_postgresql())
    query(target, "CREATE PUBLICATION changes FOR TABLE mirror_objects")
    write(source, {1: record("edited")})
    update_mirror(source, target)
    assert read_values(target)[1] == "edited"


def build_row(number, tid):
    return {"oid": f"{number:016x}", "generation": 0, "tid": tid, "size": 0}


def test_ids_compare_as_numbers_in_danish(create_postgresql):
    try:
        target = create_postgresql(options="LOCALE_PROVIDER icu ICU_LOCALE 'da'")
    except psycopg2.Error as error:
        pytest.skip(str(error))
    older, newer = "040daa0000000000", "040dab0000000000"
    assert query(target, f"SELECT '{older}' > '{newer}'") == [(True,)]
    with open_target(target, bool) as mirror:
        mirror.load_progress()
        mirror.insert(OBJECTS, [build_row(1, older), build_row(2, newer)])
        mirror.delete_objects([number.to_bytes(8) for number in (1, 2)], until=bytes.fromhex(older))
        mirror.commit(mirror.progress)
    assert query(target, "SELECT tid FROM objects") == [(newer,)]


def test_a_batch_scans_no_table_that_lacks_statistics(create_postgresql):
    target = create_postgresql()
    with open_target(target, bool) as mirror:
        oids = "lpad(to_hex(number), 16, '0')"
        numbers = "FROM generate_series(1, 20000) AS number"
        query(
            target,
            f"INSERT INTO mirror_objects (oid, generation, tid, size) SELECT {oids}, 0, '', 0 {numbers}",
            f"INSERT INTO mirror_refs SELECT {oids}, {oids}, 0 {numbers}",
        )
        mirror.load_progress()
        counts = "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables"
        mirror.delete_objects([number.to_bytes(8) for number in range(1000)])
        assert 2000 < mirror._connection.exec_driver_sql(counts).scalar() < 10_000
