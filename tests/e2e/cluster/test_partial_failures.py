"""A sample of the partial-failure campaign, and the campaign's check of histories.

The machine is busy with other tests, so the limits on time are generous: they fail only if writes never resume.
"""

from copy import deepcopy

import pytest

from tests.campaigns.hosts import history
from tests.campaigns.hosts.lab import Lab, Layout
from tests.campaigns.hosts.network import find_skip_reason
from tests.campaigns.hosts.scenarios import SCENARIOS


@pytest.mark.nightly
def test_writes_resume_after_partial_failures(tmp_path):
    if reason := find_skip_reason():
        pytest.skip(reason)
    with Lab(tmp_path, Layout(has_proxies=True), time_scale=6, has_peers=False) as lab:
        lab.start()
        for name in ("stalled-proxies", "clients-cut-from-leader", "hung-disk-majority"):
            lab.begin(name)
            SCENARIOS[name].run(lab)
            assert not lab.outcome.shortfalls, (tmp_path / "lab.log").read_text()
        lab.finish()
        assert not lab.outcome.shortfalls


LISTS = [["c1-a"], ["c1-a"], *([] for _ in range(history.LISTS - 2))]
EMPTY = [[0, history.checksum([])] for _ in LISTS]
SEEN = [[len(each), history.checksum(each)] for each in LISTS]
READ = {
    "client": "c1",
    "operation": "read",
    "result": "ok",
    "money": history.BALANCE * history.LISTS,
    "blob": True,
}
RECORDS = {
    "write": {"client": "c1", "operation": "write", "result": "ok", "id": "c1-a", "begin": 0, "end": 1},
    "read": {**READ, "seen": SEEN, "begin": 2, "end": 3},
    "final": {"order": [["c1-a", "0", "1"]], "lists": LISTS},
}


@pytest.mark.parametrize(
    ("record", "change", "anomaly"),
    [
        ("write", {}, None),
        ("write", {"id": "c1-b"}, "is lost"),
        ("write", {"result": "conflict"}, "but is committed"),
        ("read", {"seen": EMPTY}, "had been seen"),
        ("read", {"seen": [SEEN[0], *EMPTY[1:]]}, "never existed"),
        ("read", {"blob": False}, "never existed"),
        ("final", {"order": [["c1-a", "0", "1"]] * 2}, "applied twice"),
    ],
)
def test_the_check_of_a_history_finds_each_kind_of_anomaly(record, change, anomaly):
    records = deepcopy(RECORDS)
    records[record] |= change
    found = history.find_anomalies([records["write"], records["read"]], records["final"])
    assert anomaly in found[0] if anomaly else not found
