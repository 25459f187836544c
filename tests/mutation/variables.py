"""Finds what a programmer might write instead of a variable.

That is another variable of the same kind, or the expression whose earlier value the variable holds. A variable is
a local name or an attribute of `self`. Two are of one kind if they have the same declared or evident type, if the
function compares them, or if their names end in the same word, as `tid` and `last_tid` do.
"""

from __future__ import annotations

import ast
import itertools
from collections import Counter
from collections.abc import Iterator

from tests.mutation.scopes import Function, list_names, list_parameters


def _name_variable(node: ast.AST) -> str:
    """Return the variable's text, or "" if the node is not a variable."""
    match node:
        case ast.Name(id=name) if name not in ("self", "cls", "_"):
            return name
        case ast.Attribute(value=ast.Name(id="self"), attr=name):
            return f"self.{name}"
    return ""


def _list_assignments(function: Function) -> Iterator[tuple[str, ast.expr]]:
    """Yield each variable that is assigned a whole expression, with that expression."""
    for node in ast.walk(function):
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                pairs = zip(targets, values, strict=False)
            case ast.Assign(targets=targets, value=value):
                pairs = ((target, value) for target in targets)
            case ast.AnnAssign(target=target, value=ast.expr() as value):
                pairs = [(target, value)]
            case _:
                pairs = []
        yield from ((name, value) for target, value in pairs if (name := _name_variable(target)))


def _find_types(function: Function) -> dict[str, str]:
    types = {}
    for name, value in _list_assignments(function):
        match value:
            case ast.Constant(value=constant) if constant is not None:
                types[name] = type(constant).__name__
            case ast.Call(func=ast.Name(id="len" | "int")):
                types[name] = "int"
    for node in ast.walk(function):
        if isinstance(node, Function):
            types |= {each.arg: ast.unparse(each.annotation) for each in list_parameters(node) if each.annotation}
        elif isinstance(node, ast.AnnAssign):
            types[_name_variable(node.target)] = ast.unparse(node.annotation)
    return {name: text for name, text in types.items() if text not in ("Any", "object")}


def _list_operands(node: ast.AST) -> list[ast.expr]:
    """Return the operands of an operation that needs values of one kind."""
    match node:
        case ast.Compare(ops=ops) if not any(isinstance(op, ast.In | ast.NotIn) for op in ops):
            return [node.left, *node.comparators]
        case ast.BinOp(op=ast.Add() | ast.Sub()):
            return [node.left, node.right]
        case ast.Call(func=ast.Name(id="min" | "max" | "range")):
            return node.args
    return []


def _reads_state(value: ast.expr) -> bool:
    """Return whether the expression is an attribute, or a method's call without arguments."""
    match value:
        case ast.Attribute(value=owner) | ast.Call(func=ast.Attribute(value=owner), args=[], keywords=[]):
            return isinstance(owner, ast.Name) or _reads_state(owner)
    return False


class Variables:
    """The variables of one function."""

    def __init__(self, function: Function) -> None:
        nodes = list(ast.walk(function))
        self._parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
        self._types = _find_types(function)
        self._compared = {
            pair for node in nodes for pair in itertools.permutations(map(_name_variable, _list_operands(node)), 2)
        }
        uses = [(name, node) for node in nodes if (name := _name_variable(node))]
        #: The variables that are called or changed, or whose attributes are used. Names say little about those.
        self._objects = {name for name, node in uses if self._is_used_as_object(node)}
        is_constructor = function.name == "__init__"  # its attributes may not exist yet
        self._attributes = {name for name, _ in uses if name.startswith("self.") and not is_constructor}
        stores = Counter(name for name, node in uses if isinstance(node.ctx, ast.Store))
        stores.update(parameter.arg for parameter in list_parameters(function) if parameter.arg in stores)
        self._only_values = {name: value for name, value in _list_assignments(function) if stores[name] == 1}
        self._step_lines = [
            node.lineno
            for node in nodes
            if isinstance(node, ast.Await | ast.Yield | ast.YieldFrom)
            or (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute))
        ]

    def _is_used_as_object(self, node: ast.AST) -> bool:
        parent = self._parents[node]
        is_changed = isinstance(parent, ast.Subscript) and not isinstance(parent.ctx, ast.Load)
        is_called = isinstance(parent, ast.Call) and parent.func is node
        return isinstance(parent, ast.Attribute) or is_called or (is_changed and parent.value is node)

    def _are_alike(self, one: str, other: str) -> bool:
        if one in self._types and other in self._types:
            return self._types[one] == self._types[other]
        if (one, other) in self._compared:
            return True
        last_words = {name.replace(".", "_").rpartition("_")[2] for name in (one, other)}
        return len(last_words) == 1 and self._objects.isdisjoint((one, other))

    def _is_copy(self, one: str, other: str) -> bool:
        return one in self._only_values and _name_variable(self._only_values[one]) == other

    def _list_neighbours(self, node: ast.AST) -> set[str]:
        """Return the variables that stand beside the node. Nobody writes `a < a` or `a = a`."""
        parent = self._parents[node]
        return set(
            map(_name_variable, parent.targets if isinstance(parent, ast.Assign) else _list_operands(parent))
        )

    def list_substitutes(self, node: ast.AST, bound: set[str]) -> list[str]:
        """Return the replacements for a node that reads a variable. `bound` has the locals that exist there."""
        name, visible = _name_variable(node), bound | self._attributes
        if name not in visible or not isinstance(node.ctx, ast.Load):
            return []
        substitutes = [
            other
            for other in sorted(visible - {name, "self", "cls", "_"} - self._list_neighbours(node))
            if self._are_alike(name, other) and not self._is_copy(name, other) and not self._is_copy(other, name)
        ]
        value = self._only_values.get(name)
        if value and name in bound - self._objects and _reads_state(value):
            may_have_changed = any(value.end_lineno < line < node.lineno for line in self._step_lines)
            if may_have_changed and list_names([value], ast.Load) <= bound:
                substitutes.append(ast.unparse(value))
        return substitutes
