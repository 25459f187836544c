"""Extracts commands and manifests from the manual, so that the checks run them as printed."""

from __future__ import annotations

import glob
import re
from pathlib import Path

import yaml

from tests.campaigns.kubernetes.api import Object
from tests.support.manual import DOCS, find_blocks, remove_blocks

ROOT = Path(__file__).parents[3]
#: The values of the manual's placeholders. The image is imported under the name that Docker Hub would give it.
PLACEHOLDERS = {"REGISTRY": "docker.io/library", "BUCKET": "backups", "NAMESPACE": "default"}
#: A glob pattern for the pages on the chart, which are searched as one page.
CHART_PAGES = "kubernetes*.md"


def block(containing: str, page: str = CHART_PAGES, **placeholders: str) -> str:
    """Return the only code block of the page that contains the given text."""
    blocks = find_blocks(_read(page))
    return _fill(_only([each for each in blocks if containing in each], containing), placeholders)


def manifest(containing: str, page: str = CHART_PAGES, **placeholders: str) -> Object:
    """Return the parsed YAML of the only code block that contains the given text."""
    return dict(yaml.safe_load(block(containing, page, **placeholders)))


def span(containing: str, page: str = CHART_PAGES, **placeholders: str) -> str:
    """Return the only inline code of the page that contains the given text."""
    spans = re.findall(r"`([^`]+)`", remove_blocks(_read(page)))
    return _fill(_only([each for each in spans if containing in each], containing), placeholders)


def inline_values(containing: str) -> Object:
    """Return the parsed YAML of the only inline code that contains the given text."""
    return dict(yaml.safe_load(span(containing)))


def _read(page: str) -> str:
    """Return the text of the pages that match a pattern, which is absolute or relative to docs/operations."""
    paths = glob.glob(str(DOCS / "operations" / page))  # noqa: PTH207 - Path.glob refuses an absolute pattern
    return "\n".join(Path(path).read_text() for path in sorted(paths))


def _only(found: list[str], containing: str) -> str:
    assert len(set(found)) == 1, f"the manual has {len(found)} examples with {containing!r}"
    return found[0]


def _fill(text: str, placeholders: dict[str, str]) -> str:
    for name, value in (PLACEHOLDERS | placeholders).items():
        text = re.sub(rf"\b{name}\b", value, text)
    return text
