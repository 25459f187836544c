"""The public API is exactly what `public_api.txt` lists, and includes everything that a release has offered.

A listed name is a promise. Give new plumbing a leading underscore instead of adding it to the list.
"""

from __future__ import annotations

import ast
import inspect
import json
import textwrap
from importlib import import_module
from pathlib import Path

import pytest

HERE = Path(__file__).parent
RELEASES = sorted((HERE.parent / "released").glob("*/public.json"))
#: The public modules, and their public names. None stands for the module's `__all__`.
MODULES = {
    "raftstorage.client": None,
    "raftstorage.client.collections": None,
    "raftstorage.client.config.section": ["RaftStorageSection"],
    "raftstorage.client.config.uri": ["resolve_cluster", "resolve_embedded"],
    "raftstorage.client.wsgi": ["make_filter"],
    "raftstorage.node": None,
    "raftstorage.node.node": ["Node"],
    "raftstorage.node.options": ["NodeOptions"],
    "raftstorage.ops.cli": ["app"],
    "raftstorage.ops.local": ["ClusterError", "LocalCluster"],
}
#: Modules that pickles in users' databases name, with a name that each must keep.
STORED = {
    "raftstorage.client.collections.collection": "Collection",
    "raftstorage.client.collections.declared": "Index",
    "raftstorage.client.collections.index_trees": "Members",
    "raftstorage.ops.bench_objects": "Thing",
    "raftstorage.ops.demo_objects": "Car",
}


def list_members(cls: type) -> set[str]:
    """Return the members without an underscore that our classes define, including instance attributes."""
    found = set()
    for base in cls.__mro__:
        if base.__module__.startswith("raftstorage.") and ".fallback." not in base.__module__:
            found |= {*vars(base), *inspect.get_annotations(base)}
            for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(base)))):
                match node:
                    case ast.Attribute(value=ast.Name("self"), ctx=ast.Store()):
                        found.add(node.attr)
    return {name for name in found if not name.startswith("_")}


def list_public_names() -> set[str]:
    found, seen = set(), set()
    for path, names in MODULES.items():
        module = import_module(path)
        for name in names or module.__all__:
            found.add(f"{path}.{name}")
            if isinstance(value := getattr(module, name), type) and value not in seen:
                seen.add(value)
                found |= {f"{path}.{name}.{member}" for member in list_members(value)}
    return found


def test_public_names_are_the_listed_ones() -> None:
    assert list_public_names() == set((HERE / "public_api.txt").read_text().split())


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.parent.name)
def test_released_names_still_exist(release: Path) -> None:
    names = [row.removeprefix("name ") for row in json.loads(release.read_text()) if row.startswith("name ")]
    missing = []
    for name in names:
        path = max((each for each in MODULES if name.startswith(f"{each}.")), key=len)
        owner, _, member = name.removeprefix(f"{path}.").partition(".")
        value = getattr(import_module(path), owner, None)
        if value is None or (member and member not in dir(value)):
            missing.append(name)
    assert names
    assert missing == []


@pytest.mark.parametrize(("path", "name"), STORED.items())
def test_stored_classes_keep_their_module(path: str, name: str) -> None:
    assert getattr(import_module(path), name).__module__ == path
