"""The retry loop of the continuous jobs."""

from types import SimpleNamespace

import pytest
from raftstorage.ops import retries
from raftstorage.ops.retries import Failure, run_rounds


def test_pause_doubles_until_a_round_succeeds(monkeypatch):
    pauses, resumed = [], []
    monkeypatch.setattr(retries, "time", SimpleNamespace(sleep=pauses.append))
    script = [1, OSError("a"), OSError("a"), OSError("b"), 2, 3, OSError("b"), 4]

    def run_round():
        if isinstance(step := script.pop(0), Exception):
            raise step
        return step

    rounds = run_rounds(
        run_round, (OSError,), (1, 3), should_continue=lambda: bool(script), on_resume=resumed.append
    )
    outcomes = [(each.is_new, each.pause_seconds) if isinstance(each, Failure) else each for each in rounds]
    assert outcomes == [1, (True, 1), (False, 2), (True, 3), 2, 3, (True, 1), 4]
    assert pauses == [1, 2, 3, 1]
    assert resumed == [2, 4]


def test_other_errors_end_the_loop():
    with pytest.raises(ZeroDivisionError):
        next(run_rounds(lambda: 1 / 0, (OSError,), (1, 3)))
