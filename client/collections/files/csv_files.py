"""CSV files, as spreadsheets open and save them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from typing import Any

from raftstorage.client.collections.collection import Collection
from raftstorage.client.collections.errors import InvalidFile
from raftstorage.client.collections.files.csv_rows import MAX_HEADER_ROW, find_header, split_rows
from raftstorage.client.collections.files.dump import Dump, prepare_dump
from raftstorage.client.collections.files.notation import (
    Notation,
    find_day_orders,
    find_decimal_separators,
    is_ambiguous_number,
)
from raftstorage.client.collections.files.records import Loader, References
from raftstorage.client.collections.files.schema import UNKNOWN, attribute_types, split_optional
from raftstorage.client.collections.files.spreadsheet import escape, unescape
from raftstorage.client.collections.files.text import File, needs_byte_order_mark, read_text, write_text
from raftstorage.client.collections.files.values import Formatted
from raftstorage.proto.util.text import format_count

DELIMITERS = ",;\t|"
NUMBER_TYPES = (int, float, Decimal)
#: Excel's optional first line, which names the delimiter.
_DELIMITER_LINE = re.compile(r'"?sep=(.)"?[,;\t]*(?=[\r\n])', re.IGNORECASE)
_NEEDS_QUOTES = re.compile(f'[{DELIMITERS}"\r\n]')


def dump_csv(
    members: Iterable[Any],
    file: File,
    *,
    attributes: Sequence[str] | None = None,
    references: References | None = None,
    delimiter: str = ",",
    decimal: str | None = None,
    escape_text: bool = True,
) -> int:
    """Write members to a CSV file in UTF-8. A reference to a member of a collection is written as its key.

    Text that a spreadsheet would run as a formula, or convert to a number or a date, gets a leading apostrophe,
    which `load_csv` removes. The file starts with a byte order mark, so that Excel recognizes the encoding.

    Args:
        members: A collection, a query, or any other iterable of objects or dictionaries, such as `query.values()`.
        file: A path, or an open file. A text file keeps its own encoding. Nothing is written if a member cannot be
            converted.
        attributes: The attributes to write. By default, all stored attributes are written.
        references: For an attribute whose objects are in several collections, the collection whose key to write.
        delimiter: The character between cells.
        decimal: The decimal separator, "." or ",". The default is a comma if the delimiter is a semicolon and
            `escape_text` is true, because most spreadsheets that expect semicolons read 1.234 as 1234.
        escape_text: Pass False for a file that only programs read. It then has no apostrophes and no byte order
            mark, and is not safe to open in a spreadsheet.

    Returns:
        The number of members that were written.

    Raises:
        TypeError: An attribute holds a value that cannot be written.
    """
    _require_valid_options(delimiter, decimal)
    decimal = decimal or ("," if delimiter == ";" and escape_text else ".")
    with prepare_dump(members, attributes, references) as dump, write_text(file) as output:
        if dump.names:
            output.write("\ufeff" if escape_text and needs_byte_order_mark(file) else "")
            output.write(_format_row(map(escape, dump.names) if escape_text else dump.names, delimiter))
            for cells in _format_records(dump, decimal, escape_text=escape_text):
                output.write(_format_row(cells, delimiter))  # `writelines` would spool everything in memory
    return dump.size


def _format_records(dump: Dump, decimal: str, *, escape_text: bool) -> Iterator[list[str]]:
    """Yield the cells of each row."""
    has_fraction: set[str] = set()  # the columns whose decimal separator an earlier cell shows
    for cls, record in dump.records:
        types, row = attribute_types(cls), {}
        for name, value in record.items():
            cell = _format_cell(value, types.get(name), decimal, escape_text=escape_text)
            if name not in has_fraction and _has_decimal_separator(value):
                if is_ambiguous_number(cell):
                    cell = _add_leading_zero(cell)
                if find_decimal_separators([cell]):
                    has_fraction.add(name)
            row[name] = cell
        yield [row.get(name, "") for name in dump.names]


def _format_row(cells: Iterable[str], delimiter: str) -> str:
    """Return one line of the file.

    Unlike `csv.writer`, this quotes a cell that contains any of the usual delimiters. A spreadsheet may split at
    several of them at once, and would then run the second half of `a;=1+1` as a formula.
    """
    quoted = (
        '"' + cell.replace('"', '""') + '"' if delimiter in cell or _NEEDS_QUOTES.search(cell) else cell
        for cell in cells
    )
    return (delimiter.join(quoted) or '""') + "\r\n"


def _format_cell(value: Any, hint: Any, decimal: str, *, escape_text: bool) -> str:
    cell = "" if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    if _has_decimal_separator(value):
        return cell.replace(".", decimal)
    is_text = isinstance(value, str) and not isinstance(value, Formatted)
    return escape(cell) if is_text and escape_text and (value or hint is not str) else cell


def _has_decimal_separator(value: Any) -> bool:
    return isinstance(value, float | Formatted) and ":" not in str(value)  # A time keeps its decimal point.


def _add_leading_zero(number: str) -> str:
    """Return 01.234 for 1.234, which could be read as 1234."""
    return f"-0{number[1:]}" if number.startswith("-") else f"0{number}"


def load_csv(
    collection: Collection[Any],
    file: File,
    *,
    update: bool = False,
    references: References | None = None,
    types: Mapping[str, Any] | None = None,
    columns: Mapping[str, str | None] | None = None,
    encoding: str | None = None,
    delimiter: str | None = None,
    decimal: str | None = None,
    date_format: str | None = None,
    escape_text: bool = True,
) -> int:
    """Add a new member for each row of a CSV file. Either all rows are loaded, or none.

    The header is matched to the attributes in any case and spacing. Rows above the header and empty rows are
    skipped.

    Args:
        collection: The collection to add to. The annotations of its members' class give the attributes' types.
        file: A path, or an open file.
        update: Whether a row with the key of a member sets that member's attributes, instead of being refused.
        references: For each attribute that refers to other members, the collection in which to look up the keys.
        types: The types of attributes that have no annotation, as in `{"total": Decimal | None}`.
        columns: The attribute for each name in the file that differs from it, or None to skip the name.
        encoding: The encoding of a file that is not in UTF-8 and has no byte order mark.
        delimiter: The character between cells. By default, the header shows whether it is a comma, a semicolon, a
            tab or a vertical bar.
        decimal: The decimal separator, "." or ",". It is required only if the file's numbers do not show it.
        date_format: A `strptime` format. It is required only if the file's dates are ambiguous.
        escape_text: Whether to remove the apostrophes that `dump_csv` adds, and the spaces around other text.

    Returns:
        The number of members that were added or updated.

    Raises:
        InvalidFile: A value is invalid or ambiguous, or violates a constraint. Nothing was changed.
        ConnectionStateError: The collection is not in a database yet.
        TypeError: `update` is true, but the collection has no key.
    """
    _require_valid_options(delimiter, decimal)
    loader = Loader(collection, types, references, columns, update=update, is_csv=True)
    text = read_text(file, encoding)
    if not text.strip():
        return 0
    if named := _DELIMITER_LINE.match(text):
        delimiter, text = delimiter or named[1], text[named.end() :]
    located = find_header(text, delimiter or DELIMITERS, loader.is_known)
    if located is None:
        raise InvalidFile(
            f"row 1: the file has no header. None of its first {MAX_HEADER_ROW} rows names one of the attributes "
            f"{', '.join(loader.types) or 'in types='}. Add a header, or pass columns= or delimiter="
        )
    delimiter, rows = located.delimiter, split_rows(text, located, is_padded=escape_text)
    header_number, header = next(rows)
    where = f"row {header_number}"
    names = _match_header(header, loader, where)
    records = []
    for number, cells in rows:
        # Concatenated files repeat the header. A single cell that equals its heading is more likely a value.
        if any(map(str.strip, cells)) and (cells != header or len(header) == 1):
            _require_aligned(cells, header, f"row {number}", delimiter, skips_unnamed=loader.skips(""))
            record = {
                name: _read_cell(cells[position], loader.types[name], is_escaped=escape_text)
                for position, name in names.items()
            }
            records.append((f"row {number}", record))
    value_types = {name: loader.value_type(name) for name in names.values()}
    notations = _find_notations(records, value_types, Notation(decimal, date_format=date_format))
    is_translated = bool(getattr(file, "newlines", None)) and "\r" not in text  # by `open` in text mode

    def matches_dump(name: str, cell: str | None, value: Any, cls: type) -> bool:
        if value is UNKNOWN:
            return not cell
        hint = attribute_types(cls).get(name)
        for point in ".," if _has_decimal_separator(value) else ".":
            text = _format_cell(value, hint, point, escape_text=escape_text)
            text = re.sub(r"\r\n?", "\n", text) if is_translated else text
            is_ambiguous = _has_decimal_separator(value) and is_ambiguous_number(text)
            if is_ambiguous and cell == _add_leading_zero(text):
                return True
            if cell == _read_cell(text, loader.types[name], is_escaped=escape_text):
                # In a column of numbers, 1.234 is an edit of 1.234 unless the point is the decimal separator.
                is_known = notations[name].decimal == point and not notations[name].is_decimal_assumed
                is_same = not is_ambiguous or is_known or value_types[name] not in NUMBER_TYPES
                if not (is_same or decimal):  # Otherwise one mistyped cell could multiply the unedited cells.
                    raise ValueError(f'{name} is {cell}, and it can mean two numbers. Pass decimal="." or ","')
                return is_same
        return False

    parsers = {name: loader.parser(name, notation, where) for name, notation in notations.items()}
    return loader.load(records, parsers, matches_dump)


def _require_valid_options(delimiter: str | None, decimal: str | None) -> None:
    if delimiter is not None and (len(delimiter) != 1 or delimiter in '"\r\n'):
        raise ValueError(f"delimiter must be one character other than a quote or a line break, not {delimiter!r}")
    if decimal not in (None, ".", ","):
        raise ValueError(f'decimal must be "." or ",", not {decimal!r}')


def _match_header(header: list[str], loader: Loader, where: str) -> dict[int, str]:
    """Return the attribute of each column that is loaded, by position."""
    names: dict[int, str] = {}
    for position, heading in enumerate(header):
        if heading.strip() and (name := loader.attribute_of(unescape(heading), where)) is not None:
            if name in names.values():
                raise InvalidFile(f"{where}: the header has two columns for {name!r}")
            names[position] = name
    return names


def _require_aligned(
    cells: list[str], header: list[str], where: str, delimiter: str, *, skips_unnamed: bool
) -> None:
    """Raise InvalidFile if a row is missing a cell, or has a value without a heading."""
    width = max(position for position, heading in enumerate(header, 1) if heading.strip())
    # An unquoted delimiter shifts the cells, even if the cells that it pushes past the header are empty.
    if not width <= len(cells) <= len(header):
        raise InvalidFile(
            f"{where}: it has {format_count(len(cells), 'cell')}, but the header has {len(header)}. Remove the "
            f"row if it is not data, and put a value that contains {delimiter!r} in double quotes"
        )
    for position, (cell, heading) in enumerate(zip(cells, header, strict=False), 1):
        if cell.strip() and not heading.strip() and not skips_unnamed:
            raise InvalidFile(
                f"{where}: column {position} has a value, but no heading. Name the column, or pass "
                "columns={'': None} to skip it"
            )


def _read_cell(cell: str, hint: Any, *, is_escaped: bool) -> str | None:
    """Return the text of a cell. An empty cell is None, unless the attribute is a string that cannot be None."""
    if cell.strip() if is_escaped else cell:
        return unescape(cell) if is_escaped else cell
    return "" if split_optional(hint) in ((str, False), (bytes, False)) else None


def _find_notations(
    records: list[tuple[str, dict[str, Any]]], types: Mapping[str, Any], stated: Notation
) -> dict[str, Notation]:
    """Return each column's conventions: those `stated`, those of its values, or those of all other columns."""
    decimals: dict[str, list[str]] = {}
    orders: dict[str, list[bool]] = {}
    for name, cls in types.items():
        cells = dict.fromkeys(record[name].strip() for _, record in records if record[name])
        decimals[name] = find_decimal_separators(cells) if cls in NUMBER_TYPES else []
        orders[name] = find_day_orders(cells) if cls in (date, datetime) else []
    return {
        name: stated._replace(
            decimal=stated.decimal or _choose(decimals, name),
            is_day_first=_choose(orders, name),
            is_decimal_assumed=not stated.decimal and len(decimals[name]) != 1,
        )
        for name in types
    }


def _choose(evidence: Mapping[str, list[Any]], name: str) -> Any:
    """Return the first convention in the column `name`, or the only convention in the other columns, or None."""
    if evidence[name]:
        return evidence[name][0]  # A later cell that contradicts this convention is reported as an error.
    others = {convention for found in evidence.values() for convention in found}
    return others.pop() if len(others) == 1 else None
