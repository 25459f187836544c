"""One cell of the campaign `grid`, its oracle, and its verdicts."""

from __future__ import annotations

import shutil
import subprocess
import sys
from contextlib import closing
from unittest.mock import Mock

import pytest
from raftstorage.proto import storage_pb2 as pb

from tests.campaigns.grid import accepted, results, sites, skipped, table, traffic
from tests.campaigns.grid.conditions import CONDITIONS, Condition
from tests.campaigns.grid.operations import OPERATIONS
from tests.campaigns.grid.oracle import Reference, WrongData
from tests.campaigns.grid.results import MEASURES, OK, Cell, Pair, Run
from tests.campaigns.grid.runner import Runner
from tests.support.released import ROOT


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux" or not (ROOT / ".git").exists(), reason="needs Linux and a clone")
def test_a_cell_runs_and_is_not_run_again(tmp_path):
    command = [sys.executable, "-m", "tests.campaigns.grid", "HEAD", "HEAD", "--directory", tmp_path]
    command += ["--cell", "small-commits.cleaned-tmpdir"]
    first = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    # A busy machine can cause an election, so only the outcome counts, and not the exit status.
    assert "| small-commits | cleaned-tmpdir |  | ok |" in first.stdout, first.stdout + first.stderr
    shutil.rmtree(tmp_path / "clusters")
    second = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert (second.stdout, second.returncode) == (first.stdout, first.returncode)
    assert not (tmp_path / "clusters").exists()


def test_the_oracle_finds_a_changed_blob_and_a_gap(tmp_path):
    source = tmp_path / "source"
    sites.Site(sites.add_history, 1).write(source)
    reference = Reference(source)
    with closing(sites.open_file_storage(source)) as storage:
        assert reference.require_prefix(storage)
        tids = [transaction.tid for transaction in storage.iterator()]

        def copy(transactions):
            target = sites.open_file_storage(tmp_path / f"copy-{len(transactions)}", read_only=False)
            source_iterator = storage.iterator
            storage.iterator = lambda: (each for each in source_iterator() if each.tid in transactions)
            target.copyTransactionsFrom(storage)
            del storage.iterator
            return closing(target)

        with copy(tids[:10]) as prefix:
            assert not reference.require_prefix(prefix)
        with copy(tids[:10] + tids[11:]) as gapped, pytest.raises(WrongData):
            reference.require_prefix(gapped)
        blob = next((source / "blobs").rglob("*.blob"))
        blob.chmod(0o600)
        blob.write_bytes(b"other")
        with pytest.raises(WrongData):
            reference.require_equal(storage)


def test_the_oracle_finds_changed_metadata(tmp_path):
    sites.Site().write(tmp_path)
    reference = Reference(tmp_path)
    (tmp_path / "Data.fs").write_bytes((tmp_path / "Data.fs").read_bytes().replace("zoë".encode(), b"zoey"))
    with closing(sites.open_file_storage(tmp_path)) as storage, pytest.raises(WrongData):
        reference.require_equal(storage)


def test_an_exception_is_a_bad_run(tmp_path):
    fixtures = Mock(build_cluster=Mock(side_effect=KeyError("a mock")))
    run = Runner(OPERATIONS["upload"](1), Condition(), 0).run(fixtures, Mock(), Mock(), tmp_path)
    assert run.list_faults() == [results.ERROR] and "a mock" in (tmp_path / "error.log").read_text()


def test_skipped_cells_exist():
    for each in skipped.SKIPPED:
        assert set(each.operations.split()) <= set(OPERATIONS) and set(each.conditions.split()) <= set(CONDITIONS)


