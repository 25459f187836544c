"""Only `proto/records.py` searches the bytes of a record for names. Other modules call `record_class`."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
#: The variables and attributes that hold records.
RECORD = re.compile(r"(\w+\.)*(record|data|earlier)(\[.*:.*\])?")
SEARCH_METHODS = {"find", "index", "split", "partition"}
#: The functions that may search, and why they decide nothing about a class.
EXCEPTIONS = {
    "class_prefix": "read-ahead sends the node a prefix of bytes, as a hint",
    "dump": "the bucket merge looks for sets in a pickle of its own; a false match only costs time",
    "mark_referenced_databases": "looks for database names; a match only makes it parse the references",
    "may_have_strings": "looks for an empty string of Python 2; a match only makes the mirror parse the opcodes",
    "protect_offsets": "looks for the class of a zone; a match only makes it parse the opcodes",
}


def is_name(node):
    """Return whether an expression looks like a name in bytes: a literal, a private constant or encoded text."""
    if isinstance(node, ast.Constant):
        return isinstance(node.value, bytes) and re.search(rb"[A-Za-z]{3}|\n", node.value)
    return re.fullmatch(r"_[A-Z_]+|.*\.encode\(.*\)", ast.unparse(node))


def is_search(node):
    match node:
        case ast.Compare(left=wanted, ops=[ast.In() | ast.NotIn()], comparators=[subject]):
            return RECORD.fullmatch(ast.unparse(subject)) and is_name(wanted)
        case ast.Call(func=ast.Attribute(value=subject, attr=name), args=[wanted, *_]) if name in SEARCH_METHODS:
            return RECORD.fullmatch(ast.unparse(subject)) and is_name(wanted)
        case ast.Constant(value=bytes(pattern)):  # a regular expression for the GLOBAL opcode
            return re.search(rb"\\x80.*c.+\\n.+\\n", pattern)
    return False


def find_searches(node):
    if is_search(node):
        yield ast.unparse(node)
    elif getattr(node, "name", None) not in EXCEPTIONS:
        for child in ast.iter_child_nodes(node):
            yield from find_searches(child)


def test_no_other_module_searches_records_for_names():
    found = [
        f"{path.relative_to(ROOT)}: {search}"
        for package in ("client", "ops", "node/diagnostics", "node/service", "node/pack")
        for path in (ROOT / package).rglob("*.py")
        for search in find_searches(ast.parse(path.read_text()))
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "record.find(_COLLECTION, 0, 100)",
        'b"lob" in record[:200]',
        "name.encode() not in each.data",
        r're.compile(rb"\x80.c[^\n]+\n[^\n]+\n")',
    ],
)
def test_a_search_is_detected(source):
    assert list(find_searches(ast.parse(source)))
