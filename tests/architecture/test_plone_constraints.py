"""Plone is installed from one constraints file, which pins releases that RaftStorage accepts."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[2]
CONSTRAINTS = "helm/examples/plone/constraints.txt"


def read_pins() -> dict[str, Version]:
    lines = [line for line in (ROOT / CONSTRAINTS).read_text().splitlines() if not line.startswith("#")]
    return {canonicalize_name(name): Version(version) for name, version in (line.split("==") for line in lines)}


def test_no_pin_is_a_pre_release() -> None:
    pins = read_pins()
    assert {"plone", "products-cmfplone", "zope", "zeo", "relstorage"} <= pins.keys()
    assert [name for name, version in pins.items() if version.is_prerelease] == []


def test_every_dependency_of_the_client_is_pinned_to_a_version_that_it_accepts() -> None:
    pins, project = read_pins(), tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for requirement in map(Requirement, project["dependencies"]):
        assert pins[canonicalize_name(requirement.name)] in requirement.specifier, requirement


def test_every_printed_command_that_downloads_plone_uses_the_constraints() -> None:
    commands = [
        command
        for file in [*ROOT.glob("docs/**/*.md"), ROOT / "helm/examples/plone/Containerfile"]
        for command in re.findall(r"pip (?:install|wheel) .* Plone\b.*", file.read_text())
    ]
    assert len(commands) >= 3
    assert [command for command in commands if f"-c {CONSTRAINTS} " not in command] == []
