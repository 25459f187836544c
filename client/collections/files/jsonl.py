"""JSON Lines files: one JSON object per member."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from raftstorage.client.collections.collection import Collection
from raftstorage.client.collections.errors import InvalidFile
from raftstorage.client.collections.files.dump import prepare_dump
from raftstorage.client.collections.files.notation import JSON_NOTATION
from raftstorage.client.collections.files.records import Loader, References
from raftstorage.client.collections.files.schema import UNKNOWN
from raftstorage.client.collections.files.text import File, read_text, write_text
from raftstorage.client.collections.files.values import Parser, parse_json

#: UTF-8 cannot encode lone surrogates, and some readers split lines at the other characters.
_ESCAPED = re.compile("[\x85\u2028\u2029\ud800-\udfff]")


def dump_jsonl(
    members: Iterable[Any],
    file: File,
    *,
    attributes: Sequence[str] | None = None,
    references: References | None = None,
) -> int:
    """Write members to a JSON Lines file in UTF-8. A reference to a member of a collection is written as its key.

    The arguments, the result and the errors are those of `dump_csv`.
    """
    with prepare_dump(members, attributes, references) as dump, write_text(file) as output:
        for _, record in dump.records:
            line = json.dumps(record, ensure_ascii=False)
            output.write(_ESCAPED.sub(lambda match: f"\\u{ord(match[0]):04x}", line) + "\n")
    return dump.size


def load_jsonl(
    collection: Collection[Any],
    file: File,
    *,
    update: bool = False,
    references: References | None = None,
    types: Mapping[str, Any] | None = None,
    columns: Mapping[str, str | None] | None = None,
    encoding: str | None = None,
) -> int:
    """Add a new member for each line of a JSON Lines file. Either all lines are loaded, or none.

    The arguments, the result and the errors are those of `load_csv`, with a line instead of a row.
    """
    loader = Loader(collection, types, references, columns, update=update)
    parsers: dict[str, Parser] = {}
    return loader.load(_read_records(read_text(file, encoding), loader, parsers), parsers, _matches_dump)


def _matches_dump(name: str, cell: Any, value: Any, cls: type) -> bool:
    # Unlike `==`, `repr` distinguishes true from 1, and 1.50 from 1.5.
    return value is not UNKNOWN and repr(parse_json(json.dumps(value))) == repr(cell)


def _read_records(text: str, loader: Loader, parsers: dict[str, Parser]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the location and the values of each line, and add a parser for each attribute when it first occurs."""
    for number, line in enumerate(re.split(r"\r\n?|\n", text), 1):
        where = f"line {number}"
        if not (line := line.lstrip("\ufeff")).strip():  # Concatenated files may have several byte order marks.
            continue
        if line.lstrip().startswith("["):
            raise InvalidFile(
                f"{where}: it is not a JSON object, but starts an array. Write one object per line, without "
                "brackets around the objects or commas between them"
            )
        try:
            values = parse_json(line)
        except ValueError as error:
            raise InvalidFile(f"{where}: {error}. Each line must be one complete JSON object") from None
        if not isinstance(values, dict):
            raise InvalidFile(f"{where}: it is not a JSON object. Each line must be one complete JSON object")
        record = {}
        for heading, value in values.items():
            if (name := loader.attribute_of(heading, where)) is None:
                continue
            if name in record:
                raise InvalidFile(f"{where}: it has two values for {name!r}")
            if name not in parsers:
                parsers[name] = loader.parser(name, JSON_NOTATION, where)
            record[name] = value
        yield where, record
