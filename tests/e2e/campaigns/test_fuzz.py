"""The fuzzing campaign still fits the parsers. This needs no atheris."""

from importlib.util import find_spec

import pytest

from tests.campaigns.fuzz.targets import TARGETS, Target


@pytest.mark.parametrize("name", TARGETS)
def test_a_target_accepts_its_seeds(name, tmp_path):
    target = Target(name, tmp_path)
    assert target.seeds
    assert [seed for seed in target.seeds if not target.execute(seed)] == []
    assert [module for module in target.modules if not find_spec(module)] == []
