"""The chart and the image can be upgraded separately, so the chart's scripts run in neighbouring releases."""

from __future__ import annotations

import ast
import os
import subprocess

import pytest

from tests.support.released import PREVIOUS, ROOT, Release, software

SCRIPTS = "helm/raftstorage/files"


def read_scripts(chart: str) -> list[str]:
    if chart == "current":
        return [path.read_text() for path in (ROOT / SCRIPTS).glob("*.py")]
    names = subprocess.check_output(["git", "ls-tree", "--name-only", f"{chart}:{SCRIPTS}"], cwd=ROOT, text=True)
    return [
        subprocess.check_output(["git", "show", f"{chart}:{SCRIPTS}/{name}"], cwd=ROOT, text=True)
        for name in names.split()
        if name.endswith(".py")
    ]


@pytest.mark.parametrize(("chart", "image"), [("current", PREVIOUS), (PREVIOUS, "current")])
def test_the_imports_of_a_chart_work_in_the_neighbouring_image(chart, image):
    previous = software(PREVIOUS)  # skips the test in a clone without history
    release = Release("current") if image == "current" else previous
    nodes = [node for script in read_scripts(chart) for node in ast.walk(ast.parse(script))]
    imports = {ast.unparse(node) for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)}
    code = "\n".join(each for each in imports if "raftstorage" in each)
    assert code
    done = subprocess.run(
        [release.python, "-c", code], env=os.environ | release.environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
