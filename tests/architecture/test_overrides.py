"""A method that overrides a private method is marked, so that mypy reports a rename in the base class."""

from __future__ import annotations

import inspect
import sys
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).parents[2]


def list_classes():
    for package in ("proto", "node", "client", "ops"):
        for path in (ROOT / package).rglob("*.py"):
            # ops/plone imports Plone, and a file without a class may be a script.
            if "plone" not in path.relative_to(ROOT).parts and "\nclass " in path.read_text("utf-8"):
                name = ".".join(("raftstorage", *path.relative_to(ROOT).with_suffix("").parts))
                module = import_module(name.removesuffix(".__init__"))
                yield from (each for each in vars(module).values() if _is_defined_in(each, module))


def _is_defined_in(value, module):
    return isinstance(value, type) and sys.modules.get(value.__module__) is module


def list_private_overrides():
    for cls in list_classes():
        bases = [each for each in cls.__mro__[1:] if each.__module__.startswith("raftstorage.")]
        for name, member in vars(cls).items():
            function = getattr(member, "fget", getattr(member, "__func__", member))
            is_private = name.startswith("_") and not name.endswith("__")
            is_method = inspect.isfunction(function) and function.__qualname__ == f"{cls.__qualname__}.{name}"
            if is_private and is_method and any(name in vars(base) for base in bases):
                yield function


def test_each_override_of_a_private_method_is_marked():
    overrides = list(list_private_overrides())
    assert "_PrivateNode._open_durable_state" in [each.__qualname__ for each in overrides]
    unmarked = [each.__qualname__ for each in overrides if not hasattr(each, "__override__")]
    assert unmarked == [], "add @override from typing_extensions"
