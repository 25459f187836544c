"""Generates the reference pages of the manual from the code. Run `python -m docs.generate` in a checkout.

Each module renders one page. The output must not depend on the machine, the terminal or library versions.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from docs.generate import (
    cli,
    client_options,
    exceptions,
    helm_values,
    metrics,
    node_options,
    python_api,
    zodb_changes,
)
from docs.generate.markdown import ROOT

COMMAND = "python -m docs.generate"
REFERENCE_DIRECTORY = ROOT / "docs" / "reference"
#: The function that returns each page's blocks of Markdown, by file name.
PAGES: dict[str, Callable[[], list[str]]] = {
    "cli.md": cli.render,
    "client-options.md": client_options.render,
    "exceptions.md": exceptions.render,
    "helm-values.md": helm_values.render,
    "metrics.md": metrics.render,
    "node-options.md": node_options.render,
    "python-api.md": python_api.render,
    "zodb-changes.md": zodb_changes.render,
}


def render_page(name: str) -> str:
    notice = f"<!-- Generated from the code. Do not edit; run `{COMMAND}`. -->"
    return "\n\n".join(filter(None, [*PAGES[name](), notice])) + "\n"


def find_stale_pages(directory: Path = REFERENCE_DIRECTORY) -> dict[Path, str]:
    """Return the correct text of each page in `directory`, and of the ZConfig schema, if it is out of date."""
    pages = {directory / name: render_page(name) for name in PAGES}
    pages[client_options.SCHEMA] = client_options.render_schema()
    return {path: text for path, text in pages.items() if not path.exists() or path.read_text("utf-8") != text}