@pytest.mark.parametrize("write_bytes", [7, 1000, 1 << 20])
def test_requests_are_counted_however_they_are_written(write_bytes):
    batch = pb.RequestBatch(requests=[{"size": {}}, {"ping": {}}, {"size": {}}])
    large = pb.RequestBatch(requests=[{"part": {"transaction": bytes(200_000)}}])
    messages = [each.SerializeToString() for each in (batch, large, pb.Request(id=1, size={}))]
    data = b"".join(len(each).to_bytes(5) + each for each in messages)
    payloads = [data[start : start + 16_384] for start in range(0, len(data), 16_384)]
    wire = bytes(24) + b"".join(len(each).to_bytes(3) + bytes(5) + b"\1" + each for each in payloads)
    reader = traffic.RequestReader()
    assert sum(reader.read(wire[at : at + write_bytes]) for at in range(0, len(wire), write_bytes)) == 4


def make_run(outcome=OK, commits=0, **figures):
    defaults = dict.fromkeys([*(each.name for each in MEASURES), results.ELECTIONS, results.STALL_CPU], 0)
    return Run(
        outcome,
        commits=commits,
        figures=defaults | {name.replace("_", " "): value for name, value in figures.items()},
    )


@pytest.mark.parametrize(
    ("old", "new", "repeat", "has_passed"),
    [
        (make_run(seconds=10), make_run(seconds=15), None, True),
        (make_run(seconds=1), make_run(seconds=2.9), None, True),
        (make_run(seconds=10), make_run(seconds=16), make_run(seconds=14), True),
        (make_run(seconds=10), make_run(seconds=16), make_run(seconds=16), False),
        (make_run(seconds=10), make_run(seconds=16), make_run(TMPDIR_MB=99), True),
        (make_run(seconds=10), make_run(seconds=16), make_run(results.WRONG_DATA), False),
        (make_run(results.FAILED, seconds=1), make_run(seconds=50), None, True),
        (make_run(), make_run(results.ALLOWED_UNKNOWN), None, True),
        (make_run(results.FAILED), make_run(results.FAILED), None, False),
        (make_run(), make_run(results.UNFINISHED), None, False),
        (make_run(), make_run(results.MISSED), None, False),
        (make_run(), make_run(results.LEFTOVERS), None, False),
        (make_run(), Run(results.ERROR), None, False),
        (make_run(round_trips=1500), make_run(commits=500, round_trips=1700), None, True),
        (make_run(round_trips=1500), *[make_run(commits=500, round_trips=2000)] * 2, False),
        (make_run(requests=1500), *[make_run(commits=500, requests=2000)] * 2, False),
        (make_run(requests=1500), make_run(commits=1, requests=2000), None, True),
        (make_run(), make_run(elections=1), None, False),
        (make_run(), make_run(stall_CPU_ms=250), None, True),
        (make_run(), make_run(stall_CPU_ms=251), None, False),
    ],
)
def test_verdicts(old, new, repeat, has_passed):
    cell = Cell("upload", "quiet", [Pair(old, new)])
    assert cell.needs_pair == (repeat is not None)
    if repeat:
        cell.pairs.append(Pair(old, repeat))
    assert not cell.needs_pair
    assert table.has_passed(cell, "0.14.0") == has_passed
    assert ("**" in table.format_cell(cell, "0.14.0")) != has_passed


@pytest.mark.parametrize(
    ("outcome", "conditions", "old_version", "has_passed"),
    [
        (results.FAILED, (), "", True),
        (results.FAILED, ("quiet",), "0.14.0", True),
        (results.FAILED, ("kill",), "", False),
        (results.FAILED, (), "0.13.0", False),
        (results.WRONG_DATA, (), "", False),
    ],
)
def test_only_a_listed_cell_is_accepted_and_wrong_data_never(
    monkeypatch, outcome, conditions, old_version, has_passed
):
    acceptance = accepted.Acceptance("upload", conditions, outcome, "a reason", old_version)
    monkeypatch.setattr(accepted, "ACCEPTED", [acceptance])
    assert table.has_passed(Cell("upload", "quiet", [Pair(make_run(), make_run(outcome))]), "0.14.0") == has_passed
