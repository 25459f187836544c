"""Selects the mutants that weaken one guard of the data, without sampling.

A guard is a clause or a bound of a condition, a sync, or the order of two writes. If its mutant survives, no test
depends on that guard alone.

Syncs and writes are recognized by the called function's name, and a simple condition is forced only one way. Only
the tests that could notice a mutant run: if `<` becomes `<=`, those are the tests in which the operands are equal.
"""

from __future__ import annotations

import ast
import re
import subprocess
from dataclasses import replace
from fnmatch import fnmatch
from itertools import pairwise
from pathlib import Path

from tests.mutation.mutants import Mutant, Source, find_sites
from tests.mutation.scopes import list_blocks

#: The modules whose guards are all tried without `--since`, in groups. Each must be in one of the `SAFETY_AREAS`.
GUARDED_MODULES = {
    "restores": """ops/backups/*restore* ops/backups/in_place* ops/backups/gc_mark.py ops/backups/private_node.py
        ops/backups/revert_source.py""",
    "transfer": "ops/transfer/*",
    "wal": "node/wal/*",
    "commits": "node/engine/commits/*",
    "cache": "client/cache/*",
    "prunes": "ops/backups/prune* ops/backups/cleanup* ops/backups/compaction.py ops/backups/references.py",
}
#: A campaign tries the kinds in this order, so that an interrupted campaign has tried the likeliest survivors.
GUARD_KINDS = {
    "sync": "removes a sync or a flush",
    "clause": "removes one operand of `and` or `or`",
    "bound": "exchanges `<` and `<=`, or `>` and `>=`",
    "order": "swaps a write and the adjacent write or check",
    "condition": "ignores a condition that has only one clause",
}

_SYNC = re.compile(r"(?<!a)sync|flush|durabl")
_WRITE = re.compile(
    rf"{_SYNC.pattern}|write|put|save|store|publish|commit|finish|rename|replace|link|truncate|delete|remove|rmtree"
)
_CHECK = re.compile(r"check|require|verify|refuse")
_ADJACENT_COMPARISONS = ({ast.Lt, ast.LtE}, {ast.Gt, ast.GtE})
_EXITS = ast.Return | ast.Raise | ast.Break | ast.Continue


def find_guard_group(module: str) -> str | None:
    for group, patterns in GUARDED_MODULES.items():
        if any(fnmatch(module, pattern) for pattern in patterns.split()):
            return group
    return None


def _has_call(node: ast.AST, name: re.Pattern[str]) -> bool:
    calls = (each for each in ast.walk(node) if isinstance(each, ast.Call))
    return any(name.search(ast.unparse(call.func).rpartition(".")[2]) for call in calls)


def _is_compound(test: ast.expr) -> bool:
    return isinstance(test.operand if isinstance(test, ast.UnaryOp) else test, ast.BoolOp)


class _Classifier:
    """Finds the kind of guard that a mutant of one module weakens."""

    def __init__(self, text: bytes) -> None:
        source, tree = Source(text), ast.parse(text)
        self._statements_by_start: dict[int, ast.stmt] = {}
        self._next_statements: dict[ast.stmt, ast.stmt] = {}
        self._expressions = source.index_expressions(tree)
        #: For each condition, the constant that disables it: never exit early, or always do the guarded work.
        self._disabling_values: dict[ast.expr, bool] = {}
        for node in ast.walk(tree):
            if isinstance(node, ast.stmt):
                self._statements_by_start[source.locate(node).start] = node
            for block in list_blocks(node):
                self._next_statements.update(pairwise(block))
            if isinstance(node, ast.If):
                self._disabling_values[node.test] = not isinstance(node.body[-1], _EXITS)
            elif isinstance(node, ast.IfExp):
                self._disabling_values[node.test] = True
            elif isinstance(node, ast.comprehension):
                self._disabling_values |= dict.fromkeys(node.ifs, True)

    def classify(self, mutant: Mutant) -> str | None:
        if mutant.kind == "expression":
            return self._classify_expression(self._expressions[mutant.start, mutant.end], mutant.replacement)
        first = self._statements_by_start.get(mutant.start)
        if mutant.kind == "statement" and isinstance(first, ast.Expr) and _has_call(first, _SYNC):
            return "sync"
        if mutant.kind == "swap":
            second = self._next_statements[first]
            if _has_call(second, _WRITE) and (_has_call(first, _WRITE) or _has_call(first, _CHECK)):
                return "order"
        return None

    def _classify_expression(self, node: ast.expr, replacement: str) -> str | None:
        changed = ast.parse(replacement, mode="eval").body
        if isinstance(node, ast.BoolOp):
            operands = list(map(ast.dump, node.values))
            kept = changed.values if len(operands) > 2 and isinstance(changed, ast.BoolOp) else [changed]
            is_shortened = len(kept) == len(operands) - 1 and all(ast.dump(each) in operands for each in kept)
            return "clause" if is_shortened else None
        if isinstance(node, ast.Compare) and isinstance(changed, ast.Compare):
            pairs = ({type(old), type(new)} for old, new in zip(node.ops, changed.ops, strict=True))
            return "bound" if any(pair in _ADJACENT_COMPARISONS for pair in pairs) else None
        # A condition with `:=` is still evaluated, and its mutant ends with the constant.
        constant = changed.values[-1] if isinstance(changed, ast.BoolOp) else changed
        if node in self._disabling_values and not _is_compound(node) and isinstance(constant, ast.Constant):
            return "condition" if constant.value is self._disabling_values[node] else None
        return None


def find_guards(module: str, source: bytes) -> list[Mutant]:
    """Return one mutant for each guard in a module. Its kind is one of `GUARD_KINDS`."""
    classifier = _Classifier(source)
    mutants = (mutant for site in find_sites(module, source) for mutant in site)
    return [replace(mutant, kind=kind) for mutant in mutants if (kind := classifier.classify(mutant))]


def find_changed_guards(root: Path, module: str, revision: str) -> list[Mutant]:
    """Return the module's guards that it did not have at a git revision, or had in another form or function."""

    def run_git(*arguments: str) -> bytes:
        return subprocess.run(["git", *arguments], cwd=root, stdout=subprocess.PIPE, check=True).stdout

    earlier = run_git("show", f"{revision}:{module}") if run_git("ls-tree", revision, "--", module) else b""
    if (source := (root / module).read_bytes()) == earlier:
        return []
    unchanged = {mutant.id for mutant in find_guards(module, earlier)}
    return [mutant for mutant in find_guards(module, source) if mutant.id not in unchanged]
