"""Tests of the limit on the number of gaps in a history."""

from raftstorage.node.engine.gaps import MAX_GAPS, Gap, Gaps

from tests.unit.node.engine.commands import p64


def test_oldest_gaps_are_merged_and_none_is_forgotten():
    *old, new = (Gap(p64(10 * n), p64(10 * n + 5)) for n in range(MAX_GAPS + 1))
    assert Gaps(old).with_transaction(new.start, new.end, b"") == (Gap(p64(0), p64(15)), *old[2:], new)
