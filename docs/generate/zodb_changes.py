"""The list of what the client changes in ZODB, from the table that installs the wrappers."""

from __future__ import annotations

from collections.abc import Iterable

from raftstorage.client.zodb import stack
from raftstorage.client.zodb.wrappers.table import INLINE_VALUE_REPLACEMENTS, REPLACEMENTS, Replacement

from docs.generate.markdown import table

INTRODUCTION = """\
Opening a storage wraps these methods of ZODB and `transaction`, in the whole process and until it ends. Each
wrapper calls the original method, and changes nothing for a transaction that uses only other storages.
[Decision 21](../decisions/0021-wrap-zodb.md) gives the reasons."""
INSPECTIONS_INTRODUCTION = """\
The client looks for these callers on the stack, and reads some of their private variables. It
[warns](../guide/zodb.md#tested-releases-of-zodb) if a method of ZODB or `transaction` has changed."""


def _render_replacements(replacements: Iterable[Replacement]) -> str:
    rows = [[f"`{each.name}`", each.reason, _to_sentence(each.loss)] for each in replacements]
    return table(["Method", "What the wrapper does", "Without it"], rows)


def _to_sentence(clause: str) -> str:
    return f"{clause[0].upper()}{clause[1:]}."


def render() -> list[str]:
    inspections = [[f"`{name}`", _to_sentence(loss)] for name, loss in sorted(stack.INSPECTIONS)]
    return [
        "# Changes to ZODB",
        "## Replaced methods",
        INTRODUCTION,
        _render_replacements(REPLACEMENTS),
        "From Python 3.14 on, two more wrappers protect the objects of every storage:",
        _render_replacements(INLINE_VALUE_REPLACEMENTS),
        "## Inspections of the call stack",
        INSPECTIONS_INTRODUCTION,
        table(["Caller", "Without the inspection"], inspections),
    ]
