"""Every path that turns a time into a tid, against every state of the clock.

The database has the values 1 to 4, committed ten minutes apart. Each path asks for a time between 2 and 3, and
must give 2 under a right clock. Otherwise a path that overwrites must refuse and change nothing, and any other
path must warn, with tids on both sides of 2. A pack or prune must keep 2, and must not fail.
"""

from __future__ import annotations

import json
import re
import shutil
import threading
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.calls.times import read_clock_evidence
from raftstorage.client.objects import RevertRefused
from raftstorage.node.node import Node
from raftstorage.node.service.writes.periods import PeriodRecorder
from raftstorage.node.upkeep.options import UpkeepOptions
from raftstorage.ops.cli import app
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.ops.sites.sources import BackupSource
from raftstorage.proto.periods import MAX_PERIODS, WrongPeriod, merge_periods
from raftstorage.proto.settings.upkeep import TRUSTED_TIME_VARIABLE
from raftstorage.proto.tids import MAX_CLOCK_SKEW_SECONDS, timestamp_tid
from typer.testing import CliRunner

from tests.support import in_process
from tests.support.in_process import Nodes
from tests.unit.ops.backups.simulated_time import DAY, SimulatedTime

pytestmark = pytest.mark.integration

#: The start is in the future, because gRPC compares its deadlines with the real clock.
START, STEP, HOUR = "2080-03-01", 600, 3600
DOUBT = "a clock was wrong"
#: The error of the clock at each of the four commits, and the real time that passes after them.
STATES = {
    "right": ((0, 0, 0, 0), 0),
    "was ahead": ((0, 2 * HOUR, 0, 0), 0),
    "was ahead, and real time has caught up": ((0, 2 * HOUR, 0, 0), DAY),
    "was behind": ((0, -5 * HOUR, -5 * HOUR, 0), DAY),
    "was ahead, and older software recorded nothing": ((0, 2 * HOUR, 0, 0), 0),
}

THOROUGH = {"was ahead", "was behind"}


@dataclass
class Site:
    """A database and its backup. `asked` is the real time between the commits of 2 and 3, and `tid` is 2's."""

    directory: Path
    asked: float
    tid: bytes
    now: float

    @property
    def address(self) -> str:
        return f"embedded:{self.directory}/db"

    @property
    def backup(self) -> str:
        return f"{self.directory}/backup"

    @property
    def when(self) -> datetime:
        return datetime.fromtimestamp(self.asked, UTC)


def command(*arguments: object) -> str:
    done = CliRunner().invoke(app, list(map(str, arguments)))
    if done.exit_code:
        raise ValueError(" ".join(done.output.split()) or repr(done.exception))
    return done.stdout


def read_value(address: Any, at: bytes | datetime | None = None) -> int:
    with open_database(address) as db, db.connect() if at is None else db.at(at) as connection:
        return int(connection.root["folder"]["value"])


def build(directory: Path, state: str, monkeypatch: pytest.MonkeyPatch, step: float = STEP) -> Site:
    """Commit on a single node, whose directory the tests then open as an embedded database."""
    clock, (errors, afterwards) = SimulatedTime(monkeypatch, START), STATES[state]
    real, tids, is_recorded = clock.now, [], threading.Event()
    find_change = PeriodRecorder.find_change

    def observe(self: PeriodRecorder, monotonic: float) -> Any:
        change = None if "older software" in state else find_change(self, monotonic)  # a mock of that software
        if change is None:
            is_recorded.set()
        return change

    def set_clock(seconds: float) -> None:
        nodes.call(lambda: (clock.set(seconds), is_recorded.clear()))
        assert is_recorded.wait(30)

    monkeypatch.setattr(PeriodRecorder, "find_change", observe)
    monkeypatch.setattr("raftstorage.node.service.writes.periods.CHECK_INTERVAL_SECONDS", 0)
    if step < MAX_CLOCK_SKEW_SECONDS:  # only the errors then look like steps
        monkeypatch.setattr("raftstorage.node.service.writes.periods.MIN_STEP_SECONDS", MAX_CLOCK_SKEW_SECONDS)
    with closing(Nodes(directory, count=1)) as nodes, open_database(nodes.addresses) as db:
        for value, error in enumerate(errors, 1):
            set_clock(real + value * step + error)
            with db.transaction() as connection:
                connection.root().setdefault("folder", PersistentMapping())["value"] = value
            tids.append(db.storage.lastTransaction())
            nodes.call(is_recorded.clear)
            assert is_recorded.wait(30)
        set_clock(real + 5 * step + afterwards)
        site = Site(directory, real + 2.5 * step, tids[1], clock.now)
        command("backup", "make", site.backup, "--cluster", nodes.addresses)
        command("backup", "make", f"{site.backup}-all", "--cluster", nodes.addresses, "--all")
    clock.date_files(directory)
    (directory / "node-1").rename(directory / "db")
    return site


