"""One function builds the printed commands that change a cluster, and one creates consoles."""

from __future__ import annotations

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCES = {
    str(path.relative_to(ROOT)): path.read_text()
    for package in ("client", "node", "ops", "proto")
    for path in (ROOT / package).rglob("*.py")
}
#: The commands that change the cluster in RAFTSTORAGE_URI. `restore`, `import` and `follow` never use it.
CHANGING_COMMAND = re.compile(
    r"raftstorage (database (drop|rename|quota|create)|member (add|remove|demote|promote) |unsubscribe|end-copy|"
    r"promote\b|pack\b|keep-garbage|blobs (adopt|repair)|backup adopt|confirm-time|transfer-leader|"
    r"clients end|undo \w)"
)
#: These strings name a command without advising it.
NAMES = {"raftstorage promote"}


def list_strings(source: str) -> list[str]:
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]


def test_no_message_spells_out_a_command_that_changes_a_cluster():
    found = [
        (name, text)
        for name, source in SOURCES.items()
        if CHANGING_COMMAND.search(source)
        for text in list_strings(source)
        if CHANGING_COMMAND.search(text) and text not in NAMES
    ]
    assert found == [], "use format_command"


def test_only_one_module_creates_consoles():
    creators = [name for name, source in SOURCES.items() if re.search(r"\bConsole\(", source)]
    assert creators == ["ops/output/terminal.py"]
