"""What a mirror copies, refuses and survives. `test_model.py` compares its contents with a model."""

from __future__ import annotations

import json
import os
import pickle
import shutil
import signal
import time
import zlib
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Call
from raftstorage.ops.cli import app
from raftstorage.ops.mirror import job, writer
from raftstorage.ops.mirror.decoder import Decoder
from raftstorage.ops.mirror.target import Target
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import storage_pb2 as pb
from typer.testing import CliRunner
from ZODB.utils import p64, z64

from tests.support.commands import COMMAND, ForkedProcess
from tests.support.commits import commit
from tests.support.mirrors import query, update_mirror

pytestmark = pytest.mark.integration

CLASS = b"\x80\x03cshop\nItem\nq\x00."


def record(value=None, refers_to=(), pickled=None):
    """Return a record whose state is a dict with the value, and a list of references."""
    references = b"".join(b"C\x08" + p64(number) + b"Q" for number in refers_to)
    pickled = pickled or pickle.dumps(value, 3)[2:-1]
    return CLASS + b"\x80\x03}(X\x01\0\0\0v" + pickled + b"X\x01\0\0\0r](" + references + b"eu."


def write(source, records, **metadata):
    """Commit `{oid as a number: record}`."""
    with closing(ClientStorage(source)) as storage:
        changes = {}
        for number, data in records.items():
            changes[p64(number)] = storage.loadAt(p64(number), storage.lastTransaction())[1], data
        return commit(storage, changes, **metadata)


def pack(source):
    with closing(ClientStorage(source)) as storage:
        storage.pack(time.time() + 1, gc=True)


def read_values(target, view="objects"):
    rows = query(target, f"SELECT oid, CAST(state AS TEXT) FROM {view}")  # noqa: S608
    return {int(oid, 16): state and json.loads(state)["v"] for oid, state in rows}


def before_write(monkeypatch, number, action):
    """Call `action` once, before the mirror's writing statement with this number."""
    original, calls = Target._write, []

    def interrupt(*arguments):
        calls.append(None)
        if len(calls) == number:
            action()
        original(*arguments)

    monkeypatch.setattr(Target, "_write", interrupt)


@pytest.fixture
def source(nodes, monkeypatch):
    monkeypatch.setattr(job, "BACKOFF_SECONDS", (0, 0))
    monkeypatch.setattr(job, "POLL_SECONDS", 0)
    write(nodes.addresses, {0: record("root", [1]), 1: record("page")})
    return nodes.addresses


def test_the_command_makes_a_private_file_and_then_copies_only_changes(source, tmp_path):
    target = tmp_path / "m.sqlite"
    arguments = ["mirror", str(target), "--cluster", f"raftstorage://{source}"]
    assert CliRunner().invoke(app, arguments).output.startswith("copied 1 transaction;")
    assert target.stat().st_mode & 0o777 == 0o600
    tid = write(source, {1: record("\ud800")}, user="ann", description="a\0b").hex()
    output = CliRunner().invoke(app, arguments).output
    assert f"copied 1 transaction; the mirror is at {tid}" in output
    assert "1 object could not be read" in output
    assert query(str(target), "SELECT tid, user_name, description, size FROM transactions ORDER BY tid")[1] == (
        tid, "ann", "a\N{REPLACEMENT CHARACTER}b", len(record("\ud800"))
    )  # fmt: skip
    report = json.loads(CliRunner().invoke(app, [*arguments, "--json"]).stdout)
    assert report == {"tid": tid, "transactions": 0, "errors": 1}
    for (name,) in query(str(target), "SELECT oid FROM objects UNION SELECT tid FROM mirror"):
        assert CliRunner().invoke(app, ["show", name, "--cluster", source]).exit_code == 0
    with closing(ClientStorage(source)) as storage:
        listed = storage.cluster.read(Call("list_subscriptions", pb.ListSubscriptions()))
        assert not listed.subscriptions.subscriptions


def test_an_empty_file_becomes_private_but_a_mirror_that_was_opened_up_stays_so(source, tmp_path):
    (target := tmp_path / "m.sqlite").touch()
    for expected in (0o640, 0o644):
        target.chmod(0o644)
        update_mirror(source, str(target))
        assert target.stat().st_mode & 0o777 == expected