@pytest.fixture(
    scope="module",
    params=[pytest.param(each, marks=[pytest.mark.thorough] * (each in THOROUGH)) for each in STATES],
)
def built(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, Site]:
    with pytest.MonkeyPatch.context() as monkeypatch:
        return request.param, build(tmp_path_factory.mktemp("site"), request.param, monkeypatch)


@pytest.fixture
def site(built: tuple[str, Site], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    original = built[1]
    SimulatedTime(monkeypatch, START).set(original.now + 60)
    shutil.copytree(original.directory, tmp_path / "site")
    return Site(tmp_path / "site", original.asked, original.tid, original.now)


def continue_backup(site: Site) -> None:
    command("backup", "adopt", site.backup, "--cluster", site.address, "--yes")  # each test has a copy of the node
    command("backup", "make", site.backup, "--cluster", site.address)


def read_at(site: Site, at: str) -> int:
    return read_value(site.address, site.when if at[4] == "-" else bytes.fromhex(at))


def read_backup(site: Site, at: str) -> int:
    return read_value(BackupStorage(site.backup, at=at))


def read_changes(site: Site, at: str) -> int:
    with open_database(site.address) as db:
        since = site.when if at[4] == "-" else bytes.fromhex(at)
        with closing(db.changes(since, wait=False)) as feed:
            return 4 - len(list(feed))


def list_log(site: Site, at: str) -> int:
    return read_value(site.address, bytes.fromhex(command("log", "--cluster", site.address, "--until", at)[:16]))


def show(site: Site, at: str) -> int:
    shown = command("show", "0x1", "--cluster", site.address, "--at", at, "--json")
    return 2 if json.loads(shown)["tid"] == site.tid.hex() else 0


def revert(site: Site, at: str, *options: str) -> int:
    command("revert", "folder", "--cluster", site.address, "--at", at, *options)
    return read_value(site.address)


def restore(site: Site, at: str, suffix: str = "", *options: str) -> int:
    command("restore", site.backup + suffix, "--at", at, "--dir", site.directory / "new", *options)
    return read_value(f"embedded:{site.directory}/new")


def restore_in_place(site: Site, at: str, suffix: str = "", *options: str) -> int:
    command(
        "restore", site.backup + suffix, "--in-place", "--at", at, "--cluster", site.address, "--yes", *options
    )
    return read_value(site.address)


def revert_in_python(site: Site, at: str, *, from_backup: bool = False) -> int:
    with open_database(site.address) as db, ExitStack() as stack:
        if from_backup:
            past = stack.enter_context(open_database(BackupStorage(site.backup, at=at))).connect()
        else:
            past = db.at(site.when if at[4] == "-" else bytes.fromhex(at))
        with past, db.transaction() as connection:
            connection.revert(past.root["folder"])
    return read_value(site.address)


def read_restored_copy(site: Site, at: str) -> int:
    command("restore", site.backup, "--dir", site.directory / "copy/db")
    return read_at(Site(site.directory / "copy", site.asked, site.tid, site.now), at)


def read_imported_copy(site: Site, at: str) -> int:
    copy = Site(site.directory / "copy", site.asked, site.tid, site.now)
    command("import", f"backup:{site.backup}", "--cluster", copy.address)
    return read_at(copy, at)


def read_secondary_site(site: Site, at: str) -> int:
    copy = Site(site.directory / "copy", site.asked, site.tid, site.now)
    with closing(Cluster(copy.address, name="secondary")) as cluster:
        cluster.open(timeout=30)
        replicator = Replicator(BackupSource(open_store(site.backup)), cluster, f"backup:{site.backup}")
        replicator.begin()
        replicator.catch_up(refresh=True)
    return read_at(copy, at)


PATHS: dict[str, Callable[[Site, str], int]] = {
    "Database.at": read_at,
    "Database.changes": read_changes,
    "BackupStorage": read_backup,
    "log": list_log,
    "show": show,
    "revert": revert,
    "revert from a backup": lambda site, at: revert(site, at, "--backup", site.backup),
    "restore": restore,
    "restore --all": lambda site, at: restore(site, at, "-all", "--all"),
    "restore --in-place": restore_in_place,
    "restore --in-place --storage": lambda site, at: restore_in_place(site, at, "-all", "--storage", "1"),
    "Connection.revert": revert_in_python,
    "Connection.revert from a backup": partial(revert_in_python, from_backup=True),
    "a restored copy": read_restored_copy,
    "an imported copy": read_imported_copy,
    "a secondary site": read_secondary_site,
}


def check_doubt(site: Site, path: str, caplog: pytest.LogCaptureFixture) -> None:
    """Check that a path refuses if it overwrites and otherwise warns, and that the right tid is among its tids."""
    if "revert" in path or "in-place" in path:
        with pytest.raises((ValueError, RevertRefused), match=DOUBT) as refusal:
            PATHS[path](site, site.when.isoformat())
        message = str(refusal.value)
    else:
        PATHS[path](site, site.when.isoformat())
        message = caplog.text
    low, high = re.findall(r"(\w{16}) (?:excludes|includes)", message)[:2]
    assert low <= site.tid.hex() <= high
    assert read_value(site.address) == 4


@pytest.mark.parametrize("path", PATHS)
def test_a_time_gives_the_right_state_or_is_in_doubt(
    built: tuple[str, Site], site: Site, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    if built[0] == "right":
        assert PATHS[path](site, site.when.isoformat()) == 2
        assert DOUBT not in caplog.text
        return
    check_doubt(site, path, caplog)
    shutil.rmtree(site.directory / "new", ignore_errors=True)
    caplog.clear()
    if "copy" not in path and "site" not in path:
        assert PATHS[path](site, site.tid.hex()) == 2
        assert DOUBT not in caplog.text


def test_export_warns_of_the_time(built: tuple[str, Site], site: Site, caplog: pytest.LogCaptureFixture) -> None:
    shown = command(
        "export", site.directory / "Data.fs", "--cluster", site.address, "--since", site.when.isoformat()
    )
    assert (DOUBT in caplog.text) == (built[0] != "right")
    assert "2 transactions" in shown or built[0] != "right"


@pytest.mark.parametrize("path", ["pack", "Database.pack", "prune"])
def test_deletions_go_on_and_keep_the_state_of_their_cutoff(
    built: tuple[str, Site], site: Site, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if path == "pack":
        command("pack", "--cluster", site.address, "--time", site.when.isoformat())
    elif path == "Database.pack":
        with open_database(site.address) as db:
            db.pack(site.when)
    else:
        clock = SimulatedTime(monkeypatch, START)
        clock.set(site.asked + 2 * DAY)
        continue_backup(site)
        clock.date_files(Path(site.backup))
        command("backup", "prune", site.backup, "--keep", "2d")
        assert read_backup(site, site.tid.hex()) == 2
    assert read_value(site.address, site.tid) == 2


def test_a_backup_lists_its_periods_and_an_earlier_restore_has_none(built: tuple[str, Site], site: Site) -> None:
    periods = Archive(open_store(site.backup)).manifest.wrong_periods
    assert len(periods) == (built[0] != "right" and "older software" not in built[0])
    assert command("backup", "list", site.backup).count("only a tid") == (built[0] != "right")
    for period in periods if "ahead" in built[0] else ():
        assert read_value(site.address, period.start) == 1
        command("restore", site.backup, "--at", period.start.hex(), "--dir", site.directory / "new")
        with closing(Cluster(f"embedded:{site.directory}/new", name="test")) as cluster:
            cluster.open(timeout=30)
            assert read_clock_evidence(cluster).periods == ()


@pytest.mark.parametrize("built", ["right"], indirect=True)
@pytest.mark.parametrize("witness", ["the node", "the store"])
def test_a_clock_that_is_a_year_ahead_deletes_nothing(
    site: Site, witness: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimulatedTime(monkeypatch, START)
    clock.set(site.now + 400 * DAY)
    continue_backup(site)
    if witness == "the node":
        monkeypatch.setenv(TRUSTED_TIME_VARIABLE, str(site.now))
        command("pack", "--cluster", site.address, "--days", "7")
    elif witness == "the store":
        clock.set(site.now)
    clock.date_files(Path(site.backup))
    clock.set(site.now + 400 * DAY)
    command("backup", "prune", site.backup, "--keep", "7d")
    assert read_backup(site, site.tid.hex()) == read_value(site.address, site.tid) == 2


def test_commands_keep_to_the_trusted_time_after_a_reboot_with_a_wrong_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, wait_for: Any
) -> None:
    clock, backup, tids = SimulatedTime(monkeypatch, START), f"{tmp_path}/backup", []
    monkeypatch.setattr(in_process, "Node", partial(Node, upkeep=UpkeepOptions({"verify-every": "1000"})))
    with closing(Nodes(tmp_path, count=1)) as nodes:
        with open_database(nodes.addresses) as db:
            for value in (1, 2):
                db.run(lambda connection, value=value: connection.root().update(folder={"value": value}))
                tids.append(db.storage.lastTransaction())
        wait_for(lambda: nodes.nodes[1].driver.databases.catalog.upkeep, "the saved trusted time")
        nodes.stop(1)
        clock.advance(400 * DAY)
        nodes.start(1)
        command("pack", "--cluster", nodes.addresses, "--days", "7")
        assert "held back by 400.0 days" in caplog.text
        with open_database(nodes.addresses) as db:
            db.pack(days=7)
        with closing(ZODB.DB(ClientStorage(nodes.addresses))) as zodb:
            zodb.pack(days=7)
        command("backup", "make", backup, "--cluster", nodes.addresses)
        clock.date_files(Path(backup))
        command("backup", "prune", backup, "--keep", "7d")
        assert read_value(nodes.addresses, tids[0]) == read_value(BackupStorage(backup, at=tids[0])) == 1
        assert json.loads(command("pack", "--cluster", nodes.addresses, "--days", "0", "--json"))[
            "removed_records"
        ]


def test_commands_delete_nothing_after_a_running_node_has_seen_its_clock_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(STATES, "is ahead", ((0, 0, 0, 400 * DAY), 400 * DAY))
    site = build(tmp_path, "is ahead", monkeypatch, step=2)
    command("pack", "--cluster", site.address, "--days", "7")
    command("backup", "prune", site.backup, "--keep", "7d")
    assert read_backup(site, site.tid.hex()) == read_value(site.address, site.tid) == 2


@pytest.mark.parametrize(
    "path",
    ["BackupStorage", "restore", "restore --all", "restore --in-place", "a restored copy", "a secondary site"],
)
@pytest.mark.parametrize("built", ["was ahead, and older software recorded nothing"], indirect=True)
def test_the_store_exposes_an_unrecorded_period(
    site: Site, path: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    SimulatedTime(monkeypatch, START).set(site.now + DAY)
    check_doubt(site, path, caplog)


@pytest.mark.parametrize("built", ["was ahead, and real time has caught up"], indirect=True)
def test_the_doubt_covers_the_other_databases_of_a_connection(site: Site) -> None:
    databases: dict[str, Any] = {}
    command("restore", site.backup, "--dir", site.directory / "other")
    with (
        open_database(site.address, databases=databases, database_name="main") as db,
        open_database(f"embedded:{site.directory}/other", databases=databases, database_name="other"),
        db.at(site.when) as past,
        db.connect() as connection,
        pytest.raises(RevertRefused, match=DOUBT),
    ):
        connection.get_connection("other").revert(past.get_connection("other").root["folder"])


@pytest.mark.parametrize("built", ["was ahead, and real time has caught up"], indirect=True)
def test_a_restore_on_a_machine_whose_clock_is_behind_warns(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    SimulatedTime(monkeypatch, START).set(site.now - 30 * DAY)
    check_doubt(site, "restore", caplog)


def test_a_clock_that_returns_leaves_the_earlier_times_usable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(STATES, "returned", (STATES["was behind"][0], 0))
    site = build(tmp_path, "returned", monkeypatch, step=2)
    (period,) = Archive(open_store(site.backup)).manifest.wrong_periods
    assert read_value(site.address, period.start) == 1


def test_an_embedded_database_records_a_period_when_it_opens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock, address = SimulatedTime(monkeypatch, START), f"embedded:{tmp_path}/db"
    monkeypatch.setattr("raftstorage.node.embedded.service.LocalService._tick_seconds", HOUR)
    real = clock.now
    for value, seconds in enumerate((0, 2 * HOUR, 2 * STEP), 1):
        clock.set(real + seconds)
        with open_database(address) as db, db.transaction() as connection:
            connection.root()["folder"] = PersistentMapping(value=value)
    clock.set(real + DAY)
    read_value(address, datetime.fromtimestamp(real + 3 * STEP, UTC))
    assert DOUBT in caplog.text


def test_too_many_periods_are_merged_without_losing_any_time() -> None:
    periods = [WrongPeriod(timestamp_tid(at * 100), timestamp_tid(at * 100 + 10)) for at in range(MAX_PERIODS + 5)]
    merged = merge_periods(reversed(periods))
    assert merged == (WrongPeriod(periods[0].start, periods[5].end), *periods[6:])
