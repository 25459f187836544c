"""The manual describes the present release, so only its three pages about releases may name one."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from raftstorage.proto import SOFTWARE_VERSION

ROOT = Path(__file__).parents[2]
PAGES_ABOUT_RELEASES = {"CHANGELOG.md", "docs/reference/upgrade-steps.md", "docs/reference/versions.md"}

RELEASES = re.findall(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)
_RELEASE = re.compile(
    rf"(?<![\d.])(?:{'|'.join(map(re.escape, RELEASES))})(?!\.?\d)"
    r"|\b(?:releases?|versions?|RaftStorage) (?:before |up to |since )?0\.\d",
    re.IGNORECASE,
)
#: The present version in the name of an image or a wheel, or in a pin.
_PACKAGE_NAME = re.compile(rf"raftstorage(?:[:-]| = ){re.escape(SOFTWARE_VERSION)}")


def find_lines_with_releases(text: str) -> list[str]:
    return [line for line in text.splitlines() if _RELEASE.search(_PACKAGE_NAME.sub("", line))]


def test_no_other_page_names_a_release() -> None:
    found = []
    for path in [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "helm").rglob("*.md")]:
        page, text = path.relative_to(ROOT).as_posix(), path.read_text("utf-8")
        if page not in PAGES_ABOUT_RELEASES:
            found += [f"{page}: {line}" for line in find_lines_with_releases(text)]
    assert found == [], "describe the present release, or move the fact to versions.md or upgrade-steps.md"


@pytest.mark.parametrize(
    ("line", "names_release"),
    [
        ("This was fixed in 0.9.0.", True),
        ("Releases before 0.11 ignore the file.", True),
        (f"This needs {SOFTWARE_VERSION} or later.", True),
        ("docker run raftstorage:0.1.0", True),
        (f"docker run raftstorage:{SOFTWARE_VERSION}", False),
        ("The node at 10.0.1.0 waits 0.1 s.", False),
    ],
)
def test_a_release_is_recognized(line: str, names_release: bool) -> None:
    assert bool(find_lines_with_releases(line)) == names_release
