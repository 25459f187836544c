"""Tests of `raftstorage pack` on an embedded database."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from io import StringIO
from pathlib import Path
from unittest import mock

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.ops.admin import pack
from raftstorage.ops.cli import app
from raftstorage.ops.commands.pack import EXIT_NOT_COLLECTED
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import seconds_to_tid
from rich.console import Console
from typer.testing import CliRunner

pytestmark = pytest.mark.integration

Invoke = Callable[..., tuple[int, str]]


@pytest.fixture(autouse=True)
def zone(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set the local time zone for the test."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", getattr(request, "param", "UTC"))
        time.tzset()
        yield
    time.tzset()


@pytest.fixture
def addresses(tmp_path: Path) -> str:
    return f"embedded:{tmp_path / 'db'}"


@pytest.fixture
def invoke(addresses: str) -> Invoke:
    def run(*arguments: str) -> tuple[int, str]:
        has_time = any(each.startswith(("--days", "--time")) and each != "--timeout" for each in arguments)
        default = [] if has_time else ["--days=0"]
        result = CliRunner().invoke(app, ["pack", "--cluster", addresses, *default, *arguments])
        return result.exit_code, result.output

    return run


def test_the_address_may_be_a_positional_argument(addresses: str) -> None:
    fill(addresses)
    run = CliRunner().invoke
    for command in (["pack", addresses, "--days", "1"], ["status", addresses], ["log", "-n", "2", addresses]):
        result = run(app, command)
        assert result.exit_code == 0, result.output
    assert len(result.output.splitlines()) == 2
    for extra, error in (
        ([addresses, "more"], "unexpected extra argument"),
        (["--cluster", addresses, addresses], "The database is given twice"),
    ):
        result = run(app, ["log", *extra])
        assert (result.exit_code, error in result.output) == (2, True)


def fill(addresses: str) -> float:
    """Create an object with three revisions and two unreferenced objects. Returns a time before the last
    commit.
    """
    database = ZODB.DB(ClientStorage(addresses))
    connection = database.open()
    root = connection.root()
    root["gone"] = PersistentMapping(other=PersistentMapping())
    root["kept"] = PersistentMapping()
    transaction.commit()
    del root["gone"]
    transaction.commit()
    root["kept"]["a"] = 1
    transaction.commit()
    before = time.time()
    while time.time() == before:
        pass
    root["kept"]["b"] = 2
    transaction.commit()
    transaction.abort()
    connection.close()
    database.close()
    return before


def test_a_pack_reports_what_it_removed(addresses: str, invoke: Invoke) -> None:
    fill(addresses)
    status, output = invoke("--json")
    report = json.loads(output[output.index("{") :])
    assert (status, report["removed_objects"], report["problem"]) == (0, 2, "")
    assert report["removed_records"] == 6  # two of the root, two of the live object, and two garbage objects
    assert report["removed_bytes"] > 100 and report["collect"] is True
    status, output = invoke()
    assert (status, "removed 0 records" in output) == (0, True)
    database = ZODB.DB(ClientStorage(addresses, read_only=True))
    with database.transaction() as connection:
        kept = connection.root()["kept"]
        assert dict(kept) == {"a": 1, "b": 2}
        assert len(database.history(kept._p_oid, 10)) == 1
    database.close()


def test_pack_to_a_time_without_garbage_collection(addresses: str, invoke: Invoke) -> None:
    before = fill(addresses)
    status, output = invoke("--days", "1")
    assert (status, output.strip()) == (0, "there is nothing to pack")
    status, output = invoke("--time", repr(before), "--no-collect")
    assert (status, "removed 3 records" in output, "unreferenced objects" in output) == (0, True, False)


def test_nothing_to_pack(addresses: str, invoke: Invoke) -> None:
    with_root = ClientStorage(addresses)
    with_root.close()
    status, output = invoke()
    assert (status, output.strip()) == (0, "there is nothing to pack")


def test_failed_garbage_collection_has_its_own_exit_code(addresses: str, invoke: Invoke) -> None:
    storage = ClientStorage(addresses)
    meta = transaction.Transaction()
    storage.tpc_begin(meta)
    storage.store(bytes(8), bytes(8), b"no pickle", "", meta)
    storage.tpc_vote(meta)
    storage.tpc_finish(meta)
    storage.close()
    status, output = invoke()
    assert (status, "garbage was not collected" in output) == (EXIT_NOT_COLLECTED, True)


@pytest.mark.parametrize(
    ("arguments", "status", "reason"),
    [
        (["--days", "1", "--time", "2020-01-01"], 2, "not both"),
        (["--time", "yesterday"], 2, "not a time"),
        (["--time", "1e30"], 2, "not a time"),
        (["--time", "9000000000"], 2, "is in the future"),
        (["--time", "ff00000000000000"], 2, "is in the future"),
        (["--days", "1e5"], 2, "is too early: transaction times start"),
        (["--days", "1e30"], 2, "time out of range"),
        (["--time", "2999-01-31T12:00"], 2, "is in the future"),
        (["--days", "-1"], 2, ""),
    ],
)
def test_invalid_arguments_pack_nothing(
    addresses: str, invoke: Invoke, arguments: list[str], status: int, reason: str
) -> None:
    fill(addresses)
    code, output = invoke(*arguments)
    assert (code, reason in " ".join(output.split())) == (status, True), output
    storage = ClientStorage(addresses, read_only=True)
    assert storage.lastPack() == bytes(8)
    storage.close()


def test_a_time_slightly_in_the_future_means_now(addresses: str, invoke: Invoke) -> None:
    """The time may come from another machine's clock."""
    fill(addresses)
    status, output = invoke("--time", repr(time.time() + pack.MAX_CLOCK_SKEW_SECONDS / 2))
    assert (status, "removed 6 records" in output) == (0, True), output


