"""The rate limit of the log of denied calls."""

from __future__ import annotations

import pytest
from raftstorage.node.rpc.denials import DenialLog


def test_one_caller_cannot_fill_the_log_or_hide_another(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    denials = DenialLog(lambda: now)
    for number in range(100):
        denials.record("10.0.0.1", "noisy", f"no role for {number}")
    assert len(caplog.records) == 10
    denials.record("10.0.0.1", "quiet", "no role")
    assert (vars(caplog.records[-1])["by"], vars(caplog.records[-1])["omitted"]) == ("quiet", 90)
    for number in range(100):
        denials.record(f"10.0.1.{number}", "", "no certificate")
    assert len(caplog.records) == 50
    now = 61.0
    denials.record("10.0.0.1", "noisy", "no role for 0")
    assert vars(caplog.records[-1])["omitted"] == 61
