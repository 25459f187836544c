"""Reads the manual's code blocks, so that tests and campaigns run them as printed."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)


def read_page(page: str, heading: str | None = None) -> str:
    """Return a page in `docs`, or only its section with this heading, of the second or third level."""
    text = (DOCS / page).read_text("utf-8")
    if heading is None:
        return text
    found = re.search(rf"^(###?) {re.escape(heading)}\n", text, re.MULTILINE)
    assert found, f"{page} has no section {heading!r}"
    return re.split(rf"\n(?:##|{found[1]}) ", text[found.end() :])[0]


def read_blocks(page: str, heading: str | None = None, language: str = "sh") -> list[str]:
    """Return the code blocks of a page or section. It must have one, so that no test passes by running nothing."""
    blocks = find_blocks(read_page(page, heading), language)
    assert blocks, f"{page} has no {language!r} block in {heading or 'any section'}"
    return blocks


def find_blocks(text: str, language: str | None = None) -> list[str]:
    """Return the dedented code blocks in one language, or in all. "" selects the blocks that name no language."""
    return [textwrap.dedent(code) for named, code in _BLOCK.findall(text) if language in (None, named)]


def remove_blocks(text: str) -> str:
    """Return the text without its code blocks."""
    return _BLOCK.sub("", text)
