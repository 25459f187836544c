"""A store whose clock is slow, and a backup run that is refused, with real nodes and backups."""

from __future__ import annotations

import os
import shutil
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.backups import source_site
from raftstorage.ops.backups.job import BackupJob, open_backup_job
from raftstorage.ops.cli import app
from raftstorage.proto.epochs import Ancestry
from raftstorage.proto.periods import refuse_doubt
from raftstorage.proto.storage_pb2 import Delay
from typer.testing import CliRunner

from tests.support.in_process import Nodes

pytestmark = pytest.mark.integration


def open_archive(path: Path) -> Archive:
    return Archive(open_store(str(path)))


def back_up(nodes: Nodes, path: Path) -> None:
    with open_database(nodes.addresses) as db:
        db.run(lambda connection: connection.root().update(time=time.time()))
    with open_backup_job(open_archive(path), nodes.addresses, 30) as job:
        job.run()


@pytest.fixture
def slow_store(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a backup's location, whose files a mock dates 290 seconds early. The parameter selects the files."""
    path, compare_clocks = tmp_path / "backup", BackupJob._compare_clocks

    def date_files(job: BackupJob) -> None:
        for each in path.rglob(getattr(request, "param", "*")):
            os.utime(each, (time.time() - 290,) * 2)
        compare_clocks(job)

    monkeypatch.setattr(BackupJob, "_compare_clocks", date_files)
    return path


def test_the_doubt_has_the_size_of_the_lag_survives_a_copy_and_can_be_ended(
    nodes: Nodes, slow_store: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    back_up(nodes, slow_store)
    assert "s behind the database's" in caplog.text
    copy = open_archive(shutil.copytree(slow_store, tmp_path / "copy", copy_function=shutil.copyfile))
    assert [period[2:] for period in copy.list_wrong_periods()] == [(0, 300)]
    with pytest.raises(BackupError, match="by up to 300 s"):
        copy.check_time(datetime.now(UTC) - timedelta(seconds=100), refuse_doubt)
    copy.check_time(datetime.now(UTC) - timedelta(seconds=1000), refuse_doubt)
    last = copy.manifest.last
    assert CliRunner().invoke(app, ["confirm-time", nodes.addresses, "--days", "7", "--yes"]).exit_code == 0
    back_up(nodes, slow_store)
    assert [period.start for period in open_archive(slow_store).list_wrong_periods()] == [last]


@pytest.mark.parametrize("slow_store", ["segments/*"], indirect=True)
def test_a_doubt_that_no_lag_explains_survives_a_confirmation_and_a_prune(nodes: Nodes, slow_store: Path) -> None:
    """A clock that is right now says nothing about earlier tids, and a prune writes files with new timestamps."""
    back_up(nodes, slow_store)
    (period,) = open_archive(slow_store).list_wrong_periods()
    assert not period.has_size
    assert CliRunner().invoke(app, ["confirm-time", nodes.addresses, "--yes"]).exit_code == 0
    back_up(nodes, slow_store)
    assert any(each.covers(period) for each in open_archive(slow_store).list_wrong_periods())
    assert CliRunner().invoke(app, ["backup", "prune", str(slow_store), "--keep", "0d"]).exit_code == 0
    assert any(each.covers(period) for each in open_archive(slow_store).list_wrong_periods())


@pytest.mark.nodes(count=3)
def test_a_time_that_a_majority_has_confirmed_is_not_doubted(
    nodes: Nodes, slow_store: Path, wait_for: Any
) -> None:
    wait_for(lambda: all(node._clock.report().is_confirmed for node in nodes.nodes.values()), "a confirmed time")
    back_up(nodes, slow_store)
    assert open_archive(slow_store).list_wrong_periods() == ()


@pytest.mark.parametrize(
    ("check", "result", "cause"),
    [("needs_adoption", True, Delay.NEEDS_ADOPTION), ("compare", Ancestry.UNKNOWN, Delay.DIVERGED)],
)
def test_a_refused_run_is_reported_until_a_run_succeeds(
    nodes: Nodes, tmp_path: Path, check: str, result: object, cause: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    back_up(nodes, tmp_path / "backup")
    with monkeypatch.context() as patch:
        patch.setattr(source_site, check, lambda *_, **__: result)  # a mock of a check that has its own tests
        with pytest.raises(BackupError):
            back_up(nodes, tmp_path / "backup")
    (held,) = Catalog(nodes.addresses).list().databases[0].delayed_jobs
    assert (held.job, held.cause) == ("backup", cause)
    back_up(nodes, tmp_path / "backup")
    assert not Catalog(nodes.addresses).list().databases[0].delayed_jobs
