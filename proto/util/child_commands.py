"""The command line and the environment of every Python process that RaftStorage starts."""

from __future__ import annotations

import os
import sys
import sysconfig
from itertools import chain
from pathlib import Path

from raftstorage.proto.util.extras import EXTRA_MODULES
from raftstorage.proto.util.presence import is_file

#: The modules of RaftStorage and of its dependencies, apart from those of the extras.
_REQUIRED_MODULES = (
    "BTrees", "google.protobuf", "google_crc32c", "grpc", "hpack", "jinja2", "persistent", "prometheus_client",
    "raftstorage", "rich", "transaction", "typer", "typing_extensions", "uvloop", "zc.lockfile", "ZConfig", "ZODB",
    "zodbpickle", "zope.interface",
)  # fmt: skip


def build_python_command(*arguments: str, python: str = "") -> list[str]:
    """Return the command that runs `python`, or this interpreter, with `arguments` such as `-m MODULE`.

    Without `-P`, a file such as `secrets.py` in the working directory would replace the module of that name.
    """
    return [python or sys.executable, "-P", *arguments]


def build_python_environment() -> dict[str, str]:
    """Return this process's variables, with its `sys.path` as PYTHONPATH.

    A launcher script, such as buildout's, may have extended `sys.path`. The working directory is omitted for the
    same reason as in `build_python_command`, unless it has RaftStorage or a dependency, or PYTHONPATH names it.
    """
    try:
        paths = _list_search_paths(Path.cwd())
    except FileNotFoundError:  # the working directory was deleted
        paths = [each for each in _list_import_paths() if each.is_absolute()]
    # This process may have imported a standard module before a directory with a file of that name was added.
    standard = Path(sysconfig.get_path("stdlib"))
    paths.sort(key=lambda path: not path.is_relative_to(standard) and _has_standard_module(path))
    # PYTHONPATH cannot quote its separator.
    names = [str(path) for path in paths if os.pathsep not in str(path)]
    return os.environ | {"PYTHONPATH": os.pathsep.join(names)}


def _list_import_paths() -> list[Path]:
    """Return the entries of `sys.path` that are strings. Python ignores the others, such as None."""
    return [Path(each) for each in sys.path if isinstance(each, str)]


def _list_search_paths(working_directory: Path) -> list[Path]:
    paths = [working_directory / each for each in _list_import_paths()]
    # The variable differs from `sys.path` if this process has set it for its children.
    chosen = [working_directory / each for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each]
    paths += [path for path in chosen if path not in paths]
    if any(_is_same_directory(path, working_directory) for path in chosen):
        return paths
    if _has_supplied_dependency(working_directory):
        return paths
    return [path for path in paths if not _is_same_directory(path, working_directory)]


def _has_standard_module(directory: Path) -> bool:
    """Return whether a directory has a module or package with the name of a standard module."""
    try:
        entries = [each for each in directory.iterdir() if each.stem in sys.stdlib_module_names]
        return any(each.suffix == ".py" or is_file(each / "__init__.py") for each in entries)
    except OSError:  # a zip file, for example
        return False


def _has_supplied_dependency(directory: Path) -> bool:
    """Return whether RaftStorage or a dependency was imported through `directory` as an entry of `sys.path`."""
    for name in chain(_REQUIRED_MODULES, *EXTRA_MODULES.values()):
        file = getattr(sys.modules.get(name), "__file__", None)
        if file is None:
            continue
        location = Path(file).parent if Path(file).stem == "__init__" else Path(file)
        if _is_same_directory(location.parents[name.count(".")], directory):
            return True
    return False


def _is_same_directory(first: Path, second: Path) -> bool:
    return os.path.realpath(first) == os.path.realpath(second)
