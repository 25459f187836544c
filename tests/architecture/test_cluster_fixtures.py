"""The name of a cluster fixture means the same kind of cluster, with the same lifetime, in every test.

A file may override such a fixture, for example to fill the cluster, if it declares the same type and scope.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
#: Each fixture's scope, and the classes that it may provide.
FIXTURES = {
    "mock_cluster": ("function", {"FakeCluster", "BlobCluster"}),
    "embedded": ("function", {"ClientStorage"}),
    "nodes": ("function", {"Nodes"}),
    "shared_nodes": ("module", {"Nodes"}),
    "cluster": ("function", {"LocalCluster"}),
    "shared_cluster": ("module", {"LocalCluster"}),
}

#: Avoids parsing the files that cannot define one of the fixtures.
_CANDIDATE = re.compile(rf'(?:def |name=")(?:{"|".join(FIXTURES)})\b')


def find_definitions(source: str) -> Iterator[tuple[str, str, str]]:
    """Yield the name, scope and declared class of each cluster fixture that `source` defines."""
    if not _CANDIDATE.search(source):
        return
    for function in ast.walk(ast.parse(source)):
        for decorator in getattr(function, "decorator_list", ()):
            if not re.match(r"(pytest\.)?fixture\b", ast.unparse(decorator)):
                continue
            options = {each.arg: ast.unparse(each.value).strip("'") for each in getattr(decorator, "keywords", ())}
            if (name := options.get("name", function.name)) in FIXTURES:
                declared = ast.unparse(function.returns) if function.returns else ""
                yield name, options.get("scope", "function"), re.sub(r"^Iterator\[(.*)\]$", r"\1", declared)


def find_misnamed_fixtures(source: str) -> Iterator[str]:
    for name, scope, declared in find_definitions(source):
        usual_scope, classes = FIXTURES[name]
        if scope != usual_scope or declared not in classes:
            yield f"`{name}` needs {usual_scope} scope and the return type {' or '.join(sorted(classes))}"


def test_each_fixture_has_one_shared_definition() -> None:
    sources = [(TESTS / file).read_text() for file in ("conftest.py", "unit/conftest.py")]
    assert sorted(name for source in sources for name, _, _ in find_definitions(source)) == sorted(FIXTURES)


def test_no_file_gives_a_fixture_another_meaning() -> None:
    violations = [
        f"{path.relative_to(TESTS)}: {problem}"
        for path in sorted(TESTS.rglob("*.py"))
        for problem in find_misnamed_fixtures(path.read_text())
    ]
    assert violations == [], "use the shared fixture (see docs/internals/testing.md), or choose another name"


@pytest.mark.parametrize(
    ("source", "is_refused"),
    [
        ("@pytest.fixture\ndef cluster() -> FakeCluster: ...", True),
        ("@pytest.fixture\ndef cluster(): ...", True),
        ('@pytest.fixture(scope="module")\ndef nodes() -> Iterator[Nodes]: ...', True),
        ('@pytest.fixture(name="nodes")\ndef addresses() -> str: ...', True),
        ("class TestPack:\n  @pytest.fixture\n  def embedded(self) -> Path: ...", True),
        ("@pytest.fixture\ndef nodes(nodes) -> Iterator[Nodes]: ...", False),
        ("@contextmanager\ndef nodes(count): ...", False),
    ],
)
def test_fixture_check_detects_another_type_or_scope(source: str, is_refused: bool) -> None:
    assert any(find_misnamed_fixtures(source)) == is_refused
