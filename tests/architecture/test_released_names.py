"""Each name in the previous release's manual works, or is in the changelog: see `tests/released/names.py`."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.released import names
from tests.support.released import ROOT

KINDS = {"name", "argument", "command", "flag", "zconfig", "uri", "value", "node-metric", "client-metric"}


@pytest.mark.integration
def test_every_released_name_is_still_offered() -> None:
    released = names.read_released_names()
    assert {row.split()[0] for row in released} == KINDS
    # In this process, other tests have registered metrics and patched classes.
    offered = subprocess.check_output([sys.executable, "-m", names.__name__], cwd=ROOT, text=True)
    missing = names.omit_members(names.find_missing(released, set(offered.splitlines())))
    changes = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    announced = names.select_mentioned(missing, changes)
    assert sorted(missing - announced) == [], "keep these names, or give their replacements in the changelog"


@pytest.mark.parametrize(
    ("released", "offered", "is_compatible"),
    [
        ("a", "a b=", True),
        ("a", "a=", True),
        ("a=", "a", False),
        ("a", "b", False),
        ("a", "*a", False),
        ("*_ **__", "oid data", True),
        ("*names", "*keys", True),
        ("*names", "name", False),
        ("*names", "**names", False),
        ("**options", "*options", False),
    ],
)
def test_compatible_arguments(released: str, offered: str, is_compatible: bool) -> None:
    def list_rows(arguments: str) -> set[str]:
        return {"name m.f", *(f"argument m.f({each})" for each in arguments.split())}

    assert (names.find_missing(list_rows(released), list_rows(offered)) == []) == is_compatible


def test_only_the_names_that_the_manual_shows_are_recorded() -> None:
    shown = {"name m.C.close", "argument m.C.close(force=)", "flag raftstorage pack --days"}
    assert (
        names.select_mentioned({*shown, "name m.C.fix"}, "To fix it, call `C.close()`, or `pack --days`.") == shown
    )
