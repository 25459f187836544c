"""Probes that record whether a test lets a guard decide.

Hundreds of tests may evaluate `a < b`, but only a test with equal operands can distinguish it from `a <= b`. A
clause decides if it settles its `and` or `or`, and a condition decides if it differs from its mutant's constant.
"""

from __future__ import annotations

import ast
from collections import defaultdict

from tests.mutation.mutants import Mutant, Source

#: The kinds of guard that get a probe.
PROBED_KINDS = ("clause", "bound", "condition")
#: What the probes call. Each function returns its first argument.
PROBE_FUNCTIONS = """
left_operands = {}

def record_truth(value, probe, neutral):
    if bool(value) is not neutral:
        reached[probe] = 1
    return value

def record_result(value, probe, neutral):
    if value is not neutral:
        reached[probe] = 1
    return value

def record_left(value, probe):
    left_operands[probe] = value
    return value

def record_right(value, probe):
    if left_operands.pop(probe, value) == value:
        reached[probe] = 1
    return value
"""


class DecisionProbes(ast.NodeTransformer):
    """Wraps the operands of the added guards in calls of the module `_probes`, when it visits their tree."""

    def __init__(self, tree: ast.Module, text: bytes) -> None:
        self._expressions = Source(text).index_expressions(tree)
        self._calls: dict[ast.AST, list[str]] = defaultdict(list)

    def add(self, guard: Mutant, probe: int) -> None:
        node = self._expressions[guard.start, guard.end]
        changed = ast.parse(guard.replacement, mode="eval").body
        if guard.kind == "bound":
            index = next(i for i, op in enumerate(node.ops) if type(op) is not type(changed.ops[i]))
            left, right = [node.left, *node.comparators][index : index + 2]
            self._calls[left].append(f"record_left({probe})")
            self._calls[right].append(f"record_right({probe})")
        elif guard.kind == "clause":
            kept = [*map(ast.dump, changed.values if len(node.values) > 2 else [changed]), None]
            removed = next(each for each, other in zip(node.values, kept, strict=True) if ast.dump(each) != other)
            # The last operand is the expression's result even if it is false, as in `names or []`.
            function = "record_result" if removed is node.values[-1] else "record_truth"
            self._calls[removed].append(f"{function}({probe}, {isinstance(node.op, ast.And)})")
        else:
            constant = changed.values[-1] if isinstance(changed, ast.BoolOp) else changed
            self._calls[node].append(f"record_truth({probe}, {constant.value})")

    def visit(self, node: ast.AST) -> ast.AST:
        self.generic_visit(node)
        for text in self._calls.get(node, ()):
            call = ast.parse(f"_probes.{text}", mode="eval").body
            call.args.insert(0, node)
            node = call
        return node