def test_no_record_stops_the_mirror_or_its_queries(source, target):
    doubling = []
    for _ in range(40):
        doubling = [doubling, doubling]
    bad = {
        2: record(doubling, [3]),
        3: record("\ud800", [4]),
        4: record(pickled=b"]" * 3000 + b"a" * 2999, refers_to=[5]),
        5: record(pickled=b"cm\0\nC\n)\x81}b", refers_to=[6]),
        6: b".encrypted",
    }
    good = {0: record("root", [2, 7]), 7: b".z" + zlib.compress(record("\\u0000", [1]))}
    write(source, bad | good)
    assert update_mirror(source, target).errors == len(bad)
    assert read_values(target, "reachable") == dict.fromkeys(bad) | {0: "root", 1: "page", 7: "\\u0000"}
    errors = dict(query(target, "SELECT oid, error FROM objects WHERE error IS NOT NULL"))
    assert "memory" in errors[p64(2).hex()]
    assert "references are unknown" in errors[p64(6).hex()]
    assert query(target, "SELECT class FROM objects WHERE state->>'v' = 'page'") == [("shop.Item",)]


def test_a_record_is_not_blamed_for_a_child_that_was_killed():
    with closing(Decoder()) as decoder:
        list(decoder.decode([record(1)]))
        os.kill(pid := decoder._child._process.pid, signal.SIGKILL)
        (content,) = decoder.decode([record(2)])
    assert (content.error, psutil.pid_exists(pid)) == (None, False)


def test_a_pack_removes_garbage_without_a_rebuild(source, target):
    write(source, {0: record("root")})
    messages = []
    update_mirror(source, target)
    assert (read_values(target, "reachable"), read_values(target)) == ({0: "root"}, {0: "root", 1: "page"})
    pack(source)
    write(source, {2: record("unreachable, but stored")})
    update_mirror(source, target, messages)
    assert (read_values(target), messages) == ({0: "root", 2: "unreachable, but stored"}, [])


def test_a_pack_beyond_the_mirror_causes_a_rebuild(source, target):
    update_mirror(source, target)
    write(source, {1: None})  # the root still refers to it, and the pack removes the deletion's record
    write(source, {0: record("new", [1])})
    pack(source)
    update_mirror(source, target)
    assert read_values(target) == {0: "new"}
    assert query(target, "SELECT count(packed) FROM mirror") == [(1,)]


def test_a_pack_during_a_run_causes_a_rebuild_that_keeps_views(source, target, monkeypatch):
    update_mirror(source, target)
    query(target, "CREATE VIEW mine AS SELECT * FROM objects")
    write(source, {1: None})  # the root still refers to it, and the pack removes the deletion's record
    write(source, {0: record("new", [1])})
    read_state = job._Round._require_same_database

    def pack_after_reading_the_state(self):
        monkeypatch.setattr(job._Round, "_require_same_database", read_state)
        pack(source)

    monkeypatch.setattr(job._Round, "_require_same_database", pack_after_reading_the_state)
    seen, messages = [], []
    before_write(monkeypatch, 9, lambda: seen.append(read_values(target, "mine")))
    update_mirror(source, target, messages)
    assert seen == [{0: "root", 1: "page"}]
    assert read_values(target, "mine") == read_values(target, "mirror_objects") == {0: "new"}
    assert "overtaken" in messages[0] and "rebuilding" in messages[1]


def test_a_rollback_causes_a_rebuild(tmp_path, target):
    data, copy = tmp_path / "data", tmp_path / "copy"
    source = f"embedded:{data}"
    write(source, {0: record("root")})
    shutil.copytree(data, copy)
    write(source, {1: record("lost")})
    update_mirror(source, target)
    shutil.rmtree(data)
    copy.rename(data)
    write(source, {2: record("new")})
    update_mirror(source, target, messages := [])
    assert read_values(target) == {0: "root", 2: "new"}
    assert "rolled back" in messages[0]


