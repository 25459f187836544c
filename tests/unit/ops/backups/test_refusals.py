"""`status` reports a recurring backup that refuses its location, and ignores a manual one."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster.calls.admin import (
    list_subscriptions,
    move_subscriptions,
    report_refusal,
    subscribe,
)
from raftstorage.ops.backups import refusals
from raftstorage.ops.cli import app
from raftstorage.proto.storage_pb2 import Delay
from raftstorage.proto.stores.interface import BACKUP_KEY_VARIABLE
from raftstorage.proto.tids import Z64
from typer.testing import CliRunner

from tests.support.in_process import SECONDS, start_nodes
from tests.unit.node.databases import Hosting, write

pytestmark = pytest.mark.integration

HOURLY = "--expect-every=1h"


@pytest.fixture
def hosting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosting]:
    monkeypatch.chdir(tmp_path)
    Path("junk").mkdir()
    Path("junk/file").touch()
    with start_nodes(tmp_path, count=1) as nodes, Hosting(nodes) as found:
        write(found.database(), answer=42)
        yield found


def invoke(*arguments: str) -> int:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(BACKUP_KEY_VARIABLE, "")  # --key-file sets it
        done = CliRunner().invoke(app, arguments)
    assert isinstance(done.exception, SystemExit | None), done.exception
    return done.exit_code


def back_up(hosting: Hosting, *arguments: str) -> bool:
    return invoke("backup", "make", *arguments, "--cluster", hosting.addresses) == 0


def read_findings(hosting: Hosting) -> list[str]:
    done = CliRunner().invoke(app, ["status", "--json", "--cluster", hosting.addresses, "--timeout", str(SECONDS)])
    status = json.loads(done.stdout)
    texts = [each["text"] for each in status["findings"]]
    assert status["health"] == ("degraded" if texts else "healthy")
    return texts


def is_reported(hosting: Hosting, location: str) -> bool:
    return [f"{location} rejected" in each for each in read_findings(hosting)] == [True]


def follow_advice(addresses: str) -> int:
    """Run each `unsubscribe` that `status` prints, as a shell splits it. Returns the number of commands."""
    output = CliRunner().invoke(app, ["status", "--cluster", addresses, "--timeout", str(SECONDS)]).stdout
    commands = [line.partition(" run ")[2] for line in output.splitlines() if "raftstorage unsubscribe" in line]
    for command in commands:
        script = f"raftstorage() {{ printf '%s\\0' \"$@\"; }}; {command}"
        words = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True).stdout
        assert invoke(*words.split("\0")[:-1]) == 0, command
    return len(commands)


@pytest.mark.parametrize("scope", [[], ["--all"]])
def test_each_refusal_is_reported_until_the_job_succeeds_there(hosting: Hosting, scope: list[str]) -> None:
    with open_database("embedded:other") as other:
        write(other, answer=0)
    assert invoke("backup", "make", "foreign", "--cluster", "embedded:other") == 0
    assert invoke("backup", "keygen", "key") == 0
    assert back_up(hosting, "good", HOURLY, *scope)
    for shown, mistake in [
        ("foreign", ["foreign"]),
        ("junk", ["junk"]),
        ("good", ["good", "--key-file=key"]),
        ("an invalid location or key", ["good", "--key-file=missing"]),
        ("an invalid location or key", ["ftp://user:password@host/path"]),
    ]:
        before = list_subscriptions(hosting.storage().cluster)
        assert not back_up(hosting, *mistake, *scope)
        assert list_subscriptions(hosting.storage().cluster) == before, "a manual backup reports nothing"
        for recurring in (["--follow", "--every=1h"], [HOURLY]):
            assert not back_up(hosting, *mistake, *recurring, *scope)
            assert is_reported(hosting, shown), mistake
        assert back_up(hosting, "good", HOURLY, *scope)
        assert follow_advice(hosting.addresses) == (shown in ("foreign", "junk"))
        assert read_findings(hosting) == []


def test_other_backups_do_not_end_the_report(hosting: Hosting) -> None:
    assert not back_up(hosting, "junk", HOURLY)
    assert back_up(hosting, "manual")
    assert back_up(hosting, "daily", "--expect-every=1d")
    assert back_up(hosting, "hourly", HOURLY)
    assert is_reported(hosting, "junk")
    Path("junk/file").unlink()
    assert back_up(hosting, "junk", HOURLY)
    assert read_findings(hosting) == []


@pytest.mark.parametrize("database", ["", "/shop"])
def test_the_printed_command_ends_the_report_of_any_location(hosting: Hosting, database: str) -> None:
    hosting.catalog.create(["shop"])
    locations = ["two  words", 'it\'s "$HOME" `id`; [a]* {b} \\', "büro", "x rejected", "-" * 120]
    for location in locations:
        Path(location).mkdir()
        Path(location, "file").touch()
        assert invoke("backup", "make", f"./{location}", HOURLY, "--cluster", hosting.addresses + database) == 2
    assert invoke("backup", "make", "new", HOURLY, "--cluster", hosting.addresses + database) == 0
    assert follow_advice(hosting.addresses) == len(locations)
    assert read_findings(hosting) == []
    (kept,) = list_subscriptions(hosting.storage(database.lstrip("/")).cluster)
    assert "/new " in kept.name


def test_the_printed_command_ends_the_report_of_an_embedded_database(
    hosting: Hosting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTORAGE_URI", "embedded:my data")
    with open_database("embedded:my data") as db:
        write(db, answer=0)
        assert invoke("backup", "make", "junk", HOURLY, "--cluster", "embedded:my data") == 2
        assert follow_advice("embedded:my data") == 1
        assert not list_subscriptions(db.storage.cluster)


def test_the_markers_of_release_0_7_0_can_be_removed(hosting: Hosting) -> None:
    cluster = hosting.storage().cluster
    own = str(Path("own").resolve())[-91:]  # a subscription's name has at most 100 characters
    for location in "s3://bucket/old site", own, "an invalid location or key":
        subscribe(cluster, f"{location} rejected", Z64, 3600)
        report_refusal(cluster, f"{location} rejected", Delay.LOCATION_REFUSED)
    assert back_up(hosting, "own", "--expect-every=1d")
    assert is_reported(hosting, "s3://bucket/old site")
    assert follow_advice(hosting.addresses) == 1
    assert read_findings(hosting) == []


@pytest.mark.parametrize("database", ["", "/shop"])
def test_after_a_key_change_the_old_location_selects_its_backup_and_marker(
    hosting: Hosting, database: str
) -> None:
    hosting.catalog.create(["shop"])
    job = ["backup", "make", HOURLY, "--cluster", hosting.addresses + database]
    assert invoke("backup", "keygen", "key") == invoke(*job, "old") == 0
    assert invoke(*job, "old", "--key-file=key") != 0
    assert invoke(*job, "new", "--key-file=key") == 0
    assert is_reported(hosting, "old")
    assert invoke("unsubscribe", "old", "--cluster", hosting.addresses) == 0
    (kept,) = list_subscriptions(hosting.storage(database.lstrip("/")).cluster)
    assert "/new " in kept.name


@pytest.mark.parametrize("stream", ["stdin", "stderr"])
def test_a_command_in_a_terminal_changes_no_report(hosting: Hosting, stream: str) -> None:
    assert not back_up(hosting, "junk", HOURLY)
    before = list_subscriptions(hosting.storage().cluster)
    controller, device = os.openpty()
    with os.fdopen(controller), os.fdopen(device) as terminal, pytest.MonkeyPatch.context() as patch:
        patch.setattr(f"sys.{stream}", terminal)
        reporter = refusals.RefusalReporter("mistyped", hosting.addresses, SECONDS, 3600)
    with suppress(BackupError), reporter.watch():
        raise BackupError("a mock refusal")
    assert list_subscriptions(hosting.storage().cluster) == before
    reporter.record_success()
    assert list_subscriptions(hosting.storage().cluster) == before


def test_a_switchover_moves_the_report(hosting: Hosting, tmp_path: Path) -> None:
    assert not back_up(hosting, "junk", HOURLY)
    (tmp_path / "west").mkdir()
    with start_nodes(tmp_path / "west", count=1) as nodes, Hosting(nodes) as west:
        move_subscriptions(hosting.storage().cluster, west.storage().cluster)
        assert is_reported(west, "junk")
        assert not west.catalog.list().databases[0].subscribers


def test_a_report_is_no_backup_in_the_metrics(hosting: Hosting) -> None:
    assert not back_up(hosting, "junk", HOURLY)
    sample = hosting.nodes.nodes[1]._storage.services[0].sample()
    assert (len(sample.subscriptions), len(sample.delayed_jobs)) == (0, 1)


def test_a_refusal_for_one_database_is_reported(hosting: Hosting) -> None:
    hosting.catalog.create(["shop"])
    write(hosting.database("shop"), answer=42)
    directory = Path("set/databases", hosting.catalog.list().databases[1].id)
    assert invoke("backup", "make", "default", "--cluster", f"{hosting.addresses}/1") == 0
    assert back_up(hosting, "set", "--all")
    directory.rename("shop")
    shutil.copytree("default", directory)
    assert not back_up(hosting, "set", "--all", HOURLY)
    assert any("set rejected" in each for each in read_findings(hosting))
    shutil.rmtree(directory)
    Path("shop").rename(directory)
    assert back_up(hosting, "set", "--all", HOURLY)
    assert read_findings(hosting) == []


def test_a_nodes_own_job_leaves_the_report_to_the_node(hosting: Hosting, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refusals, "is_supervised", lambda: True)  # a mock of the node
    assert not back_up(hosting, "junk", "--all", "--follow")
    assert list_subscriptions(hosting.storage().cluster) == []
