"""A short run of `tests.campaigns.shared_directory`."""

from __future__ import annotations

from pathlib import Path

from tests.campaigns.shared_directory import Campaign


def test_no_transfer_is_lost_or_duplicated_when_the_owner_is_killed(tmp_path: Path) -> None:
    campaign = Campaign(tmp_path / "database", payers=3, seed=7)
    campaign.run(kills=6, between=40)  # raises if a guarantee is violated
    assert sum(campaign.killed.values()) == 6
