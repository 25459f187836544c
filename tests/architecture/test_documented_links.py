"""Links between the manual's pages resolve, and the files that the pages name exist."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [
    ROOT / "README.md",
    ROOT / "helm" / "raftstorage" / "README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]
SOURCES = ("node", "client", "ops", "tests", "helm", "proto")


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub and GitLab generate for the page's headings."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}


def broken_links(page: Path) -> list[str]:
    found = []
    for link in re.findall(r"\]\(([^)]+)\)", page.read_text()):
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        if not link.startswith("http") and (not target.exists() or (anchor and anchor not in anchors(target))):
            found.append(link)
    return found


def missing_files(page: Path) -> list[str]:
    """Return the repository paths that the page names in backticks but that do not exist."""
    named = re.findall(rf"`((?:{'|'.join(SOURCES)})/[\w/.]*)`", page.read_text())
    return [name for name in named if not (ROOT / name).exists()]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_and_paths_exist(page: Path) -> None:
    assert (broken_links(page), missing_files(page)) == ([], [])


def test_messages_name_existing_sections() -> None:
    """A message names a section as (docs/PAGE.md, Heading)."""
    sources = [file.read_text() for top in ("node", "client", "ops") for file in (ROOT / top).rglob("*.py")]
    named = [
        reference
        for source in sources
        if "(docs/" in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
        for reference in re.findall(r"\((docs/\S+\.md), ([^)]+)\)", node.value)
    ]
    assert named
    assert [(page, heading) for page, heading in named if f"# {heading}\n" not in (ROOT / page).read_text()] == []


def test_broken_links_and_paths_are_detected(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# One\n[a](#one) [b](#two) [c](gone.md) `node/gone.py`")
    assert (broken_links(page), missing_files(page)) == (["#two", "gone.md"], ["node/gone.py"])
