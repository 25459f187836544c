"""A short run of the campaign in which the threads of one process transfer money during faults."""

from __future__ import annotations

from tests.campaigns.threads.bank import Bank


def test_the_books_are_right_after_a_killed_leader_and_a_rollback(cluster, tmp_path, rng):
    counts = Bank(cluster, tmp_path).run(["kill", "rollback"], rng)
    assert counts["acknowledged"] > counts["refused"] + counts["unknown"]
