"""No child process imports from the working directory."""

import re
import subprocess
from pathlib import Path

import pytest
from raftstorage.proto.util.child_commands import build_python_command

from tests.support.commands import ROOT


@pytest.mark.integration
def test_a_child_ignores_the_modules_in_its_working_directory(tmp_path):
    (tmp_path / "secrets.py").write_text("raise SystemExit(1)")
    subprocess.run(build_python_command("-m", "secrets"), cwd=tmp_path, check=True)


def test_no_other_module_builds_such_a_command():
    paths = [path for package in ("client", "node", "ops", "proto") for path in Path(ROOT, package).rglob("*.py")]
    found = {path.name for path in paths if re.search(r'executable(\(\))?, "-(?!m", "pip)', path.read_text())}
    assert found == {"child_commands.py"}
