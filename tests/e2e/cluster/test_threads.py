"""Short runs of the campaigns for a process's threads: transfers during faults, and the costs of commits."""

from __future__ import annotations

import pytest

from tests.campaigns.threads.bank import Bank
from tests.campaigns.threads.costs import KB, MB, Row, check_row


def test_the_books_are_right_after_a_killed_leader_and_a_rollback(cluster, tmp_path, rng):
    counts = Bank(cluster, tmp_path).run(["kill", "rollback"], rng)
    assert counts["acknowledged"] > counts["refused"] + counts["unknown"]


@pytest.mark.parametrize(
    "row",
    [
        Row("ZODB", 96, MB, False, "counter"),
        pytest.param(Row("ZODB", 128, KB, False, "nothing", rounds=3), marks=pytest.mark.nightly),
        pytest.param(Row("open", 24, 12 * MB, False, "nothing"), marks=pytest.mark.nightly),
        Row("open", 64, 2 * MB, True, "counter"),
        Row("ZODB", 8, 100 * KB, False, "object"),
    ],
    ids=str,
)
def test_all_commits_end_at_a_bounded_cost(start_cluster, row, seed):
    check_row(start_cluster(1).addresses, row, seed)
