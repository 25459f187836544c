"""Splits CSV text into rows and cells.

The `csv` module either rejects spaces after a closing quote, or also accepts a quote that is never closed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import NamedTuple

from raftstorage.client.collections.errors import InvalidFile

#: The header must be among this many rows at the start of the file.
MAX_HEADER_ROW = 50

_LINE = re.compile(r"[^\r\n]*\r?\n?")


class Header(NamedTuple):
    """The header's row number as a spreadsheet counts, its offsets in the text, and the file's delimiter."""

    number: int
    start: int
    end: int
    delimiter: str


def find_header(text: str, delimiters: str, is_known: Callable[[str], bool]) -> Header | None:
    """Find the first row that consists of several attribute names, or else the first row with the most names.

    The search stops at a row that has only names, because later values may contain names too.
    """
    best, found, start = 0, None, 0
    for number in range(1, MAX_HEADER_ROW + 1):
        line = next(_LINE.finditer(text, start))
        ends = {}
        for delimiter in delimiters:
            row, end = _read_row(text, start, delimiter, is_padded=True) or (line[0].split(delimiter), line.end())
            ends[delimiter] = end
            cells = set(map(str.strip, row)) - {""}
            known = sum(map(is_known, cells))
            if known == len(cells) > 1:
                return Header(number, start, end, delimiter)
            if known > best:
                best, found = known, Header(number, start, end, delimiter)
        start = ends[found.delimiter] if found else max(ends.values())
    return found


def split_rows(text: str, header: Header, *, is_padded: bool) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the cells of the header and of each later row."""
    # Each of several concatenated files may start with a byte order mark.
    heading = re.escape(text[header.start : header.end].rstrip("\r\n"))
    marked_header = re.compile(rf"\ufeff{heading}(?:\r\n?|\n|\Z)")
    number, start = header.number, header.start
    while start < len(text):
        if repeated := marked_header.match(text, start):
            start = repeated.end()
        elif row := _read_row(text, start, header.delimiter, is_padded=is_padded):
            cells, start = row
            yield number, cells
        else:
            raise InvalidFile(
                f"row {number}: a quoted cell does not end properly. Put the whole cell in double quotes, and "
                "double each quote inside it"
            )
        number += 1


def _read_row(text: str, start: int, delimiter: str, *, is_padded: bool) -> tuple[list[str], int] | None:
    """Return the cells of the row at offset `start` and the next row's offset, or None after invalid quoting."""
    pattern, cells = _cell_pattern(delimiter, is_padded), []
    while cell := pattern.match(text, start):
        quoted, plain, terminator = cell.groups()
        cells.append(plain if quoted is None else quoted.replace('""', '"'))
        start = cell.end()
        if terminator != delimiter:
            return cells, start
    return None


@lru_cache
def _cell_pattern(delimiter: str, is_padded: bool) -> re.Pattern[str]:
    """Return the pattern of a cell and its terminator. Unless `is_padded`, leading spaces belong to the value."""
    spaces, separator = " \t".replace(delimiter, ""), re.escape(delimiter)
    padding = f"[{spaces}]*(?![{spaces}])"
    quoted = rf'"([^"]*(?:""[^"]*)*)"{padding}'
    plain = rf'(?!")([^{separator}\r\n]*)'
    return re.compile(rf"{padding if is_padded else ''}(?:{quoted}|{plain})({separator}|\r\n?|\n|\Z)")
