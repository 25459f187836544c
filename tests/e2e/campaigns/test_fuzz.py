"""The fuzzing campaign still fits the parsers. This needs no atheris."""

from importlib.util import find_spec

import pytest

from tests.campaigns.fuzz.targets import HARNESSES


@pytest.mark.parametrize("name", HARNESSES)
def test_a_harness_accepts_its_seeds(name, tmp_path):
    harness = HARNESSES[name](tmp_path)
    assert harness.seeds
    assert [seed for seed in harness.seeds if not harness.execute(seed)] == []
    assert [module for module in harness.modules if not find_spec(f"raftstorage.{module}")] == []
