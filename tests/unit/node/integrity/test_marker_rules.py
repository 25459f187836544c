"""What each result of a check does to the mark, and what the mark does to compactions."""

import asyncio
import errno
from unittest.mock import Mock

import pytest
from raftstorage.node.datadir.integrity_record import PREVIOUS_DATABASE, read_record
from raftstorage.node.engine.types import EngineError, TableCorrupt
from raftstorage.node.integrity.checks import CheckFailed
from raftstorage.node.integrity.marker import MAX_HELD_BYTES, CorruptionMarker

from tests.unit.node.integrity.mock_node import DATA, INTACT, LOG, METADATA, TABLE_ERROR, TABLES, MockNode
from tests.unit.node.snapshots.sources import NODE


@pytest.fixture
def node():
    return MockNode()


def check(node, result, meanwhile=lambda: None):
    node.checker.side_effect = lambda request: (meanwhile(), result)[1]
    return asyncio.run(node.inspector.check_node())


@pytest.mark.parametrize(
    ("result", "later_report", "finding", "is_suspect", "is_paused"),
    [
        (INTACT, "", "", False, False),
        (INTACT, "later", "first", True, True),
        (LOG, "", "a segment", False, False),
        (LOG, "later", "first", True, True),
        (METADATA, "", "node.json", False, False),
        (DATA, "", "a blob", True, False),
        (DATA, "later", "a blob", True, False),
        (DATA, TableCorrupt(TABLE_ERROR), "a blob", True, True),
        (TABLES, "", TABLE_ERROR, True, True),
    ],
)
def test_a_check_settles_only_the_reports_before_it(node, result, later_report, finding, is_suspect, is_paused):
    node.disk.put(NODE / PREVIOUS_DATABASE / "CURRENT", b"kept")
    node.marker.report("first")
    check(node, result, lambda: later_report and node.marker.report(later_report))
    assert node.marker.finding == finding
    assert (node.marker.is_database_suspect, node.are_compactions_paused) == (is_suspect, is_paused)
    assert node.disk.is_directory(NODE / PREVIOUS_DATABASE) == bool(finding)


def test_a_report_during_the_removal_of_the_kept_database_keeps_the_mark(node):
    node.disk.put(NODE / PREVIOUS_DATABASE / "CURRENT", b"kept")
    node.marker.report("first")
    node.disk.fails = lambda step: PREVIOUS_DATABASE in step and node.marker.report("later")
    check(node, INTACT)
    assert node.marker.is_set


def test_a_report_about_a_table_pauses_compactions_until_the_next_check(node):
    node.confirm(DATA)
    node.marker.report(TableCorrupt(TABLE_ERROR))
    assert node.are_compactions_paused
    check(node, DATA)
    assert not node.are_compactions_paused


def test_only_a_thorough_second_check_confirms_a_finding(node):
    for is_second in (False, True):
        assert check(node, LOG) == node.marker.finding == "a segment"
        assert node.marker.is_confirmed == node.checker.call_args.args[0].is_thorough == is_second


def test_a_check_holds_compactions_for_a_limited_amount_of_writes(node, caplog):
    def write():
        assert node.are_compactions_paused
        node.driver.pending_io.bytes_written += MAX_HELD_BYTES
        assert not node.are_compactions_paused

    assert not check(node, INTACT, write) and not node.marker.is_set and not caplog.text


@pytest.mark.parametrize("reason", ["replaced", "stopping", "too full"])
def test_a_check_without_a_result_keeps_the_mark(node, reason):
    node.marker.report("first")
    node.installer.is_stopped = reason == "stopping"
    node.space.gauge.space.free = 49 if reason == "too full" else 50
    with pytest.raises(CheckFailed, match=reason):
        check(node, INTACT, lambda: reason == "replaced" and setattr(node.shared, "store", Mock()))
    assert node.marker.is_set


def test_a_database_that_cannot_be_copied_is_corrupt(node):
    node.shared.store.checkpoint.side_effect = OSError(errno.EIO, "unreadable")
    assert "unreadable" in check(node, INTACT)


def test_a_segment_that_was_compacted_during_the_check_is_no_finding(node):
    node.wal.has_segment.return_value = False
    assert not check(node, LOG)


@pytest.mark.parametrize(("earlier", "expected"), [(INTACT, "fatal"), (DATA, "a blob")])
def test_a_node_that_exits_stores_its_first_finding(node, earlier, expected):
    node.confirm(earlier)
    node.marker.save_before_exit(EngineError("fatal"))
    asyncio.run(node.marker.save())  # on a busy machine, the exit may not have waited for the write
    node.disk.end("nothing")
    assert read_record(NODE, node.disk).finding == expected


@pytest.mark.parametrize(("days", "count"), [(29, 1), (30, 0), (-30, 0)])
def test_a_repair_counts_for_30_days(node, days, count):
    marker = CorruptionMarker(node.driver, NODE, node.disk, node.snapshots.worker, now := Mock(return_value=0))
    marker.record_repair()
    now.return_value = days * 86400
    assert len(marker.repairs) == count


def test_verify_reports_the_earlier_finding_if_the_check_fails(node):
    node.checker.side_effect = CheckFailed("no memory")
    with pytest.raises(CheckFailed):
        asyncio.run(node.inspector.verify_node())
    node.marker.report("first")
    assert asyncio.run(node.inspector.verify_node()).startswith("first")
