"""Texts that others send, where a person reads them."""

from __future__ import annotations

#: In characters.
MOST_TEXT = 100


def plain(text: str, most: int = MOST_TEXT) -> str:
    """Fit for a line of a log or a terminal: without characters that do something there."""
    return "".join(each for each in text[: 4 * most] if each.isprintable())[:most].strip()
