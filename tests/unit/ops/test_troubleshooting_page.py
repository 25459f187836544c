"""Every message that the troubleshooting page quotes exists in the code."""

from __future__ import annotations

import ast
import functools
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "operations" / "troubleshooting.md"
PACKAGES = ("client", "node", "ops", "proto")


def quoted_messages() -> list[str]:
    """Return the first cell of each row in the tables whose first column is "Message"."""
    tables = re.findall(r"^\| Message \|.*\n\|-.*\n((?:\|.*\n)+)", PAGE.read_text(), re.MULTILINE)
    return [row.split("|")[1].strip().strip("`") for table in tables for row in table.splitlines()]


def string_literals(source: str) -> list[str]:
    """Return the strings in `source`, except docstrings. An f-string has `{}` in place of each value."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    found = []
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            found.append("".join(str(p.value) if isinstance(p, ast.Constant) else "{}" for p in node.values))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            found.append(node.value)
    return found


@functools.cache
def product_strings() -> str:
    """Return all strings in the product's code, one per line."""
    files = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
    return "\n".join(text for path in files for text in string_literals(path.read_text()))


def is_in_code(message: str) -> bool:
    """Return whether one string contains `message`, in which `...` stands for any text."""
    return re.search(".+".join(map(re.escape, message.split("..."))), product_strings()) is not None


def test_every_quoted_message_exists_in_the_code() -> None:
    messages = quoted_messages()
    assert len(messages) > 25
    assert [message for message in messages if not is_in_code(message)] == []


def test_a_reworded_message_is_detected() -> None:
    assert is_in_code("could not confirm that ... is fenced")
    assert not is_in_code("could not confirm that ... is painted")


def test_a_docstring_does_not_count_as_a_message() -> None:
    assert string_literals('"""A docstring."""\nprint("a message")') == ["a message"]
