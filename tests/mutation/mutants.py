"""Finds the mutation sites of a module, and draws mutants from them.

Sites lie in functions and in the rows of module-level tables. Logging, metrics, the arguments of `raise`,
assertions, f-strings and signatures have none.
"""

from __future__ import annotations

import ast
import copy
import difflib
import hashlib
import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tests.mutation.scopes import Function, find_bound_names, list_blocks
from tests.mutation.swaps import can_swap
from tests.mutation.variables import Variables

KINDS = {
    "expression": "changes an operator, a constant or a condition",
    "statement": "removes or changes a statement, or removes a table's row",
    "swap": "swaps two adjacent statements",
    "variable": "reads another variable, or reads again what the variable had saved",
    "wait": "drops a `yield from` statement, or starts an operation without its `await`",
}
#: The name that stands for a function if a site lies in a module-level table.
TABLE = "<table>"

_REPORTING = re.compile(r"(^|\.)_*(log|logger|warnings|\w*metrics|span|tracing)\.")
_COMPARISONS = {
    ast.Lt: (ast.LtE, ast.GtE),
    ast.LtE: (ast.Lt, ast.Gt),
    ast.Gt: (ast.GtE, ast.LtE),
    ast.GtE: (ast.Gt, ast.Lt),
    ast.Eq: (ast.NotEq,),
    ast.NotEq: (ast.Eq,),
    ast.Is: (ast.IsNot,),
    ast.IsNot: (ast.Is,),
    ast.In: (ast.NotIn,),
    ast.NotIn: (ast.In,),
}
_ARITHMETIC = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.FloorDiv,
    ast.FloorDiv: ast.Mult,
    ast.LShift: ast.RShift,
    ast.RShift: ast.LShift,
    ast.BitOr: ast.BitAnd,
    ast.BitAnd: ast.BitOr,
}
_OPPOSITE_CALLS = {"min": "max", "max": "min", "any": "all", "all": "any"}


@dataclass(frozen=True)
class Mutant:
    #: Depends on the module, the function, the statement's first line and the change, but on no position.
    id: str
    kind: str
    module: str
    function: str
    #: The index of the mutated statement in `list_statements(function)`.
    statement: int
    #: The replaced bytes of the module.
    start: int
    end: int
    replacement: str

    def apply(self, source: bytes) -> bytes:
        return source[: self.start] + self.replacement.encode() + source[self.end :]

    def format_diff(self, source: bytes) -> str:
        before, after = source.decode().splitlines(), self.apply(source).decode().splitlines()
        return "\n".join(list(difflib.unified_diff(before, after, lineterm="", n=2))[2:])


def digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:10]


def list_functions(scope: ast.Module | ast.ClassDef, prefix: str = "") -> Iterator[tuple[str, Function]]:
    """Yield functions and methods with unique names. A nested function counts as part of the outer one."""
    seen: Counter[str] = Counter()
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            yield from list_functions(node, f"{prefix}{node.name}.")
        elif isinstance(node, Function):
            yield prefix + node.name + "'" * seen[node.name], node  # a setter has the name of its getter
            seen[node.name] += 1


def list_statements(function: Function) -> list[ast.stmt]:
    return [node for node in ast.walk(function) if isinstance(node, ast.stmt) and node is not function]


def _is_exempt(node: ast.AST) -> bool:
    """Return whether `node` only describes or reports, so that nothing in it is mutated."""
    match node:
        case ast.Assert() | ast.JoinedStr() | ast.arguments() | ast.pattern() | ast.Expr(value=ast.Constant()):
            return True
        case ast.Expr(value=ast.Call(func=target)) | ast.AugAssign(target=target) | ast.Assign(targets=[target]):
            return bool(_REPORTING.search(ast.unparse(target)))
        case ast.If() | ast.For():
            return all(map(_is_exempt, node.body + node.orelse))
    return isinstance(node, Function) and node.name in ("__repr__", "__str__")


