"""Parsing of booleans, sizes, durations and percentages, and formatting of numbers and untrusted text for display.

Command-line options, configuration keys and URIs all use these parsers, so they accept the same syntax.
"""

from __future__ import annotations

import re
import shlex

#: The spellings of booleans that ZConfig (yes, on, true) and zodburi (1, t) accept.
_TRUE_WORDS, _FALSE_WORDS = ("yes", "true", "on", "1", "t"), ("no", "false", "off", "0", "f")
#: As in ZConfig, 1 KB has 1024 bytes.
_SIZE_UNITS = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}
_SIZE = re.compile(r"(.*?)\s*(?:([kmgt])i?b?|b)?", re.ASCII)
_DURATION_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0}
_UNIT_NAMES = {"sec": "s", "second": "s", "min": "m", "minute": "m", "hour": "h", "day": "d", "week": "w"}
_DURATION_PART = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([a-z]+)\s*", re.ASCII)

#: The default length limit of `sanitize_text`.
MAX_TEXT_CHARS = 100


def parse_boolean(text: str) -> bool:
    """Parse a boolean such as "yes" or "off". Raises ValueError if the text is not recognized."""
    word = text.strip().lower()
    if word not in _TRUE_WORDS + _FALSE_WORDS:
        raise ValueError(f"not a valid boolean value: {text!r}; write yes or no, true or false, on or off, 1 or 0")
    return word in _TRUE_WORDS


def parse_size(text: str) -> int:
    """Parse a size in bytes. K, Ki, KB and KiB all mean 1024, and so on up to T. Raises ValueError if invalid."""
    try:
        found = _SIZE.fullmatch(text.strip().lower())
        number, factor = (found[1], _SIZE_UNITS[found[2] or ""]) if found else ("", 1)
        size = float(number) * factor if "." in number and factor > 1 else int(number) * factor
        if not 0 <= size < float("inf"):
            raise ValueError
        return int(size)
    except ValueError:
        raise ValueError(f"not a number of bytes: {text!r}; write 5000000, 64KB, 128MB or 2GB") from None


def parse_duration(text: str, unit: str = "s") -> float:
    """Parse a duration, such as "90s" or "1h30m", into seconds. A bare number is in `unit`.

    Raises ValueError if the text is invalid. If `unit` is days, "6m" is invalid too: it could mean months, and a
    pack cannot be undone.
    """
    words = text.strip().lower()
    parts = _DURATION_PART.findall(words)
    try:
        if (
            parts
            and not _DURATION_PART.sub("", words)
            and not (unit == "d" and any(name == "m" for _, name in parts))
        ):
            value = sum(float(number) * _DURATION_UNITS[_normalize_unit(name)] for number, name in parts)
        else:
            value = float(words) * _DURATION_UNITS[unit]
        if not 0 <= value < float("inf"):
            raise ValueError
        return value
    except (ValueError, KeyError):
        name = next((word for word in reversed(_UNIT_NAMES) if _UNIT_NAMES[word] == unit), unit)
        others = "12h, 7d, 2w" if unit == "d" else "500ms, 30s, 5m, 2h, 1d"
        raise ValueError(f"not a number of {name}s: {text!r}; you can also give a unit: {others}") from None


def _normalize_unit(name: str) -> str:
    word = name if name in _DURATION_UNITS else name.removesuffix("s")
    return _UNIT_NAMES.get(word, word)


def parse_percent(text: str) -> int:
    """Parse a whole percentage, with or without "%". Raises ValueError if it is invalid."""
    try:
        share = int(text.strip().removesuffix("%"))
        if share < 0:
            raise ValueError
        return share
    except ValueError:
        raise ValueError(f"not a whole number of percent: {text!r}; write 10 or 10%") from None


def format_count(count: int, singular: str, plural: str = "") -> str:
    """Format a count with its noun, as in "1 blob" or "2,000 blobs". `plural` defaults to `singular` plus "s"."""
    return f"{count:,} {singular if count == 1 else plural or f'{singular}s'}"


def format_duration(seconds: float) -> str:
    """Format a duration in the largest suitable unit, such as "3 h"."""
    for unit, length in (("d", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length:.0f} {unit}"
    return f"{max(0.0, seconds):.0f} s"


def format_size(count: int) -> str:
    """Format a byte count with a binary unit, such as "1.5 MiB"."""
    value = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if value < 1024:
            return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"
        value /= 1024
    return f"{value:.1f} TiB"


def quote_argument(value: object) -> str:
    """Return `value` as one word of a printed shell command. Unprintable characters are escaped."""
    if (text := str(value)).isprintable():
        return shlex.quote(text)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in text.encode(errors="surrogateescape")) + "'"


def shorten_text(text: str, max_chars: int) -> str:
    """Return `text`, or as many of its sentences as fit. If the first does not fit, cut it after a word."""
    if len(text) <= max_chars:
        return text
    if sentences := text[: max_chars + 1].rpartition(". ")[0]:
        return sentences
    start = text[: max_chars - len(" ...") + 1]
    return f"{start.rpartition(' ')[0] or start[:-1]} ..."


def sanitize_text(text: str, max_chars: int = MAX_TEXT_CHARS) -> str:
    """Remove unprintable characters from `text` and truncate it, so that it is safe for a log or a terminal."""
    return "".join(each for each in text[: 4 * max_chars] if each.isprintable())[:max_chars].strip()
