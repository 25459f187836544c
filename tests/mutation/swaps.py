"""Decides whether the order of two adjacent statements can matter. Swapping any others would test nothing."""

from __future__ import annotations

import ast
import builtins
from dataclasses import dataclass

from tests.mutation.scopes import Function, list_names

_EXITS = ast.Return | ast.Raise | ast.Break | ast.Continue
_DECLARATIONS = Function | ast.ClassDef | ast.Import | ast.ImportFrom | ast.Global | ast.Nonlocal
#: A call of one of these methods is taken to change only its own collection.
_COLLECTION_METHODS = {"add", "append", "clear", "discard", "extend", "pop", "popleft", "setdefault", "update"}


@dataclass
class _Effects:
    #: Variables and attributes, as source text.
    reads: set[str]
    writes: set[str]
    #: It waits, takes a lock, or calls something for its effect. It may change any state.
    is_step: bool = False
    #: It uses the result of a call or an attribute, which a step may change.
    reads_state: bool = False
    #: It changes an attribute or a collection.
    writes_state: bool = False
    may_exit: bool = False

    def can_affect(self, other: _Effects) -> bool:
        if self.writes & (other.reads | other.writes):
            return True
        if self.is_step:
            return other.is_step or other.reads_state or other.writes_state or other.may_exit
        return self.may_exit and (other.writes_state or other.may_exit)


def _find_effects(statement: ast.stmt) -> _Effects:
    effects = _Effects(set(), set())
    for node in ast.walk(statement):
        match node:
            case ast.Call(func=ast.Attribute(value=owner, attr=name)) if _is_collection_method(owner, name):
                effects.writes.add(ast.unparse(owner))
                effects.writes_state = True
            case ast.Expr(value=ast.Call(func=ast.Attribute(value=owner, attr=name))):
                effects.is_step |= not _is_collection_method(owner, name)
            case ast.Expr(value=ast.Call()) | ast.Await() | ast.Yield() | ast.YieldFrom():
                effects.is_step = True
            case ast.With() | ast.AsyncWith() | ast.AsyncFor():
                effects.is_step = True
            case ast.Call(func=ast.Name(id=name)):
                effects.reads_state |= not hasattr(builtins, name)
            case ast.Name(ctx=ast.Load()) | ast.Attribute(ctx=ast.Load()):
                effects.reads.add(ast.unparse(node))
                effects.reads_state |= isinstance(node, ast.Attribute)
            case ast.Name() | ast.Attribute():
                effects.writes.add(ast.unparse(node))
                effects.writes_state |= isinstance(node, ast.Attribute)
            case ast.Subscript(value=owner, ctx=ast.Store() | ast.Del()):
                effects.writes.add(ast.unparse(owner))
                effects.writes_state = True
        effects.may_exit |= isinstance(node, _EXITS)
    return effects


def _is_collection_method(owner: ast.expr, name: str) -> bool:
    return name in _COLLECTION_METHODS and ast.unparse(owner) != "self"


def can_swap(first: ast.stmt, second: ast.stmt, bound: set[str]) -> bool:
    """Return whether the other order would run, and might behave differently.

    `bound` has the variables that are bound before `first`.
    """
    if isinstance(first, _DECLARATIONS) or isinstance(second, _DECLARATIONS | _EXITS):
        return False  # an exit that moves up only removes a statement, which is another kind of mutant
    if (list_names([first], ast.Store) - bound) & list_names([second], ast.expr_context):
        return False
    if list_names([second], ast.Del) or ast.dump(first) == ast.dump(second):
        return False
    one, other = _find_effects(first), _find_effects(second)
    return one.can_affect(other) or other.can_affect(one)
