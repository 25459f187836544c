"""Chooses the tests for a mutant, runs them, and confirms a kill."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.mutation.baseline import PassingTest, make_key
from tests.mutation.decisions import PROBED_KINDS
from tests.mutation.mutants import TABLE, Mutant, list_functions
from tests.mutation.sandbox import Result, Sandbox

#: The sum of the baseline times of a mutant's tests.
DEFAULT_BUDGET_SECONDS = 60.0
#: Each run of pytest takes the best tests until this share of the budget is spent. The early runs are small, so
#: that they collect few files.
RUN_END_SHARES = (0.02, 0.15, 1.0)
#: A test hangs after this many seconds, plus this multiple of its baseline time.
HANG_SECONDS, HANG_FACTOR = 15.0, 5
#: What a test costs in addition to its own time.
OVERHEAD_SECONDS = 0.02
#: Sweeps are slow for their reach, but only they notice most mistakes in the order of steps.
SWEEP_SUFFIX = "_sweep.py"


@dataclass(frozen=True)
class Verdict:
    #: One of "killed", "hung" and "survived".
    outcome: str
    #: The killing test and its error, or what the mutant survived.
    detail: str


def rank_tests(mutant: Mutant, source: bytes, tests: Iterable[PassingTest]) -> list[PassingTest]:
    """Return the tests that reach the mutant, the cheapest and most specific first.

    For a guard, these are only the tests in which the guard decides.
    """
    function = dict(list_functions(ast.parse(source))).get(mutant.function)
    key = make_key(mutant.function, function) if function else TABLE

    def is_reaching(test: PassingTest) -> bool:
        functions = test.reached.get(mutant.module, {})
        if key in functions and mutant.kind in PROBED_KINDS:
            return mutant.id in test.decided
        if key in functions:
            return bool(functions[key] >> mutant.statement & 1)
        # If the function has changed since the baseline, any test that called it may reach the statement.
        return any(key == TABLE or other.startswith(f"{mutant.function}@") for other in functions)

    def estimate_cost(test: PassingTest) -> float:
        share = len(test.reached[mutant.module]) / sum(map(len, test.reached.values()))
        is_namesake = Path(mutant.module).stem in test.id.partition("::")[0]
        return (test.seconds + OVERHEAD_SECONDS) / share / (4 if is_namesake else 1)

    return sorted(filter(is_reaching, tests), key=estimate_cost)


def plan_runs(ranked: Sequence[PassingTest], budget: float = DEFAULT_BUDGET_SECONDS) -> Iterator[list[str]]:
    """Split the tests that fit the budget into runs. The last run starts with the sweeps.

    A file's tests stay together, since they share fixtures.
    """
    spent = 0.0
    for share in RUN_END_SHARES:
        if share == RUN_END_SHARES[-1]:
            ranked = sorted(ranked, key=lambda test: not test.id.partition("::")[0].endswith(SWEEP_SUFFIX))
        files: dict[str, list[str]] = {}
        postponed = []
        for test in ranked:
            if spent + test.seconds + OVERHEAD_SECONDS <= share * budget:
                spent += test.seconds + OVERHEAD_SECONDS
                files.setdefault(test.id.partition("::")[0], []).append(test.id)
            else:
                postponed.append(test)
        ranked = postponed
        if files:
            yield [test for tests in files.values() for test in tests]


def try_nearest_tests(sandbox: Sandbox, mutant: Mutant, tests: Iterable[PassingTest], budget: float) -> Verdict:
    ranked = rank_tests(mutant, (sandbox.root / mutant.module).read_bytes(), tests)
    if not ranked:
        return Verdict("survived", "no nearest test reaches it, or lets it decide")
    limits = {test.id: HANG_SECONDS + HANG_FACTOR * test.seconds for test in ranked}
    verdict = try_tests(sandbox, mutant, plan_runs(ranked, budget), limits)
    if verdict.outcome == "survived":
        return Verdict("survived", f"{verdict.detail}; {len(ranked)} reach it, such as {ranked[0].id}")
    return verdict


def _find_uncollected(tests: list[str], output: str) -> str:
    """Return a test of the file that pytest could not import."""
    return next((test for test in tests if test.partition("::")[0] in output), tests[0])


def try_tests(sandbox: Sandbox, mutant: Mutant, runs: Iterable[list[str]], limits: Mapping[str, float]) -> Verdict:
    """Run tests on a mutant until one kills it.

    A test that fails or hangs is run twice more, alone. It kills the mutant only if it passes on the original
    code, and then fails again on the mutant.
    """
    mutated = {mutant.module: mutant.apply((sandbox.root / mutant.module).read_bytes())}

    def run_mutated(tests: list[str]) -> list[Result]:
        with sandbox.replace(mutated):
            return sandbox.run(tests, limits)

    passed, doubts = 0, ""
    for tests in runs:
        while tests:
            results = run_mutated(tests)
            passed += sum(result.outcome == "passed" for result in results)
            if results[-1].outcome in ("passed", "skipped"):
                break
            suspect = results[-1].test or _find_uncollected(tests, results[-1].message)
            if (control := sandbox.run([suspect], limits)[-1]).outcome != "passed":
                doubts += f"; {suspect} {control.outcome} without the mutant: {control.message!r}"
            elif (again := run_mutated([suspect])[-1]).outcome == "hung":
                return Verdict("hung", suspect)
            elif again.outcome == "failed":
                return Verdict("killed", f"{suspect}: {again.message!r}")
            else:
                doubts += f"; {suspect} {results[-1].outcome} only once: {results[-1].message!r}"
            tests = tests[tests.index(suspect) + 1 :] if suspect in tests else []
    return Verdict("survived", f"{passed} tests passed{doubts}")
