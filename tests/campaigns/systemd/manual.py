"""Reads the manual's commands, for the campaign and for the tests of the production pages."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[3]
UNIT = "ops/systemd/raftstorage@.service"
PRODUCTION, OPERATIONS = "operations/production.md", "operations/systemd-operations.md"
QUORUM_LOSS = "operations/quorum-loss.md"
PLONE, MOVING = "guide/plone.md", "guide/moving-plone.md"


def read_blocks(page: str, heading: str, language: str = "sh") -> list[str]:
    """Return the code blocks of one section of a page in `docs`."""
    section = (ROOT / "docs" / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [textwrap.dedent(each) for each in re.findall(rf"```{language}\n(.*?) *```", section, re.DOTALL)]
