"""What a mirror copies, refuses and survives. `test_model.py` compares its contents with a model."""

from __future__ import annotations

import json
import os
import shutil
import signal
import zlib
from contextlib import closing
from importlib.metadata import version
from unittest import mock

import psutil
import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Call
from raftstorage.ops.cli import app
from raftstorage.ops.mirror import decoder, job, writer
from raftstorage.ops.mirror import target as target_module
from raftstorage.ops.mirror.decoder import Decoder
from raftstorage.ops.mirror.target import Target
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import storage_pb2 as pb
from typer.testing import CliRunner
from ZODB.utils import p64, z64

from tests.support.commands import COMMAND, ForkedProcess
from tests.support.mirror_records import pack, read_values, record, write
from tests.support.mirrors import query, update_mirror

pytestmark = pytest.mark.integration

REAL_CHILD = decoder._CodecProcess


def before_write(monkeypatch, number, action):
    """Call `action` once, before the mirror's step with this number that needs the lock for writing."""
    original, calls = Target._lock, []

    def interrupt(*arguments):
        calls.append(None)
        if len(calls) == number:
            action()
        original(*arguments)

    monkeypatch.setattr(Target, "_lock", interrupt)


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
    with closing(Decoder()) as running:
        list(running.decode([record(1)]))
        os.kill(pid := running._child._process.pid, signal.SIGKILL)
        (content,) = running.decode([record(2)])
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


def test_garbage_leaves_in_bounded_batches(source, target, monkeypatch):
    write(source, {number: record(number) for number in range(2, 252)})
    update_mirror(source, target)
    pack(source)
    monkeypatch.setattr(target_module, "MAX_BATCH_OIDS", 100)
    monkeypatch.setattr(target_module, "MAX_UNREACHABLE_BYTES", 1000)
    with mock.patch.object(Target, "delete_objects", autospec=True, side_effect=Target.delete_objects) as delete:
        update_mirror(source, target)
    assert [len(call.args[1]) for call in delete.call_args_list if call.args[1]] == [100, 100, 50]
    assert read_values(target) == {0: "root", 1: "page"}


def pretend_release(monkeypatch, release):
    """Make each new child report another release, as a mock of an upgrade of the codec."""

    class Child(REAL_CHILD):
        def __init__(self):
            super().__init__()
            self.release = release

    monkeypatch.setattr(decoder, "_CodecProcess", Child)


@pytest.mark.parametrize("writer_of_rows", ["another codec", "format 1"])
def test_another_release_rebuilds_in_place(source, target, monkeypatch, writer_of_rows):
    with monkeypatch.context() as patch:
        pretend_release(patch, "another codec")
        update_mirror(source, target)
    if writer_of_rows == "format 1":
        ((progress,),) = query(target, "SELECT progress FROM mirror_state")
        progress = progress.replace(', "decoder": "another codec"', "")
        query(target, "DROP VIEW mirror_marker", f"UPDATE mirror_state SET format = 1, progress = '{progress}'")  # noqa: S608
    query(target, """UPDATE mirror_objects SET state = '{"v": "old"}'""")
    query(target, "CREATE VIEW mine AS SELECT * FROM objects", "CREATE TABLE saved AS SELECT * FROM reachable")
    as_analyst = []
    if target.startswith("postgresql://"):
        query(target, "GRANT SELECT ON mine, objects TO pg_monitor")
        as_analyst = ["SET ROLE pg_monitor"]
    seen, messages = [], []
    before_write(monkeypatch, 9, lambda: seen.append(read_values(target, "mine")))
    update_mirror(source, target, messages)
    assert seen == [read_values(target, "saved")] == [{0: "old", 1: "old"}]
    assert read_values(target, "mine") == read_values(target, "mirror_objects") == {0: "root", 1: "page"}
    assert query(target, *as_analyst, "SELECT count(*) FROM mine JOIN objects USING (oid)") == [(2,)]
    assert query(target, "SELECT format FROM mirror_state") == [(2,)]
    assert update_mirror(source, target, messages).transactions == 0
    assert len(messages) == 1 and "rebuilding" in messages[0]


def test_a_role_that_may_only_change_rows_continues_a_mirror_of_format_1(source, create_postgresql):
    target = create_postgresql()
    update_mirror(source, target)
    query(target, "DROP VIEW mirror_marker", "UPDATE mirror_state SET format = 1")
    query(target, "CREATE ROLE job LOGIN", "GRANT ALL ON ALL TABLES IN SCHEMA public TO job")
    query(target, "REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    write(source, {1: record("edited")})
    update_mirror(source, target.replace("postgres@", "job@"))
    assert read_values(target, "objects") == {0: "root", 1: "edited"}


def test_a_decoder_never_mixes_releases(monkeypatch):
    with closing(Decoder()) as running:
        assert version("zodb-json-codec") in running.release
        running.close()
        pretend_release(monkeypatch, "a later codec")
        with pytest.raises(decoder.CodecChanged):
            list(running.decode([record(1)]))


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
    assert "drop" not in str(refusal.value).lower() and "delete" not in str(refusal.value)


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
