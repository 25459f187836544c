"""Finds the attributes and types of a class."""

from __future__ import annotations

import dataclasses
import inspect
import sys
from functools import lru_cache
from types import MemberDescriptorType, NoneType, SimpleNamespace, UnionType
from typing import Annotated, Any, ClassVar, Union, get_args, get_origin, get_type_hints

from raftstorage.client.collections.introspection import read_annotations, read_signature

#: The type of an attribute that has no annotation, or an annotation that cannot be evaluated.
UNKNOWN: Any = object()

_origin: Any = get_origin


@lru_cache(100)
def annotated_types(cls: Any) -> dict[str, Any]:
    """Return the type of each attribute that a class annotates."""
    found: dict[str, Any] = {}
    for owner in reversed(cls.__mro__):
        for name, annotation in read_annotations(owner).items():
            hint = _evaluate(annotation, owner)
            if hint is not ClassVar and _origin(hint) is not ClassVar and not name.startswith(("_p_", "_v_")):
                found[name] = hint
    return found


@lru_cache(100)
def attribute_types(cls: Any) -> dict[str, Any]:
    """Return the type of each attribute that a class annotates or that its constructor accepts."""
    found = dict(annotated_types(cls))
    for name, parameter in constructor_parameters(cls).items():
        if name not in found:
            owner = next(each for each in cls.__mro__ if "__init__" in vars(each))
            is_annotated = parameter.annotation is not parameter.empty
            found[name] = _evaluate(parameter.annotation, owner) if is_annotated else UNKNOWN
        if parameter.default is None and found[name] is not UNKNOWN:
            found[name] = Union[found[name], None]  # noqa: UP007 - `|` does not accept every kind of hint
    return found


@lru_cache(1000)
def is_none_only_an_argument(cls: Any, name: str) -> bool:
    """Return whether an argument defaults to None, although the class declares the attribute without None."""
    parameter, hint = constructor_parameters(cls).get(name), annotated_types(cls).get(name, UNKNOWN)
    if parameter is None or parameter.default is not None or hint is UNKNOWN or split_optional(hint)[1]:
        return False
    field = getattr(cls, "__dataclass_fields__", {}).get(name)
    return (getattr(cls, name, UNKNOWN) if field is None else field.default) is not None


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


@lru_cache(1000)
def is_annotated(cls: type, name: str) -> bool:
    """Return whether the class annotates the attribute itself, and not only an argument of the same name."""
    if dataclasses.is_dataclass(cls):  # An `InitVar` has an annotation, but is only an argument.
        return any(field.name == name for field in dataclasses.fields(cls))
    return any(name in read_annotations(each) for each in cls.__mro__)


def split_optional(hint: Any) -> tuple[Any, bool]:
    """Return a type without `| None`, and whether it allows None."""
    while hasattr(hint, "__supertype__") or _origin(hint) is Annotated:  # NewType and Annotated
        hint = getattr(hint, "__supertype__", None) or get_args(hint)[0]
    if _origin(hint) not in (Union, UnionType):
        return hint, hint in (Any, object, NoneType)
    others = [each for each in get_args(hint) if each is not NoneType]
    return split_optional(others[0])[0] if len(others) == 1 else hint, NoneType in get_args(hint)
