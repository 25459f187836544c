"""Finds the attributes and types of a class."""

from __future__ import annotations

import dis
import inspect
import sys
from functools import lru_cache
from types import MemberDescriptorType, NoneType, SimpleNamespace, UnionType
from typing import Annotated, Any, ClassVar, Union, get_args, get_origin, get_type_hints

from ..introspection import read_annotations, read_signature

#: The type of an attribute that has no annotation, or an annotation that cannot be evaluated.
UNKNOWN: Any = object()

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
    """Return the attributes that the constructors assign, and whether each gets the argument of its name as is."""
    found: dict[str, bool] = {}
    methods = [each.__init__ for each in cls.__mro__]
    for code in (each.__code__ for each in methods if inspect.isfunction(each)):  # the list grows
        named = [getattr(each, "fset", each) for each in (getattr(cls, name, None) for name in code.co_names)]
        methods += [each for each in named if inspect.isfunction(each) and each not in methods]
        stack: list[Any] = []  # the name of the variable that each value comes from, or None
        steps = list(dis.get_instructions(code))
        changed = {name for step in steps if "STORE_FAST" in step.opname for name in step.argrepr.split(", ")[:1]}
        for step in steps:
            stack[:0], count = [None] * (8 - len(stack)), step.arg or 0
            stack[-1] = None if step.is_jump_target else stack[-1]
            if "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
                stack += step.argrepr.split(", ")
            elif step.opname == "STORE_ATTR":
                owner, value, name = stack.pop(), stack.pop(), step.argval
                if owner in code.co_varnames[:1] and not name.startswith("_v_"):
                    found[name] = found.get(name, True) and value == name and name not in changed
            elif step.opname == "SWAP":
                stack[-1], stack[-count] = stack[-count], stack[-1]
            elif step.opname == "BUILD_TUPLE":
                stack[len(stack) - count :] = [stack[len(stack) - count :]]
            elif step.opname == "UNPACK_SEQUENCE":
                stack += items[::-1] if isinstance(items := stack.pop(), list) else [None] * count
            elif (effect := dis.stack_effect(step.opcode, step.arg, jump=False)) > 0:
                stack += [None] * effect
            elif "POP" in step.opname or step.opname == "JUMP_FORWARD":  # the other branch has its own result
                stack.pop()
            else:  # any other result is computed
                stack[effect - 1 :] = [None]
    return found


def split_optional(hint: Any) -> tuple[Any, bool]:
    """Return a type without `| None`, and whether it allows None."""
    while hasattr(hint, "__supertype__") or _origin(hint) is Annotated:  # NewType and Annotated
        hint = getattr(hint, "__supertype__", None) or get_args(hint)[0]
    if _origin(hint) not in (Union, UnionType):
        return hint, hint in (Any, object, NoneType)
    others = [each for each in get_args(hint) if each is not NoneType]
    return split_optional(others[0])[0] if len(others) == 1 else hint, NoneType in get_args(hint)
