"""Finds the local variables that are certainly bound before each statement, so that no mutant is a NameError."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator

Function = ast.FunctionDef | ast.AsyncFunctionDef


def list_blocks(node: ast.AST) -> Iterator[list[ast.stmt]]:
    """Yield the sequences of statements that belong directly to a statement or a clause."""
    for _, value in ast.iter_fields(node):
        if isinstance(value, list) and value and isinstance(value[0], ast.stmt):
            yield value


def list_parameters(function: Function) -> list[ast.arg]:
    return [*function.args.posonlyargs, *function.args.args, *function.args.kwonlyargs]


def list_names(nodes: Iterable[ast.AST], context: type[ast.expr_context]) -> set[str]:
    """Return the names that these nodes load, store or delete."""
    inner = (each for node in nodes for each in ast.walk(node))
    return {each.id for each in inner if isinstance(each, ast.Name) and isinstance(each.ctx, context)}


def _bound_inside(node: ast.AST) -> set[str]:
    """Return the names that a compound statement binds for its body."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            return {parameter.arg for parameter in list_parameters(node)}
        case ast.For(target=target) | ast.AsyncFor(target=target):
            return list_names([target], ast.Store)
        case ast.With(items=items) | ast.AsyncWith(items=items):
            return list_names((item.optional_vars for item in items if item.optional_vars), ast.Store)
    return set()


def _bound_after(statement: ast.stmt) -> set[str]:
    """Return names that are bound on every path through a statement."""
    match statement:
        case ast.Assign(targets=targets):
            return list_names(targets, ast.Store)
        case ast.AnnAssign(target=target, value=ast.expr()):
            return list_names([target], ast.Store)
        case ast.With(body=body) | ast.AsyncWith(body=body):
            return _bound_inside(statement).union(*map(_bound_after, body))
        case ast.If(body=body, orelse=orelse):
            return set().union(*map(_bound_after, body)) & set().union(*map(_bound_after, orelse))
    return set()


def find_bound_names(function: Function) -> dict[ast.stmt, set[str]]:
    """Return the local variables that each statement of the function can read safely."""
    deleted = list_names([function], ast.Del)
    found: dict[ast.stmt, set[str]] = {function: set()}

    def enter(node: ast.AST, outer: set[str]) -> None:
        for block in list_blocks(node):
            bound = outer | _bound_inside(node) if block is node.body else outer
            for statement in block:
                found[statement] = bound - deleted
                enter(statement, bound)
                bound = bound | _bound_after(statement)
        for clause in [*getattr(node, "handlers", []), *getattr(node, "cases", [])]:
            enter(clause, outer)

    enter(function, set())
    return found