def test_no_leader(nobody: str) -> None:
    result = CliRunner().invoke(app, ["pack", "--days=0", "--cluster", nobody, "--timeout", "0.2"])
    assert result.exit_code == 1


def test_a_rejected_pack_is_reported(addresses: str, invoke: Invoke) -> None:
    fill(addresses)
    with mock.patch("raftstorage.client.cluster.calls.admin.os") as fake:
        fake.urandom = lambda count: b"short"
        status, output = invoke()
    assert (status, "a pack's id must have 16 bytes" in " ".join(output.split())) == (1, True)


def test_a_clock_that_is_ahead_removes_no_history(addresses: str, invoke: Invoke) -> None:
    """On this client's clock, a week ago is really tomorrow."""
    fill(addresses)
    ahead = time.time() + 8 * 86_400
    with (
        mock.patch("raftstorage.client.cluster.calls.admin.time") as admin_time,
        mock.patch("raftstorage.ops.commands.pack.time") as command_time,
        mock.patch("raftstorage.ops.admin.pack.time", command_time),
    ):
        admin_time.time.return_value = command_time.time.return_value = ahead
        status, output = invoke("--days", "7")
    assert (status, "client's clock is ahead" in " ".join(output.split())) == (1, True), output
    assert "removed 6 records" in invoke()[1]


def test_a_database_with_a_future_timestamp_can_be_packed(addresses: str, invoke: Invoke) -> None:
    """A clock was briefly ahead. Days are still counted back from now, so revisions that may be newer are kept."""
    fill(addresses)
    with closing(ClientStorage(addresses)) as storage:
        record, serial = storage.load(bytes(8))
        meta = transaction.Transaction()
        storage.tpc_begin(meta, seconds_to_tid(time.time() + 365 * 86_400))
        storage.store(bytes(8), serial, record, "", meta)
        storage.tpc_vote(meta)
        storage.tpc_finish(meta)
    fill(addresses)
    assert "nothing to pack" in invoke("--days", "7")[1]
    with closing(ClientStorage(addresses)) as storage:
        last = storage.lastTransaction()
        assert last > seconds_to_tid(time.time() + 364 * 86_400)
        storage.pack(time.time() + 86_000)  # a time between now and the future timestamp
        assert bytes(8) < storage.lastPack() < last
        storage.pack(time.time())  # as ZODB's `DB.pack()` does
        assert storage.lastPack() == last
    fill(addresses)
    assert "packed to" in invoke()[1]
    with open_database(addresses) as db:
        with db.transaction() as connection:
            connection.root["kept"]["c"] = 3
        latest = db.undo_log(0, 1)[0]
        for when in (latest.time + timedelta(milliseconds=1), datetime.now(UTC)):
            with db.at(when) as then:
                assert then.root["kept"]["c"] == 3
            assert not list(db.changes(when, wait=False))
        assert invoke("--time", latest.tid.hex())[0] == 0
        assert db.storage.lastPack() == latest.tid


