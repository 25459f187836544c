"""Which mutants count as guards, and which guards count as changed."""

import subprocess
import textwrap
from fnmatch import fnmatch

import pytest

from tests.mutation.areas import SAFETY_AREAS, list_product_files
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
        ("a.notify()|run_async(b + 1)", []),
        ("if a > b: log.info('late')", []),
    ],
)
def test_each_guard_is_weakened_once(body, expected):
    guards = find_guards("sample.py", make_module(body))
    assert sorted(f"{guard.kind} {guard.replacement}" for guard in guards) == sorted(expected)


def test_only_new_and_edited_guards_have_changed(tmp_path):
    (tmp_path / "old.py").write_bytes(make_module("c = a < b|return b > c"))
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for arguments in (["init", "-q"], ["add", "."], ["commit", "-qm", "first"]):
        subprocess.run([*git, *arguments], cwd=tmp_path, check=True)
    (tmp_path / "old.py").write_bytes(make_module("a.notify()|c = a < b|return a > c"))
    (tmp_path / "new.py").write_bytes(make_module("c = a < b"))

    assert [guard.replacement for guard in find_changed_guards(tmp_path, "old.py", "HEAD")] == ["(a >= c)"]
    assert [guard.replacement for guard in find_changed_guards(tmp_path, "new.py", "HEAD")] == ["(a <= b)"]
    with pytest.raises(subprocess.CalledProcessError):
        find_changed_guards(tmp_path, "old.py", "no-such-revision")


def test_every_guarded_module_is_in_a_safety_area():
    mutated = {module for area in SAFETY_AREAS for module in area.modules}
    for pattern in " ".join(GUARDED_MODULES.values()).split():
        modules = {file for file in list_product_files() if fnmatch(file, pattern) and not file.endswith("__.py")}
        assert modules, pattern
        assert modules <= mutated