def _walk(node: ast.AST, statement: ast.stmt) -> Iterator[tuple[ast.AST, ast.stmt]]:
    """Yield the nodes that may be mutated, each with its innermost statement."""
    if _is_exempt(node):
        return
    statement = node if isinstance(node, ast.stmt) else statement
    yield node, statement
    if isinstance(node, ast.Raise):
        return
    for field, value in ast.iter_fields(node):
        if field not in ("annotation", "returns", "decorator_list"):
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST):
                    yield from _walk(child, statement)


def _rewrite(node: ast.AST, **fields: object) -> str:
    changed = copy.copy(node)
    vars(changed).update(fields)
    return ast.unparse(changed)


def _mutate_expression(node: ast.AST) -> list[str]:
    match node:
        case ast.Compare(ops=ops):
            return [
                f"({_rewrite(node, ops=[*ops[:i], other(), *ops[i + 1 :]])})"
                for i, op in enumerate(ops)
                for other in _COMPARISONS[type(op)]
            ]
        case ast.BoolOp(op=op, values=values):
            swapped = _rewrite(node, op=ast.Or() if isinstance(op, ast.And) else ast.And())
            shortened = [_rewrite(node, values=values[:i] + values[i + 1 :]) for i in range(len(values))]
            return [f"({text})" for text in (swapped, *shortened)]
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            return [f"bool({ast.unparse(operand)})"]
        case ast.BinOp(op=op) if type(op) in _ARITHMETIC:
            return [f"({_rewrite(node, op=_ARITHMETIC[type(op)]())})"]
        case ast.Constant(value=bool(value)):
            return [str(not value)]
        case ast.Constant(value=int(value)):
            return [f"({value + 1})", f"({value - 1})"]
        case ast.Call(func=ast.Name(id=name)) if name in _OPPOSITE_CALLS:
            return [_rewrite(node, func=ast.Name(_OPPOSITE_CALLS[name]))]
    return []


def _mutate_statement(node: ast.AST, function: Function) -> list[str]:
    match node:
        case ast.Expr(value=ast.Call() | ast.Await()) | ast.Raise() | ast.Delete() | ast.Return(value=None):
            return ["pass"]
        # Without an attribute's first assignment, any use fails. Such mutants would only flatter the score.
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript() | ast.Tuple(elts=[ast.Attribute(), *_])]):
            return [] if function.name == "__init__" else ["pass"]
        case ast.AugAssign(op=op) if type(op) in _ARITHMETIC:
            return ["pass", _rewrite(node, op=_ARITHMETIC[type(op)]())]
        case ast.Return(value=value) if not isinstance(value, ast.Constant):
            return ["return None"]
        case ast.Break():
            return ["pass", "continue"]
        case ast.Continue():
            return ["pass", "break"]
    return []


def _mutate_condition(test: ast.expr) -> list[str]:
    text = f"({ast.unparse(test)})"
    if ":=" in text:  # the name must still be assigned
        return [f"({text} or True)", f"({text} and False)", f"(not {text})"]
    return ["True", "False", f"(not {text})"]


def _drop_wait(node: ast.AST) -> list[str]:
    """Mutate only waits whose result is unused. Any test would notice a missing result."""
    match node:
        case ast.Expr(value=ast.YieldFrom()):
            return ["yield from ()"]  # the function must remain a generator
        # The operation still runs. A coroutine that never starts would fail every test with Python's warning.
        case ast.Expr(value=ast.Await(value=operation)):
            return [f"__import__('asyncio').ensure_future({ast.unparse(operation)})"]
    return []


class Source:
    def __init__(self, text: bytes) -> None:
        self.text = text
        self.lines = text.splitlines(keepends=True)
        self._offsets = [0, *itertools.accumulate(map(len, self.lines))]

    def locate(self, node: ast.AST) -> slice:
        start = self._offsets[node.lineno - 1] + node.col_offset
        return slice(start, self._offsets[node.end_lineno - 1] + node.end_col_offset)

    def index_expressions(self, tree: ast.AST) -> dict[tuple[int, int], ast.expr]:
        """Return the outermost expression for each pair of start and end offsets."""
        expressions = {}
        for node in ast.walk(tree):
            if isinstance(node, ast.expr):
                span = self.locate(node)
                expressions.setdefault((span.start, span.stop), node)
        return expressions


