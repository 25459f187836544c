"""Which mutants count as guards, and which guards count as changed."""

import ast
import subprocess
import textwrap
from fnmatch import fnmatch
from types import ModuleType

import pytest

from tests.mutation.areas import SAFETY_AREAS, list_product_files
from tests.mutation.campaign import Campaign, find_obsolete_reasons
from tests.mutation.decisions import PROBE_FUNCTIONS, DecisionProbes
from tests.mutation.guards import GUARDED_MODULES, find_changed_guards, find_guards


def make_module(body):
    """Return a module with one function. The body's lines are separated by `|`."""
    return ("def run(a, b, c):\n" + textwrap.indent(body.replace("|", "\n"), " ")).encode()


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("if a or b: raise E", ["clause (a)", "clause (b)"]),
        ("if not (a and b): raise E", ["clause (a)", "clause (b)"]),
        ("return a and b and c", ["clause (a and b)", "clause (a and c)", "clause (b and c)"]),
        ("return a or (b and c)", ["clause (a)", "clause (b and c)", "clause (b)", "clause (c)"]),
        ("return a <= b < c", ["bound (a < b < c)", "bound (a <= b <= c)"]),
        ("if a > b: raise E", ["bound (a >= b)", "condition False"]),
        ("if a == b: c.unlink()", ["condition True"]),
        ("if d := a(): return d", ["condition (((d := a())) and False)"]),
        ("return [d for d in a if d not in b]", ["condition True"]),
        ("os.fsync(a)|b.rename(c)", ["sync pass", "order b.rename(c)\n os.fsync(a)"]),
        ("check_owner(a)|a.unlink()", ["order a.unlink()\n check_owner(a)"]),
        ("check_owner(a); a.unlink()", ["order a.unlink(); check_owner(a)"]),
        ("a.notify()|run_async(b + 1)", []),
        ("if a > b: log.info('late')", []),
    ],
)
def test_each_guard_is_weakened_once(body, expected):
    guards = find_guards("sample.py", make_module(body))
    assert sorted(f"{guard.kind} {guard.replacement}" for guard in guards) == sorted(expected)


@pytest.mark.parametrize(
    ("body", "arguments", "result", "deciding"),
    [
        ("return a <= b < c", (1, 2, 3), True, []),
        ("return a <= b < c", (2, 2, 3), True, ["(a < b < c)"]),
        ("return a <= b < c", (1, 2, 2), False, ["(a <= b <= c)"]),
        ("return a or b or c", (0, 0, False), False, []),
        ("return a or b or c", (0, 5, 6), 5, ["(a or c)"]),
        ("return a or []", (None, 0, 0), [], ["(a)"]),
        ("return a and b", (0, 1, 0), 0, ["(b)"]),
        ("if a > b: return c", (1, 2, 3), None, []),
        ("if a > b: return c", (2, 1, 3), 3, ["False"]),
        ("if d := a: return d", (4, 0, 0), 4, ["(((d := a)) and False)"]),
    ],
)
def test_probes_record_the_deciding_guards_and_change_no_result(body, arguments, result, deciding):
    source = make_module(body)
    tree, guards = ast.parse(source), find_guards("sample.py", source)
    inserter = DecisionProbes(tree, source)
    for number, guard in enumerate(guards):
        inserter.add(guard, number)
    probes = ModuleType("probes")
    probes.reached = {}
    exec(PROBE_FUNCTIONS, vars(probes))  # noqa: S102
    module = {"_probes": probes}
    exec(ast.unparse(inserter.visit(tree)), module)  # noqa: S102

    assert module["run"](*arguments) == result
    assert [guards[number].replacement for number in probes.reached] == deciding


def commit_files(directory):
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for arguments in (["init", "-q"], ["add", "."], ["commit", "-qm", "first"]):
        subprocess.run([*git, *arguments], cwd=directory, check=True)


def test_only_new_and_edited_guards_have_changed(tmp_path):
    (tmp_path / "old.py").write_bytes(make_module("c = a < b|return b > c"))
    commit_files(tmp_path)
    (tmp_path / "old.py").write_bytes(make_module("a.notify()|c = a < b|return a > c"))
    (tmp_path / "new.py").write_bytes(make_module("c = a < b"))

    assert [guard.replacement for guard in find_changed_guards(tmp_path, "old.py", "HEAD")] == ["(a >= c)"]
    assert [guard.replacement for guard in find_changed_guards(tmp_path, "new.py", "HEAD")] == ["(a <= b)"]
    with pytest.raises(subprocess.CalledProcessError):
        find_changed_guards(tmp_path, "old.py", "no-such-revision")


def test_changed_guards_come_from_all_safety_areas_and_lose_their_reasons(tmp_path, monkeypatch):
    areas = {"node/wal/wal.py": "log", "node/pack/gc.py": "packs"}
    monkeypatch.setattr("tests.mutation.campaign.ROOT", tmp_path)
    monkeypatch.setattr("tests.mutation.campaign.REASONS", tmp_path)
    monkeypatch.setattr("tests.mutation.campaign._map_areas", lambda: areas)
    for module in areas:
        (tmp_path / module).parent.mkdir(parents=True)
        (tmp_path / module).write_bytes(make_module("return a < b"))
    commit_files(tmp_path)
    campaign = Campaign(tmp_path / "campaign")
    campaign.draw_guards(None)
    (guard,) = campaign.load_mutants()
    (tmp_path / "log.toml").write_text(f'harmless.{guard.id} = "a reason"')
    assert guard.group == "wal" and not find_obsolete_reasons()

    for module in areas:
        (tmp_path / module).write_bytes(make_module("return a < c"))
    campaign.draw_guards("HEAD")
    assert [each.group for each in campaign.load_mutants()] == ["wal", "packs"]
    assert find_obsolete_reasons() == {guard.id}


def test_every_guarded_module_is_in_a_safety_area():
    mutated = {module for area in SAFETY_AREAS for module in area.modules}
    for pattern in " ".join(GUARDED_MODULES.values()).split():
        modules = {file for file in list_product_files() if fnmatch(file, pattern) and not file.endswith("__.py")}
        assert modules, pattern
        assert modules <= mutated
