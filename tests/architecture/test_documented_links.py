"""Links between the manual's pages resolve, as do those that programs print. Files that the pages name exist."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [
    *sorted(ROOT.glob("*.md")),
    ROOT / "helm" / "raftstorage" / "README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]
SOURCES = ("node", "client", "ops", "tests", "helm", "proto")
#: Every link to the manual that a release has printed. Programs that are installed keep printing them.
PRINTED_LINKS = ROOT / "tests" / "released" / "printed_links.txt"
#: A message names a section as docs/PAGE.md#anchor, or as (docs/PAGE.md, Heading).
_PRINTED_LINK = re.compile(r"(docs/[\w/-]+\.md)(?:#([\w-]+)|, ([A-Z][^)]+)(?=\)|$))?")


def make_anchor(heading: str) -> str:
    """Return the anchor that GitHub and GitLab generate for a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-")


def anchors(page: Path) -> set[str]:
    return set(map(make_anchor, re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)))


def resolves(target: Path, anchor: str) -> bool:
    return target.exists() and (not anchor or anchor in anchors(target))


def broken_links(page: Path) -> list[str]:
    found = []
    for link in re.findall(r"\]\(([^)]+)\)", page.read_text()):
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        if not link.startswith("http") and not resolves(target, anchor):
            found.append(link)
    return found


def missing_files(page: Path) -> list[str]:
    """Return the repository paths that the page names in backticks but that do not exist."""
    named = re.findall(rf"`((?:{'|'.join(SOURCES)})/[\w/.]*)`", page.read_text())
    return [name for name in named if not (ROOT / name).exists()]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_and_paths_exist(page: Path) -> None:
    assert (broken_links(page), missing_files(page)) == ([], [])


def list_printed_texts(file: Path) -> Iterator[str]:
    """Yield a file's strings or lines, without its docstrings and comments."""
    if ".md" not in (source := file.read_text("utf-8", "replace")):
        return
    if file.suffix != ".py":
        yield from (line for line in source.splitlines() if not line.lstrip().startswith(("#", "//")))
        return
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield re.sub(r"^(?=[\w-]+\.md)", "docs/operations/", node.value)  # such a message adds the directory


def read_printed_links() -> set[str]:
    return {line for line in PRINTED_LINKS.read_text().splitlines() if not line.startswith("#")}


def test_every_link_that_a_release_has_printed_resolves() -> None:
    links = (link.partition("#") for link in sorted(read_printed_links()))
    assert [(page, anchor) for page, _, anchor in links if not resolves(ROOT / page, anchor)] == []


def test_every_link_that_this_release_prints_is_recorded() -> None:
    chart = [file for top in ("files", "templates") for file in (ROOT / "helm/raftstorage" / top).rglob("*.*")]
    modules = [file for top in ("node", "client", "ops", "proto") for file in (ROOT / top).rglob("*.py")]
    printed = {
        f"{page}#{anchor or make_anchor(heading)}".rstrip("#")
        for file in chart + modules
        for text in list_printed_texts(file)
        for page, anchor, heading in _PRINTED_LINK.findall(text)
    }
    assert {"docs/operations/alerts.md#raftstoragedown", "docs/operations/membership.md#add-a-node"} <= printed
    assert printed - read_printed_links() == set(), f"add these links to {PRINTED_LINKS}"


def test_broken_links_and_paths_are_detected(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# One\n[a](#one) [b](#two) [c](gone.md) `node/gone.py`")
    assert (broken_links(page), missing_files(page)) == (["#two", "gone.md"], ["node/gone.py"])
