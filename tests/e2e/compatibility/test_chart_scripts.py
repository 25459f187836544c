"""The chart and the image can be upgraded separately, so the chart's scripts run in neighbouring releases."""

from __future__ import annotations

import ast
import os
import subprocess

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from tests.support.released import PREVIOUS, ROOT, Release, software

SCRIPTS = "helm/raftstorage/files"
FROZEN = "proto/frozen.binpb"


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


def read_admin_fields(release: str) -> set[str]:
    """Return the names of the fields in a release's admin.proto."""
    if release == "current":
        descriptors = (ROOT / FROZEN).read_bytes()
    else:
        descriptors = subprocess.check_output(["git", "show", f"{release}:{FROZEN}"], cwd=ROOT)
    (admin,) = (each for each in FileDescriptorSet.FromString(descriptors).file if "admin" in each.name)
    return {field.name for message in admin.message_type for field in message.field}


@pytest.mark.parametrize(("chart", "image"), [("current", PREVIOUS), (PREVIOUS, "current")])
def test_the_fields_that_a_chart_reads_exist_in_the_neighbouring_image(chart, image):
    software(PREVIOUS)  # skips the test in a clone without history
    nodes = [node for script in read_scripts(chart) for node in ast.walk(ast.parse(script))]
    fields = {node.attr for node in nodes if isinstance(node, ast.Attribute)} & read_admin_fields(chart)
    assert "awaits_restore" in fields
    assert fields <= read_admin_fields(image)
