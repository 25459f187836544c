"""Every name that a release has offered still works: see `tests/released/names.py`."""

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
    missing = names.find_missing(released, set(offered.splitlines()))
    assert not missing, "\n".join(["keep these released names working, for example as aliases:", *missing])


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


def test_recording_a_release_only_adds_rows(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(names, "NAMES_FILE", tmp_path / "names.txt")
    names.NAMES_FILE.write_text("uri old\nuri zone\n")
    assert names.add_released_names({"uri zone", "uri new"}) == 1
    assert names.read_released_names() == ["uri new", "uri old", "uri zone"]
