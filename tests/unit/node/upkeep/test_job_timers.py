"""A damaged file of job timers only restarts the timers."""

import json

import pytest
from raftstorage.node.upkeep.job_timers import TIMERS_FILE, JobTimers


@pytest.mark.parametrize("since", ["-1e999", "-5", "NaN", "9" * 400, "[" * 200_000], ids=lambda text: text[:6])
def test_an_impossible_start_time_restarts_the_timer(tmp_path, since):
    (path := tmp_path / TIMERS_FILE).write_text(f'{{"verify": {since}}}')
    JobTimers(tmp_path, ["verify"], lambda: 1000.0)
    assert json.loads(path.read_text()) == {"verify": 1000.0}
