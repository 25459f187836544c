"""Checks that the container image's build inputs are consistent.

`tests.campaigns.kubernetes` builds and runs it.
"""

from __future__ import annotations

import re
import tomllib
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[3]
FILE = ROOT / "ops" / "image" / "Containerfile"
TEXT = FILE.read_text()
(PINS, EXTRAS) = re.findall(r"^#     python3.11 -m pip wheel -w wheelhouse -c (\S+) '\.\[(.+)\]'$", TEXT, re.M)[0]
#: The environment for requirement markers: the image's platform, not the platform that runs the tests.
IMAGE = {"sys_platform": "linux", "platform_system": "Linux", "os_name": "posix", "python_version": "3.11"}


def pinned() -> dict[str, str]:
    lines = [line for line in (ROOT / PINS).read_text().splitlines() if not line.startswith("#")]
    return dict(re.fullmatch(r"([a-z0-9-]+)==([\w.]+)", line).groups() for line in lines)  # type: ignore[union-attr]


def required(name: str, extras: set[str]) -> list[Requirement]:
    """Return the requirements of the locally installed package that apply in the image."""
    found = [Requirement(text) for text in distribution(name).requires or []]
    return [
        each
        for each in found
        if not each.marker or any(each.marker.evaluate(IMAGE | {"extra": extra}) for extra in extras | {""})
    ]


def test_every_required_package_is_pinned() -> None:
    pins = pinned()
    begin = ("raftstorage", frozenset(EXTRAS.split(",")))
    pending, seen = [begin], {begin}
    while pending:
        name, extras = pending.pop()
        for each in required(name, set(extras)):
            package = canonicalize_name(each.name)
            if package != "raftstorage":
                assert package in pins, f"{name} needs {each}: {PINS} does not pin it"
                assert each.specifier.contains(pins[package]), f"{name} needs {each}, not {pins[package]}"
            requirement = (package, frozenset(each.extras))
            if requirement not in seen and (package == "raftstorage" or is_installed(package, pins[package])):
                seen.add(requirement)
                pending.append(requirement)


def is_installed(package: str, version: str) -> bool:
    """Return whether exactly this version is installed. Another version may have different requirements."""
    try:
        return distribution(package).version == version
    except PackageNotFoundError:
        return False


def test_the_image_pins_its_base_and_installs_only_wheels() -> None:
    (base,) = re.findall(r"^ARG PYTHON=(.+)$", TEXT, re.M)
    assert re.search(r"@sha256:[0-9a-f]{64}$|:3\.11\.\d+-", base)
    stages = re.findall(r"^FROM (\S+)(?: AS (\w+))?$", TEXT, re.M)
    assert {begun for begun, _ in stages} == {"${PYTHON}", "scratch"}
    copied = re.findall(r"^(?:COPY|ADD) (?:--from=(\w+) )?(\S+) (\S+)$", TEXT, re.M)
    assert {stage for stage, _, _ in copied} - {""} <= {name for _, name in stages}
    assert [(source, target) for stage, source, target in copied if not stage] == [(".", "/context")]
    assert f"-w /wheelhouse -c {PINS} '.[{EXTRAS}]'" in TEXT, "both builds must collect the same wheels"
    assert "--no-index --find-links=/wheelhouse" in TEXT
    assert f"'raftstorage[{EXTRAS}]'" in TEXT


def test_the_build_context_has_everything_that_the_wheel_needs() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    needed = {"pyproject.toml", settings["project"]["readme"], *settings["project"]["license-files"]}
    needed |= {directory.split("/")[0] for directory in settings["tool"]["setuptools"]["package-dir"].values()}
    assert set(re.findall(r"^!(.+)$", (ROOT / ".dockerignore").read_text(), re.M)) == needed
