"""Finds the attributes and types of a class."""

from __future__ import annotations

import dis
import inspect
import re
import sys
from functools import lru_cache
from types import CodeType, MemberDescriptorType, NoneType, SimpleNamespace, UnionType
from typing import Annotated, Any, ClassVar, Union, get_args, get_origin, get_type_hints

from ..introspection import read_annotations, read_signature

#: The type of an attribute that has no annotation, or an annotation that cannot be evaluated.
UNKNOWN: Any = object()

#: Stands for what a constructor assigns by a computed name, through `__dict__` or in another function.
ANY_ATTRIBUTE = "*"

_FOLLOWED = object()
_origin: Any = get_origin


@lru_cache(100)
def attribute_types(cls: Any) -> dict[str, Any]:
    """Return the type of each attribute that a class annotates or that its constructor accepts."""
    found: dict[str, Any] = {}
    for owner in reversed(cls.__mro__):
        for name, annotation in read_annotations(owner).items():
            hint = _evaluate(annotation, owner)
            if hint is not ClassVar and _origin(hint) is not ClassVar and not name.startswith(("_p_", "_v_")):
                found[name] = hint
    for name, parameter in constructor_parameters(cls).items():
        if name not in found:
            owner = next(each for each in cls.__mro__ if "__init__" in vars(each))
            is_annotated = parameter.annotation is not parameter.empty
            found[name] = _evaluate(parameter.annotation, owner) if is_annotated else UNKNOWN
        if parameter.default is None and found[name] is not UNKNOWN:
            found[name] = Union[found[name], None]  # noqa: UP007 - `|` does not accept every kind of hint
    return found


def _evaluate(annotation: Any, owner: type) -> Any:
    """Evaluate one annotation, so that a name imported only for type checkers does not affect the others."""
    holder = SimpleNamespace(__annotations__={"value": annotation})
    names = vars(sys.modules[owner.__module__]) if owner.__module__ in sys.modules else {}
    try:
        return get_type_hints(holder, names, {owner.__name__: owner})["value"]
    except (NameError, AttributeError, TypeError, SyntaxError):
        return UNKNOWN


@lru_cache(100)
def constructor_parameters(cls: Any) -> dict[str, inspect.Parameter]:
    if not inspect.isfunction(cls.__init__):
        return {}
    _, *parameters = read_signature(cls.__init__).parameters.values()
    return {each.name: each for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)}


@lru_cache(100)
def slot_names(cls: Any) -> list[str]:
    """Return the attributes that instances keep in slots, apart from those of the pure Python `Persistent`."""
    return [
        name
        for owner in reversed(cls.__mro__)
        if "__slots__" in vars(owner)
        for name, value in vars(owner).items()
        if isinstance(value, MemberDescriptorType) and not name.startswith("_Persistent__")
    ]


def required_attributes(cls: Any) -> list[str]:
    """Return the constructor's parameters that have no default."""
    return [
        name for name, parameter in constructor_parameters(cls).items() if parameter.default is parameter.empty
    ]


@lru_cache(100)
def assigned_attributes(cls: Any) -> dict[str, bool]:
    """Return the attributes that the constructors assign, and whether each gets the argument of its name as is.

    If they may also assign attributes that their code does not show, the result has the key ANY_ATTRIBUTE.
    """
    found: dict[str, bool] = {}
    converted: set[Any] = set()  # the arguments that some method does not keep or hand on as they are
    methods = [each.__init__ for each in cls.__mro__]
    for code in (each.__code__ for each in methods if inspect.isfunction(each)):  # the list grows
        named = {name: getattr(each := getattr(cls, name, None), "fset", each) for name in code.co_names}
        named = {name: each for name, each in named.items() if inspect.isfunction(each)}
        methods += [each for each in named.values() if each not in methods]
        this, stored, passed, used = _trace_variables(code, {*named, "__init__", "super", "type"})
        if this in used or this in code.co_cellvars or {"__setattr__", "__dict__"} & {*code.co_names}:
            found[ANY_ATTRIBUTE] = False
        for name, value in stored:
            found[name] = found.get(name, True) and value == name
        kept = {name for name, value in stored if value == name} | (passed - used)
        converted |= {*code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]} - kept
    is_proven = ANY_ATTRIBUTE not in found
    return {name: is_proven and is_kept and name not in converted for name, is_kept in found.items()}


