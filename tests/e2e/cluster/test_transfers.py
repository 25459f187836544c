"""A short run of `python -m tests.campaigns.transfers`."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

from raftstorage.ops.local import LocalCluster

from tests.campaigns.transfers.bank import run_bank
from tests.campaigns.transfers.teller import LEASE_MS


def test_killed_clients_and_leaders_tear_no_transfer(
    start_cluster: Callable[..., LocalCluster], tmp_path: Path, rng: random.Random
) -> None:
    counts = run_bank(start_cluster(lease_ms=LEASE_MS), tmp_path, rng, kills=5, leader_every=3, large_share=0.3)
    assert (counts["client kills"], counts["leader kills"]) == (4, 1)
    assert counts["transfers committed by a killed client"] >= 1
