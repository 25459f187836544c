"""The public API is exactly what `public_api.txt` lists.

A listed name is a promise. Give new plumbing a leading underscore instead of adding it to the list.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from importlib import import_module
from pathlib import Path

import pytest

from tests.released.names import MODULES

HERE = Path(__file__).parent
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


@pytest.mark.parametrize(("path", "name"), STORED.items())
def test_stored_classes_keep_their_module(path: str, name: str) -> None:
    assert getattr(import_module(path), name).__module__ == path