def _trace_variables(code: CodeType, followed: set[str]) -> tuple[str, list[Any], set[Any], set[Any]]:
    """Follow the variables of a method through its bytecode.

    Returns the name of `self`, each attribute that the method assigns with the unchanged variable that it gets,
    the unchanged variables that it passes to a function in `followed`, and those that it uses in another way.
    """
    this, stored, passed, used = "".join(code.co_varnames[:1]), [], set[Any](), set[Any]()
    stack: list[Any] = []  # for each value: its variable's name, (constant,), `setattr`, _FOLLOWED or None
    steps = list(dis.get_instructions(code))
    changed = {step.argrepr.split(", ")[0] for step in steps if re.match("STORE_(FAST|DEREF)", step.opname)}
    for step in steps:
        stack[:0], count = [None] * (8 - len(stack)), step.arg or 0
        stack[-1] = None if step.is_jump_target else stack[-1]
        effect = dis.stack_effect(step.opcode, step.arg, jump=False)
        if step.opname in ("KW_NAMES", "EXTENDED_ARG", "TO_BOOL"):
            continue
        if step.opname == "STORE_FAST_LOAD_FAST":
            used.add(str(stack.pop()))
            stack.append(None if step.argval[1] in changed else step.argval[1])
        elif "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
            stack += [None if name in changed else name for name in step.argrepr.split(", ")]
        elif step.opname == "STORE_ATTR":
            owner, value = stack.pop(), stack.pop()
            stored += [(step.argval, value)] if owner == this and not step.argval.startswith("_v_") else []
        elif step.opname == "LOAD_CONST":
            stack.append((step.argval,))
        elif step.opname in ("LOAD_GLOBAL", "LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR"):
            operands = {"LOAD_GLOBAL": 0, "LOAD_SUPER_ATTR": 3}.get(step.opname, 1)
            stack[len(stack) - operands :] = [None] * (operands + effect)
            stack[-1] = _FOLLOWED if step.argval in followed else setattr if step.argval == "setattr" else None
        elif step.opname == "SWAP":
            stack[-1], stack[-count] = stack[-count], stack[-1]
        elif step.opname == "BUILD_TUPLE":
            stack[len(stack) - count :] = [stack[len(stack) - count :]]
        elif step.opname == "UNPACK_SEQUENCE":
            stack += items[::-1] if isinstance(items := stack.pop(), list) else [None] * count
        elif effect > 0:
            stack += [None] * effect
        elif "POP" in step.opname or step.opname == "JUMP_FORWARD":  # the other branch has its own result
            stack.pop()
        else:  # any other result is computed
            items = [each for item in stack[effect - 1 :] for each in (item if type(item) is list else [item])]
            is_passed = _FOLLOWED in items and "CALL" in step.opname
            if setattr in items[:-3] and items[-3] == this and type(items[-2]) is tuple:
                stored.append((items[-2][0], items[-1]))
            else:
                (passed if is_passed else used).update(each for each in items if type(each) is str)
            stack[effect - 1 :] = [None]
    return this, stored, passed, used


def split_optional(hint: Any) -> tuple[Any, bool]:
    """Return a type without `| None`, and whether it allows None."""
    while hasattr(hint, "__supertype__") or _origin(hint) is Annotated:  # NewType and Annotated
        hint = getattr(hint, "__supertype__", None) or get_args(hint)[0]
    if _origin(hint) not in (Union, UnionType):
        return hint, hint in (Any, object, NoneType)
    others = [each for each in get_args(hint) if each is not NoneType]
    return split_optional(others[0])[0] if len(others) == 1 else hint, NoneType in get_args(hint)