class _Change(NamedTuple):
    kind: str
    #: The innermost statement at the start of the span.
    statement: ast.stmt
    span: slice
    replacements: list[str]


def _find_swaps(node: ast.AST, bound: dict[ast.stmt, set[str]], source: Source) -> Iterator[_Change]:
    for block in list_blocks(node):
        for first, second in itertools.pairwise(block):
            if not _is_exempt(first) and not _is_exempt(second) and can_swap(first, second, bound[first]):
                one, other, text = source.locate(first), source.locate(second), source.text
                swapped = text[other] + text[one.stop : other.start] + text[one]
                yield _Change("swap", first, slice(one.start, other.stop), [swapped.decode()])


def _find_function_changes(function: Function, source: Source) -> Iterator[_Change]:
    bound, variables = find_bound_names(function), Variables(function)
    for node, statement in _walk(function, function):
        for kind, replacements in (
            ("expression", _mutate_expression(node)),
            ("statement", _mutate_statement(node, function)),
            ("variable", variables.list_substitutes(node, bound[statement])),
            ("wait", _drop_wait(node)),
        ):
            if replacements:
                yield _Change(kind, statement, source.locate(node), replacements)
        if isinstance(node, ast.If | ast.IfExp | ast.comprehension):
            for test in node.ifs if isinstance(node, ast.comprehension) else [node.test]:
                yield _Change("expression", statement, source.locate(test), _mutate_condition(test))
        if function.name != "__init__":  # nothing else can see an object before its constructor returns
            yield from _find_swaps(node, bound, source)


def _find_changes(source: Source) -> Iterator[tuple[str, int, _Change]]:
    """Yield each site's function, statement index and change."""
    tree = ast.parse(source.text)
    for name, function in list_functions(tree):
        indexes = {statement: index for index, statement in enumerate(list_statements(function))}
        for change in _find_function_changes(function, source):
            yield name, indexes[change.statement], change
    for statement in tree.body:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and isinstance(statement.value, ast.Tuple | ast.List):
            for row in statement.value.elts:
                if isinstance(row, ast.Call):
                    yield TABLE, 0, _Change("statement", statement, source.locate(row), ["*()"])


def find_sites(module: str, text: bytes) -> Iterator[list[Mutant]]:
    """Yield the mutants of each site in a module."""
    source = Source(text)
    seen: Counter[str] = Counter()
    for function, index, (kind, statement, span, replacements) in _find_changes(source):
        site = (module, function, source.lines[statement.lineno - 1].strip(), text[span].split(), replacements[0])
        seen[repr(site)] += 1
        yield [
            Mutant(
                digest(site, seen[repr(site)], each), kind, module, function, index, span.start, span.stop, each
            )
            for each in replacements
        ]


def draw(
    sites: Iterable[list[Mutant]], seed: int, count: int, kinds: Sequence[str], excluded: set[str]
) -> list[Mutant]:
    """Choose a site of each kind in turn, and one of its mutants. No site with an `excluded` mutant is chosen.

    The sites of a kind are ranked by a hash, so an edit elsewhere in the code hardly changes a seed's draw.
    """
    allowed = [site for site in sites if excluded.isdisjoint(mutant.id for mutant in site)]
    allowed.sort(key=lambda site: digest(seed, "site", site[0].id))
    by_kind = ([site for site in allowed if site[0].kind == kind] for kind in KINDS if kind in kinds)
    in_turn = [site for turn in itertools.zip_longest(*by_kind) for site in turn if site]
    return [min(site, key=lambda mutant: digest(seed, mutant.id)) for site in in_turn[:count]]