def test_an_interrupted_first_run_resumes(source, target, monkeypatch):
    monkeypatch.setattr(writer, "MAX_BATCH_ITEMS", 1)
    for number in range(2, 8):
        write(source, {number: record(number)})
    before_write(monkeypatch, 30, lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        update_mirror(source, target)
    assert read_values(target) == {}
    assert 0 < update_mirror(source, target).transactions < 7
    assert len(read_values(target)) == 8


def test_a_run_writes_nothing_after_another_run_has_written(source, target, monkeypatch):
    update_mirror(source, target)
    write(source, {1: record("older")})

    def run_another():
        write(source, {1: record("newer")})
        update_mirror(source, target)

    before_write(monkeypatch, 1, run_another)
    update_mirror(source, target, messages := [])
    assert read_values(target)[1] == "newer"
    assert "another run" in messages[0]


def test_another_database_is_refused(source, target):
    update_mirror(source, target)
    assert CliRunner().invoke(app, ["database", "create", "blog", "--cluster", source]).exit_code == 0
    write(f"{source}/blog", {0: record("blog")})
    with pytest.raises(CommandError, match="mirrors another database") as refusal:
        update_mirror(f"{source}/blog", target)
    assert read_values(target)[0] == "root"
    if "DROP" in str(refusal.value):
        query(target, str(refusal.value).partition("run ")[2].partition(", which")[0])
    else:
        Path(target).unlink()
    update_mirror(f"{source}/blog", target)
    assert read_values(target) == {0: "blog"}


@pytest.mark.parametrize("table", ["orders", "mirror_state"])
def test_other_tables_are_refused(source, target, table):
    query(target, f"CREATE TABLE {table} AS SELECT 1 AS format")
    with pytest.raises(CommandError, match=f"{table}. Nothing was changed"):
        update_mirror(source, target)
    assert query(target, f"SELECT * FROM {table}") == [(1,)]  # noqa: S608


def test_unusable_targets_are_reported_without_a_password(source, tmp_path, nobody, create_postgresql):
    (other := tmp_path / "Data.fs").write_bytes(content := b"FS30" + bytes(5000))
    for target, reason in [
        (str(other), "not a database"),
        (f"postgresql://ann:hunter2@{nobody}/shop", "refused"),
        (f"mysql://ann:hunter2@{nobody}/shop", "give a file name or"),
        (create_postgresql("LATIN1"), "Use UTF8"),
    ]:
        result = CliRunner().invoke(app, ["mirror", target, "--cluster", source])
        assert result.exit_code and reason in result.output and "hunter2" not in result.output
    assert other.read_bytes() == content


def test_a_backup_is_mirrored_at_a_point_in_time(source, tmp_path):
    first, target = write(source, {1: record("then")}), str(tmp_path / "m.sqlite")
    write(source, {1: record("now")})
    assert CliRunner().invoke(app, ["backup", str(tmp_path / "b"), "--cluster", source]).exit_code == 0
    assert update_mirror(f"backup:{tmp_path}/b?at={first.hex()}", target).tid == first
    assert read_values(target)[1] == "then"
    assert update_mirror(source, target).transactions == 1


def test_a_follower_copies_commits_and_replaces_a_deleted_file(source, tmp_path, wait_for):
    target = tmp_path / "m.sqlite"
    with ForkedProcess(COMMAND, ["mirror", str(target), "--cluster", source, "-f"], tmp_path / "log") as follower:
        try:
            assert follower.stdout.readline().startswith("copied")
            write(source, {1: record("edited")})
            wait_for(lambda: read_values(str(target))[1] == "edited", "the edit")
            target.unlink()
            wait_for(lambda: target.exists() and target.stat().st_size, "a new file")
        finally:
            follower.kill()
    update_mirror(source, str(target))
    assert read_values(str(target)) == {0: "root", 1: "edited"}


def test_an_empty_database_has_an_empty_mirror(nodes, target):
    assert update_mirror(nodes.addresses, target) == (z64, 0, 0)
    write(nodes.addresses, {0: record("root")})
    update_mirror(nodes.addresses, target)
    assert read_values(target) == {0: "root"}
