"""The manual's commands leave no secret where git would add it."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from raftstorage.ops.certificates.authority import Authority

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[4]
#: The name of a file into which a command writes a secret.
SECRET_FILE = re.compile(r"(?:keygen|certs token [^\n`]*>) ([\w./-]+)")


def list_addable(directory: Path) -> list[str]:
    subprocess.run(["git", "init", "-q"], cwd=directory, check=True)
    command = ["git", "ls-files", "--others", "--exclude-per-directory=.gitignore"]
    return subprocess.run(command, cwd=directory, check=True, capture_output=True, text=True).stdout.split()


def test_the_checkout_ignores_the_manuals_secrets(tmp_path: Path) -> None:
    pages = [*(ROOT / "docs/operations").glob("*.md"), *(ROOT / "docs/guide").glob("*.md")]
    names = {name for page in pages for name in SECRET_FILE.findall(page.read_text())}
    assert len(names) >= 2
    (tmp_path / ".gitignore").write_text((ROOT / ".gitignore").read_text())
    (tmp_path / "certs").mkdir()
    for name in (*names, "certs/tls.key", "store.env"):
        (tmp_path / name).touch()
    assert list_addable(tmp_path) == [".gitignore"]


def test_a_new_ca_is_ignored_in_any_repository(tmp_path: Path) -> None:
    Authority(tmp_path / "pki").create_authority(1)
    assert list_addable(tmp_path) == []


def test_a_ca_does_not_hide_other_files(tmp_path: Path) -> None:
    (tmp_path / "setup.py").touch()
    Authority(tmp_path).create_authority(1)
    assert "setup.py" in list_addable(tmp_path)
