"""The list of sampled tests stays valid when a test is renamed or moved."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_sampled_tests_exist() -> None:
    for line in (ROOT / "tests/lowest/tests.txt").read_text().splitlines():
        path, _, name = line.partition("::")
        assert (ROOT / path).is_file(), line
        assert not name or f"def {name}(" in (ROOT / path).read_text(), line
