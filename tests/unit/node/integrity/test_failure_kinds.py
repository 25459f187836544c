"""Each kind of storage failure against reads, `verify`, `status`, the alerts' metrics and the exit code.

Root can read every file, so a mock of `os.open` provides the errors. `test_rocksdb_errors` provokes the real ones.
"""

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftstorage.node import main
from raftstorage.node.datadir.integrity_record import read_record
from raftstorage.node.engine.types import EngineAccessError, EngineWriteError, TableCorrupt, UnsupportedFormat
from raftstorage.node.process.runtime import choose_exit_status
from raftstorage.node.wal import WalCorrupt
from ZODB.POSException import StorageError

from tests.support.commands import run_command
from tests.support.polling import wait_for
from tests.unit.node.integrity.site import IMAGES, PAGES, SECONDS

pytestmark = pytest.mark.integration


@pytest.fixture
def errors(monkeypatch):
    """By directory, the error number with which its blob files fail to open."""

    def mock_open(path, *arguments, **options):
        if str(path).endswith(".kept") and (number := numbers.get(Path(path).parent)):
            raise OSError(number, os.strerror(number), str(path))
        return real_open(path, *arguments, **options)

    numbers, real_open = {}, os.open
    monkeypatch.setattr(os, "open", mock_open)
    monkeypatch.setattr("raftstorage.node.integrity.access.PROBE_INTERVAL_SECONDS", 0.01)
    return numbers


def run(site, command):
    return run_command(command, "--cluster", site.nodes.addresses, timeout=SECONDS)


def read_alerts(site):
    read = site.nodes.nodes[1].metrics.registry.get_sample_value
    return read("raftstorage_node_corrupt"), read("raftstorage_node_job_failing", {"task": "verify"})


@pytest.mark.parametrize("finder", ["read", "verify"])
@pytest.mark.parametrize("is_corrupt", [False, True], ids=["inaccessible", "corrupt"])
def test_what_a_running_node_reports(site, errors, is_corrupt, finder):
    if is_corrupt:
        site.damage(1, IMAGES[0])
    else:
        errors[site.database(1)] = errno.EACCES
    if finder == "read":
        with pytest.raises(StorageError) as failure:
            site.read_all()
        assert ("is corrupt" in str(failure.value)) == is_corrupt
    else:
        done = run(site, "verify")
        assert done.returncode == 1
        assert ("backup" in done.stdout) == ("permissions" not in done.stdout) == is_corrupt
    status = run(site, "status").stdout
    assert (
        status.startswith("degraded") and ("corrupt data" in status) == ("permissions" not in status) == is_corrupt
    )
    assert read_alerts(site) == (is_corrupt, True)
    if not is_corrupt:
        errors.clear()
        wait_for(lambda: not site.status(1).problems, "the end of the problem", SECONDS)
        assert read_alerts(site) == (False, False)


@pytest.mark.nodes(count=3)
def test_a_client_reads_an_inaccessible_blob_from_another_node(site, errors):
    errors.update({site.database(number): errno.EACCES for number in site.roles()[:2]})
    assert site.read_all() == (IMAGES, PAGES)


def test_an_inaccessible_file_does_not_hide_corrupt_data(site, errors):
    errors[site.database(1)] = errno.EACCES
    site.damage(1, PAGES[30])
    report = site.verify(1)
    assert "Permission denied" in report.warning and "checksum" in str(report.problems)
    assert site.finding(1) and "cannot access a file" in str(site.status(1).problems)


def test_a_removed_snapshot_directory_is_no_finding(site):
    (site.directory(1) / "snapshots").rmdir()
    report = site.verify(1)
    assert report.digest and not report.warning and not site.finding(1)


def test_an_inaccessible_record_is_no_mark(tmp_path):
    with pytest.raises(PermissionError):
        read_record(tmp_path, Mock(read_all=Mock(side_effect=OSError(errno.EACCES, "mock refusal"))))


#: Each error, whether it is damage, its exit code unless that damage is new, and a part of its advice.
FATAL_ERRORS = [
    (EngineAccessError("mock", errno.EACCES), False, 70, "permissions"),
    (OSError(errno.EACCES, "mock"), False, 70, "permissions"),
    (EngineWriteError("mock", errno.ENOSPC), False, 70, ""),
    (EngineWriteError("a mock of a failed sync"), False, 70, ""),
    (OSError(errno.EIO, "a mock of a failed sync"), False, 70, ""),
    (UnsupportedFormat("mock"), False, 3, "corruption.md"),
    (TableCorrupt("mock"), True, 3, "corruption.md"),
    (WalCorrupt(Path("log"), 0, "mock"), True, 3, "corruption.md"),
]


@pytest.mark.parametrize("state", ["unmarked", "marked", "unable to save"])
def test_only_a_new_saved_mark_makes_damage_restartable(site, monkeypatch, state):
    """The exit is a mock, so the last error is like that of a second thread, which must get the same code."""
    if state == "marked":
        site.damage(1, PAGES[30])
        site.verify(1)
        site.restart(1)
    elif state == "unable to save":
        (site.directory(1) / "integrity.json.tmp").mkdir()
    monkeypatch.setattr(node := site.nodes.nodes[1], "_exit", mock_exit := Mock())
    for error, is_damage, code, _ in FATAL_ERRORS:
        node._fail(error)
        is_new = is_damage and state == "unmarked"
        assert choose_exit_status(mock_exit.call_args.args[0]) == (70 if is_new else code), repr(error)
        assert bool(read_record(site.directory(1)).finding) == (is_new or state == "marked"), repr(error)


@pytest.mark.parametrize(("error", "is_damage", "code", "advice"), FATAL_ERRORS)
def test_the_exit_code_and_the_advice_of_a_start(monkeypatch, capsys, tmp_path, error, is_damage, code, advice):
    monkeypatch.setattr(main, "_run", Mock(side_effect=error))
    assert main.main(["--dir", str(tmp_path), "--alone"]) == code
    (line,) = capsys.readouterr().err.splitlines()
    assert advice in line and ("To fix this" in line) == bool(advice)
