"""No commit is lost when all nodes are repeatedly killed under load and restarted in random order.

For a longer run: `pytest tests/e2e/cluster/test_cold_restarts.py --cold-restarts 50 --timeout 3600`.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster


def test_cold_restarts_lose_nothing(
    cluster: LocalCluster, start_writers: Callable[..., Any], request: pytest.FixtureRequest, rng: random.Random
) -> None:
    with start_writers(2, cluster.addresses) as writers:
        for _ in range(request.config.option.cold_restarts):
            writers.more(rng.randrange(1, 15))
            for i in rng.sample(range(3), 3):
                cluster.kill(i)
            for i in rng.sample(range(3), 3):
                cluster.start(i)
        writers.more(1)
        writers.stop()
    writers.check()
