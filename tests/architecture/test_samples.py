"""The lists of sampled tests stay valid when a test is renamed or moved."""

from __future__ import annotations

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("sample", ["tests/quick.txt", "tests/lowest/tests.txt"])
def test_sampled_tests_exist(sample: str) -> None:
    for line in (ROOT / sample).read_text().splitlines():
        path, _, name = line.partition("::")
        assert (ROOT / path).is_file(), line
        assert not name or f"def {name}(" in (ROOT / path).read_text(), line
