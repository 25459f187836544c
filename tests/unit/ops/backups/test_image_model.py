"""A model test of base images. `--thorough` runs longer histories, and `--seed` repeats one."""

import pytest

from tests.unit.ops.backups.image_history import run_history
from tests.unit.ops.backups.image_model import Site
from tests.unit.ops.backups.simulated_time import SimulatedTime

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("rounds", [2, pytest.param(15, marks=pytest.mark.thorough)])
def test_every_restore_equals_the_oracle_and_a_restore_from_the_segments(rounds, rng, tmp_path, monkeypatch):
    # The date is in the future, because grpcio computes its deadlines from `time.time`.
    clock = SimulatedTime(monkeypatch, "2100-01-01T05:00")
    with Site(tmp_path) as site:
        print(f"{run_history(site, clock, rng, rounds)} restores have used an image")
