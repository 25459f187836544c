"""The printed production set-up agrees with the product. `tests.campaigns.systemd --sized` runs it."""

from __future__ import annotations

import re
import tomllib
from types import SimpleNamespace

import pytest
from raftstorage.node.datadir.disk_space import default_reserve
from raftstorage.node.upkeep.facts import estimate_restore_bytes
from raftstorage.node.upkeep.runner import RESERVE_FACTOR

from tests.campaigns.systemd.manual import (
    ADMIN_SCRIPT,
    OPERATING_PLONE,
    OPERATIONS,
    PLONE,
    PRODUCTION,
    ROOT,
    TRYING_PLONE,
    UNIT,
)
from tests.support.manual import read_blocks, read_page
from tests.support.sizing import GIB, compute_disk_bytes

PINS = "ops/image/requirements.txt"


def mock_engine(local: int, offloaded: int) -> SimpleNamespace:
    return SimpleNamespace(approximate_size=lambda: (local, 0), offloading=SimpleNamespace(total_bytes=offloaded))


@pytest.mark.parametrize("databases", [1, 10])
@pytest.mark.parametrize("offloaded", [0, 20 * GIB, 5000 * GIB])
@pytest.mark.parametrize("local", [0, GIB, 30 * GIB, 1000 * GIB])
def test_the_recommended_disk_admits_a_test_restore(local: int, offloaded: int, databases: int) -> None:
    disk = compute_disk_bytes(total=databases * local, largest=local + offloaded)
    used = 2 * databases * local + GIB  # half of the blob files can be garbage, and the log is kept too
    needed = estimate_restore_bytes(SimpleNamespace(engines={0: mock_engine(local, offloaded)}))
    assert disk - used - needed >= RESERVE_FACTOR * default_reserve(disk)


def test_the_unit_and_the_admin_commands_keep_temporary_files_on_a_disk() -> None:
    assert "\nEnvironment=TMPDIR=/var/tmp\n" in (ROOT / UNIT).read_text()
    definitions = (ROOT / ADMIN_SCRIPT).read_text()
    assert "export TMPDIR=${TMPDIR:-/var/tmp}" in definitions
    assert "-E TMPDIR=/var/tmp" in definitions.partition("as_node()")[2]


def test_the_unit_requires_only_the_mounts_of_the_data_directory() -> None:
    (options,) = read_blocks(PRODUCTION, "Configure the cluster", "toml")
    assert re.findall(r"(?m)^RequiresMountsFor=(.*)", (ROOT / UNIT).read_text()) == [tomllib.loads(options)["dir"]]


@pytest.mark.parametrize("page", [PRODUCTION, OPERATIONS, PLONE, TRYING_PLONE, OPERATING_PLONE])
def test_each_installation_has_constraints(page: str) -> None:
    installations = re.findall(r"pip install .*", read_page(page).replace("\\\n", ""))
    assert installations and [each for each in installations if " -c " not in each] == []
    assert all(f" -c {PINS} " in each for each in installations if "'.[backup,node" in each)


def test_rocksdict_is_allowed_only_up_to_its_tested_release() -> None:
    (tested,) = re.findall(r"(?m)^rocksdict==(.*)", (ROOT / PINS).read_text())
    node = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["node"]
    (requirement,) = (each for each in node if each.startswith("rocksdict"))
    assert requirement.endswith(f",<={tested}")
