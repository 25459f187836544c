"""Tests of how a drill reads the events that its client processes print."""

from __future__ import annotations

import json
from io import StringIO
from pathlib import Path

import pytest
from raftstorage.ops.drills.workload import Writers
from raftstorage.ops.output.errors import CommandError


def test_unreadable_event_fails_the_drill(tmp_path: Path) -> None:
    """Otherwise later commits would not be verified, and their loss would go unnoticed."""
    ack = {"event": "ack", "uid": "1", "tid": "2", "count": 1, "begun": 1.0, "acknowledged": 2.0}
    writers = Writers(0, "", 1.0, tmp_path)
    writers._read_events(0, StringIO(f"a library greets\n{json.dumps(ack)}\n"))
    assert [each.uid for each in writers.acks] == ["1"]
    with pytest.raises(CommandError, match="writer 0 printed 'a library greets', which is not a valid event"):
        writers.stop()