def test_times() -> None:
    now = 1_800_000_000.0
    to = pack.tid_to_pack_to
    assert to(None, None, now) == seconds_to_tid(now)
    assert to(2, None, now) == seconds_to_tid(now - 172_800)
    assert (
        to(None, "2026-01-31T12:00", now)
        == to(None, "2026-01-31T13:00+01:00", now)
        == seconds_to_tid(1_769_860_800)
    )
    assert to(None, "20260131", now) == to(None, "2026-01-31", now) == seconds_to_tid(1_769_817_600)
    assert to(None, "1800000060", now) == seconds_to_tid(now + 60)


@pytest.mark.parametrize("zone", ["America/New_York", "Asia/Tokyo"], indirect=True)
def test_packing_to_a_time_from_the_log_keeps_the_state_at_that_time(addresses: str, invoke: Invoke) -> None:
    fill(addresses)

    def run_cli(*arguments: str) -> str:
        result = CliRunner().invoke(app, [*arguments, "--cluster", addresses])
        assert result.exit_code == 0, result.output
        return result.output

    tids, times = zip(*(line.split()[:2] for line in run_cli("log").splitlines()), strict=True)
    kept = json.loads(run_cli("show", tids[1], "--json"))["records"][0]["oid"]
    # Use a time as printed, and a time as a user would type it. The second time is that of a revision of the
    # object.
    typed = times[1].replace("T", " ").replace("Z", " +00:00")
    for when, tid, since in ((times[2], tids[2], tids[3]), (typed, tids[1], tids[1])):
        then = run_cli("show", kept, "--at", when).splitlines()[:2]
        assert f" since {since}  " in then[1]
        status, output = invoke("--time", when, "--json")
        assert (status, json.loads(output[output.index("{") :])["tid"]) == (0, tid)
        assert run_cli("show", kept, "--at", when).splitlines()[:2] == then
    log = run_cli("log", "--since", times[2], "--until", times[1])
    assert [line.split()[0] for line in log.splitlines()] == [tids[1], tids[2]]


@pytest.mark.parametrize("zone", ["America/New_York", "Asia/Tokyo"], indirect=True)
def test_a_time_without_a_zone_is_rejected_if_it_could_remove_too_much() -> None:
    """West of Greenwich, the UTC reading is the earlier time, so it keeps everything that either reading would."""
    now, expected = 1_800_000_000.0, seconds_to_tid(1_769_860_800)
    for zoned in ("2026-01-31T12:00Z", "2026-01-31T21:00+09:00", "1769860800", expected.hex()):
        assert pack.tid_to_pack_to(None, zoned, now) == expected
    if time.localtime().tm_gmtoff < 0:
        assert pack.tid_to_pack_to(None, "2026-01-31T12:00", now) == expected
        return
    for bare in ("2026-01-31T12:00", "2026-01-31", "20260131"):
        with pytest.raises(
            ValueError, match=r"has no time zone.* write 2026-01-31T.*Z for UTC, or 2026-01-3.*Z if"
        ):
            pack.tid_to_pack_to(None, bare, now)


def test_the_bar_shows_progress() -> None:
    text = StringIO()
    with pack.PackProgress(Console(file=text, force_terminal=True, width=120)) as bar:
        bar.on_progress(pb.PackState(phase="marking", done=1200, total=5000, unit="objects"))
        bar.refresh()
        bar.on_progress(pb.PackState(phase="removing", done=7, unit="transactions"))
        bar.refresh()
    assert "finding garbage" in text.getvalue() and "1,200 of 5,000 objects" in text.getvalue()
    assert "7 transactions" in text.getvalue()
