"""The directories of the tests import in one direction."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
#: The directories and modules at the top of `tests`. Each may use only itself and earlier entries.
LAYERS = (
    "upstream",
    "released",
    "lowest",
    "support",
    "conftest",
    "mutation",
    "changed",
    "simulation",
    "conformance",
    "unit",
    "bench",
    "campaigns",
    "e2e",
    "architecture",
)

#: Matched against the text, because many tests keep the programs that they run in strings.
_USE = re.compile(
    r"""(?:\bfrom |\bimport |(?<!`python )-m |["'])tests\.(\w+)|\bfrom tests import (\([^)]*\)|[\w, ]+)"""
)


def get_layer(path: Path) -> str:
    return path.relative_to(TESTS).parts[0].removesuffix(".py")


def find_used_layers(source: str) -> set[str]:
    """Return the layers that `source` imports or runs. A command in backticks is only a mention."""
    return {name for match in _USE.findall(source) for name in re.findall(r"\w+", "".join(match))} & set(LAYERS)


def test_every_directory_has_a_layer() -> None:
    assert {get_layer(path) for path in TESTS.rglob("*.py")} - {"__init__"} == set(LAYERS)


def test_no_directory_uses_a_later_layer() -> None:
    violations = [
        f"{path.relative_to(TESTS)} uses tests.{used}"
        for path in sorted(TESTS.rglob("*.py"))
        if (layer := get_layer(path)) in LAYERS
        for used in find_used_layers(path.read_text())
        if LAYERS.index(used) > LAYERS.index(layer)
    ]
    assert violations == [], "move the shared code to tests/support"


@pytest.mark.parametrize(
    "source",
    [
        "import tests.e2e.helper",
        "from tests.e2e import helper",
        "from tests import e2e",
        "from tests import (\n    bench,\n    e2e,\n)",
        'run([sys.executable, "-m", "tests.e2e.helper"])',
        'run(f"{python} -m tests.e2e.helper")',
    ],
)
def test_layer_check_detects_each_kind_of_use(source: str) -> None:
    assert "e2e" in find_used_layers(source)
