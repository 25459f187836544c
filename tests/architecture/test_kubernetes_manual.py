"""The Kubernetes and Swarm checks, which CI cannot run, still find each of their examples in the manual."""

from __future__ import annotations

import ast

from tests.campaigns.kubernetes import manual

LOOKUPS = {f"manual.{name}": getattr(manual, name) for name in ("block", "manifest", "span", "inline_values")}


def test_each_example_is_in_the_manual_exactly_once() -> None:
    lookups = {
        (ast.unparse(call.func), *(argument.value for argument in call.args))
        for package in ("kubernetes", "swarm")
        for file in (manual.ROOT / "tests" / "campaigns" / package).glob("*.py")
        for call in ast.walk(ast.parse(file.read_text()))
        if isinstance(call, ast.Call) and ast.unparse(call.func) in LOOKUPS
        if all(isinstance(argument, ast.Constant) for argument in call.args)
    }
    assert ("manual.block", "kubectl delete node") in lookups
    for function, *arguments in sorted(lookups):
        assert LOOKUPS[function](*arguments)
