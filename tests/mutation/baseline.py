"""Records which tests pass without a mutant, how long they take, and which statements they reach.

Each statement gets a probe that sets a byte in a shared memory map. Unlike a trace function, a probe costs little,
and works in every thread and subprocess. The cache has a file for each version of each test file, so work trees
can share it.
"""

from __future__ import annotations

import ast
import gzip
import json
import mmap
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tests.mutation.decisions import PROBE_FUNCTIONS, PROBED_KINDS, DecisionProbes
from tests.mutation.guards import find_guards
from tests.mutation.mutants import digest, list_functions, list_statements
from tests.mutation.sandbox import Result, Sandbox
from tests.mutation.scopes import Function

MAX_TEST_SECONDS = 600.0
#: An interruption loses the results of at most this many test files.
FILES_PER_RUN = 8
PROBES_MODULE = """\
import mmap
with open({path!r}, "r+b") as file:
    reached = mmap.mmap(file.fileno(), 0)
"""
#: A statement's module, function key and index, or a guard's id.
Probe = tuple[str, str, int] | str


@dataclass(frozen=True)
class PassingTest:
    id: str
    seconds: float
    #: For each module and each function's key, a bit for every statement that the test reached.
    reached: dict[str, dict[str, int]]
    #: The ids of the guards that decided something during the test.
    decided: Sequence[str] = ()


def make_key(name: str, function: Function) -> str:
    """Return the function's name and a digest of its code, for which the statements' indexes are valid."""
    return f"{name}@{digest(ast.dump(function))}"


class _ProbeInserter(ast.NodeTransformer):
    def __init__(self, numbers: dict[ast.stmt, int]) -> None:
        self._numbers = numbers

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        if isinstance(node, ast.expr) or (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            return node  # a docstring must stay first
        self.generic_visit(node)
        return (
            [*ast.parse(f"_probes.reached[{self._numbers[node]}] = 1").body, node]
            if node in self._numbers
            else node
        )


def _insert_probes(module: str, source: bytes, probes: list[Probe]) -> bytes:
    """Return the source with probes, and append each of them to `probes`."""
    tree = ast.parse(source)
    numbers = {}
    for name, function in list_functions(tree):
        key = make_key(name, function)
        for index, statement in enumerate(list_statements(function)):
            numbers[statement] = len(probes)
            probes.append((module, key, index))
    decisions = DecisionProbes(tree, source)
    for guard in find_guards(module, source):
        if guard.kind in PROBED_KINDS:
            decisions.add(guard, len(probes))
            probes.append(guard.id)
    decisions.visit(tree)
    _ProbeInserter(numbers).visit(tree)
    position = int(ast.get_docstring(tree) is not None)
    position += sum(isinstance(node, ast.ImportFrom) and node.module == "__future__" for node in tree.body)
    tree.body[position:position] = ast.parse("import raftstorage._probes as _probes").body
    return ast.unparse(tree).encode()


def _describe_test(result: Result, probes: list[Probe]) -> PassingTest:
    reached: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(int))
    decided = []
    for number in result.probes:
        match probes[number]:
            case module, key, index:
                reached[module][key] |= 1 << index
            case guard:
                decided.append(guard)
    return PassingTest(result.test, result.seconds, reached, decided)


class Baseline:
    def __init__(self, cache: Path, sandbox: Sandbox, modules: Iterable[str]) -> None:
        cache.mkdir(parents=True, exist_ok=True)
        self._cache = cache
        self._sandbox = sandbox
        self._modules = list(modules)

    def _locate(self, file: str) -> Path:
        version = digest((self._sandbox.root / file).read_bytes(), PROBE_FUNCTIONS, self._modules)
        return self._cache / f"{file.removesuffix('.py').replace('/', '.')}-{version}.json.gz"

    @cached_property
    def _probed_sources(self) -> tuple[dict[str, bytes], list[Probe]]:
        root, probes = self._sandbox.root, []
        return {name: _insert_probes(name, (root / name).read_bytes(), probes) for name in self._modules}, probes

    def load(self, files: Sequence[str]) -> list[PassingTest]:
        self.refresh(files)
        records = (json.loads(gzip.decompress(self._locate(file).read_bytes())) for file in files)
        return [PassingTest(**test) for record in records for test in record]

    def refresh(self, files: Sequence[str]) -> None:
        """Run the test files that are new or have changed."""
        if not (missing := [file for file in files if not self._locate(file).exists()]):
            return
        sandbox = self._sandbox
        sources, probes = self._probed_sources
        path = sandbox.package / "_probes.bin"
        path.write_bytes(bytes(len(probes)))
        path.chmod(0o666)
        (sandbox.package / "_probes.py").write_text(PROBES_MODULE.format(path=str(path)) + PROBE_FUNCTIONS)
        with path.open("r+b") as shared, mmap.mmap(shared.fileno(), 0) as reached, sandbox.replace(sources):

            def take_probes() -> list[int]:
                before, reached[:] = reached[:], bytes(len(probes))
                return [match.start() for match in re.finditer(b"\1", before)]

            while batch := [file for file in missing if not self._locate(file).exists()][:FILES_PER_RUN]:
                take_probes()
                results = sandbox.run(
                    batch, {}, default_limit=MAX_TEST_SECONDS, stop_at_failure=False, take_probes=take_probes
                )
                self._save(batch, results, probes)

    def _save(self, files: list[str], results: list[Result], probes: list[Probe]) -> None:
        """Save the files up to the last one that ran. A test that hangs or crashes ends a run early."""
        if not results[-1].test:
            if "no tests ran" not in results[-1].message and "deselected" not in results[-1].message:
                raise RuntimeError(f"pytest could not collect {' '.join(files)}:\n{results[-1].message}")
            last = files[-1]
        else:
            last = results[-1].test.partition("::")[0]
        for file in files[: files.index(last) + 1]:
            tests = []
            for result in (result for result in results if result.test.startswith(f"{file}::")):
                if result.outcome == "passed":
                    tests.append(vars(_describe_test(result, probes)))
                elif result.outcome != "skipped":
                    print(f"not used, {result.outcome} without a mutant: {result.test} {result.message[:120]!r}")
            partial = self._cache / f"{os.getpid()}.partial"
            partial.write_bytes(gzip.compress(json.dumps(tests).encode(), 1))
            partial.replace(self._locate(file))
            print(f"baseline of {file}: {len(tests)} tests, {sum(test['seconds'] for test in tests):.1f} s")
