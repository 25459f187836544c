"""A child process finds the modules that its parent finds, but imports nothing else from the working directory."""

import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from raftstorage.proto.util.child_commands import build_python_command, build_python_environment

from tests.support.commands import ROOT


@pytest.mark.integration
def test_a_child_ignores_the_modules_in_its_working_directory(tmp_path):
    (tmp_path / "secrets.py").write_text("raise SystemExit(1)")
    subprocess.run(build_python_command("-m", "secrets"), cwd=tmp_path, check=True)


def test_no_other_module_builds_such_a_command():
    paths = [path for package in ("client", "node", "ops", "proto") for path in Path(ROOT, package).rglob("*.py")]
    found = {path.name for path in paths if re.search(r'executable(\(\))?, "-(?!m", "pip)', path.read_text())}
    assert found == {"child_commands.py"}


def test_every_such_command_gets_the_environment():
    sources = [
        path for package in ("client", "node", "ops", "proto") for path in Path(ROOT, package).rglob("*.py")
    ]
    texts = {path.name: text for path in sources if "build_python_command(" in (text := path.read_text())}
    assert len(texts) > 5
    assert [name for name, text in texts.items() if "build_python_environment()" not in text] == []


def list_child_paths():
    return build_python_environment()["PYTHONPATH"].split(os.pathsep)


@pytest.mark.parametrize("entry", ["", ".", "{}", "{}/link"])
@pytest.mark.parametrize(
    ("module", "file", "variable", "is_kept"),
    [
        ("application", "application.py", "", False),
        ("ZODB", ".venv/site-packages/ZODB/__init__.py", "", False),
        ("ZODB", "ZODB/__init__.py", "", True),
        ("raftstorage", "raftstorage/__init__.py", "", True),
        ("rocksdict", "rocksdict/__init__.py", "", True),
        ("zope.interface", "zope/interface/__init__.py", "", True),
        ("typing_extensions", "typing_extensions.py", "", True),
        ("application", "application.py", ".", True),
    ],
)
def test_the_working_directory_is_passed_on_only_if_needed(
    tmp_path, monkeypatch, entry, module, file, variable, is_kept
):
    (tmp_path / "link").symlink_to(tmp_path)
    with monkeypatch.context() as patch:
        patch.chdir(tmp_path)
        patch.setenv("PYTHONPATH", variable)
        patch.setattr(sys, "path", [entry.format(tmp_path), "/eggs/ZODB.egg", "lib", "/split:here"])
        patch.setitem(sys.modules, module, SimpleNamespace(__file__=str(tmp_path / file)))
        found = list(dict.fromkeys(Path(each).resolve() for each in list_child_paths()))
    assert found == [tmp_path] * is_kept + [Path("/eggs/ZODB.egg"), tmp_path / "lib"]


def test_paths_that_were_set_for_children_stay(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join(["/plugins", "", "/eggs"]))
        patch.setattr(sys, "path", ["/eggs"])
        assert list_child_paths() == ["/eggs", "/plugins"]


def test_a_deleted_working_directory_is_omitted(tmp_path, monkeypatch):
    (deleted := tmp_path / "deleted").mkdir()
    with monkeypatch.context() as patch:
        patch.chdir(deleted)
        deleted.rmdir()
        patch.setattr(sys, "path", ["", "/eggs"])
        assert list_child_paths() == ["/eggs"]


LAUNCHER = """
import sys
sys.path[0:0] = {packages!r}
from raftstorage.ops.child import spawn_module
sys.exit(spawn_module("secrets").wait())
"""


@pytest.mark.integration
def test_a_module_is_spawned_from_a_launcher_script(tmp_path):
    """The interpreter has no packages of its own, as with buildout."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "bare"], check=True)
    (tmp_path / "secrets.py").write_text("raise SystemExit(1)")
    eggs = tmp_path / "eggs"
    package = eggs / "raftstorage"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    for name in ("ops", "proto"):
        (package / name).symlink_to(ROOT / name)
    packages = [str(eggs), *(each for each in sys.path if each.endswith("site-packages"))]
    (tmp_path / "launcher").write_text(LAUNCHER.format(packages=packages))
    subprocess.run([tmp_path / "bare/bin/python", "launcher"], cwd=tmp_path, env={}, check=True)


@pytest.mark.integration
def test_an_added_directory_replaces_no_standard_module(tmp_path, monkeypatch):
    """pytest adds the directory of each test file."""
    for name in ("secrets", "random", "_csv"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(1)")
    (tmp_path / "application.py").touch()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "path", [str(tmp_path), *sys.path])
        environment = build_python_environment()
    subprocess.run(build_python_command("-c", "import application, csv, secrets"), env=environment, check=True)


def test_another_added_directory_stays_first(tmp_path, monkeypatch):
    """Its `sitecustomize` must win over the one that Debian has among the standard modules."""
    (tmp_path / "sitecustomize.py").touch()
    (tmp_path / "html").mkdir()
    (tmp_path / "profile.txt").touch()
    monkeypatch.syspath_prepend(tmp_path)
    assert list_child_paths()[0] == str(tmp_path)


def test_an_entry_that_python_ignores_is_left_out(monkeypatch):
    """A program may append an unset variable of the environment."""
    expected = list_child_paths()
    monkeypatch.setattr(sys, "path", [*sys.path, None, b"/bytes"])
    assert list_child_paths() == expected
