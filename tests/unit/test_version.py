"""Every file that names the software version agrees with `SOFTWARE_VERSION`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from raftstorage import client
from raftstorage.node.versions import VERSIONS
from raftstorage.proto import SOFTWARE_VERSION

ROOT = Path(__file__).parents[2]


def test_clients_and_nodes_report_the_version() -> None:
    assert client.__version__ == VERSIONS.software == SOFTWARE_VERSION


@pytest.mark.parametrize(
    ("file", "pattern"),
    [
        ("pyproject.toml", r'^version = "(.+)"$'),
        ("helm/raftstorage/Chart.yaml", r'^(?:version|appVersion): "?([^"\n]+)'),
        ("ops/image/Containerfile", r'(?:-t raftstorage:|image\.version=")([^"\s]+)'),
        ("compose.yaml", r"image: \S+:(\S+)"),
        ("docs/getting-started/installation.md", r"raftstorage[:-](\d[\d.]*)"),
        ("docs/guide/plone.md", r"^raftstorage = (.+)$"),
        ("README.md", r"raftstorage:(\d+\.[\d.]+)"),
        ("docs/operations/kubernetes.md", r"raftstorage:(\d+\.[\d.]+)"),
        ("docs/operations/clones.md", r"raftstorage:(\d+\.[\d.]+)"),
        ("docs/operations/quorum-loss.md", r"raftstorage:(\d+\.[\d.]+)"),
        ("docs/reference/versions.md", r"\A(?s:.*?)^\| (?:\S+ to )?(\d\S+) \|"),
        ("CHANGELOG.md", r"\A(?s:.*?)^## (\d\S+)"),
    ],
)
def test_a_file_names_the_version(file: str, pattern: str) -> None:
    assert set(re.findall(pattern, (ROOT / file).read_text(), re.MULTILINE)) == {SOFTWARE_VERSION}
