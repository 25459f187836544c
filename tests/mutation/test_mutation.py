"""The campaign's verdicts, on a project of one module."""

import ast
import json
import subprocess
import sys
import textwrap
from collections import Counter

import pytest

from tests.mutation.areas import ROOT
from tests.mutation.baseline import PassingTest
from tests.mutation.campaign import DrawnMutant, load_reasons, print_report
from tests.mutation.mutants import KINDS, draw, find_sites
from tests.mutation.trial import Verdict, plan_runs

MODULE = b'''
import logging
log = logging.getLogger()

def is_majority(votes: int, voters: int) -> bool:
    """Count the votes."""
    log.debug("%d votes", votes + 1)
    return 2 * votes > voters

def double(number):
    return number + number

def is_ready():
    return True

def is_unused():
    return False
'''

TESTS = """
import subprocess, sys
from raftstorage.node import sample

def test_in_a_subprocess():
    code = "from raftstorage.node.sample import is_majority; assert not is_majority(2, 4)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0

def test_too_weak():
    assert sample.double(0) == 0

def test_always_fails():
    assert sample.double(1) == 3

def test_waits():
    if not sample.is_ready():
        subprocess.run([sys.executable, "-c", "import signal; signal.pause()"], start_new_session=True)
"""

# A sandbox kills all children of its process, so it gets a process of its own.
CAMPAIGN = """
import json, pathlib, psutil, sys
from tests.mutation import baseline, mutants, sandbox, trial

project, module, file = pathlib.Path(sys.argv[1]), "node/sample.py", "test_sample.py"
sites = mutants.find_sites(module, (project / module).read_bytes())
by_text = {mutant.replacement: mutant for site in sites for mutant in site}
sandbox.PRELOADED = []

class MockLimits:  # short only for the mutant, so that a busy machine cannot make the original hang
    def get(self, test, default):
        return default if (box.root / module).read_bytes() == (project / module).read_bytes() else 0.5

with sandbox.open_sandbox(project) as box:
    tests = baseline.Baseline(project / "cache", box, [module]).load([file])
    texts = ("(2 * votes >= voters)", "(number - number)", "True")
    verdicts = [trial.try_nearest_tests(box, by_text[text], tests, 60) for text in texts]
    verdicts.append(trial.try_tests(box, by_text["(number - number)"], [[f"{file}::test_always_fails"]], {}))
    verdicts.append(trial.try_tests(box, by_text["False"], [[f"{file}::test_waits"]], MockLimits()))
print(json.dumps([[f"{each.outcome}: {each.detail}" for each in verdicts], len(psutil.Process().children())]))
"""


def list_ids(source):
    return {mutant.id for site in find_sites("sample.py", source) for mutant in site}


def test_verdicts_are_real_and_leave_nothing_behind(tmp_path, monkeypatch):
    (tmp_path / "node").mkdir()
    (tmp_path / "node/__init__.py").touch()
    (tmp_path / "node/sample.py").write_bytes(MODULE)
    (tmp_path / "test_sample.py").write_text(TESTS)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    output = subprocess.check_output([sys.executable, "-c", CAMPAIGN, tmp_path], cwd=ROOT, text=True)
    (killed, weak, unreached, broken, hung), processes = json.loads(output.splitlines()[-1])
    assert killed.startswith("killed: test_sample.py::test_in_a_subprocess")
    assert weak.startswith("survived: 1 tests passed; 1 reach it")
    assert unreached == "survived: no nearest test reaches it, or lets it decide"
    assert broken.startswith("survived: 0 tests passed; test_sample.py::test_always_fails failed without")
    assert hung == "hung: test_sample.py::test_waits"
    assert processes == 0
    assert (tmp_path / "node/sample.py").read_bytes() == MODULE


def test_mutants_change_the_code_but_not_its_logging():
    for site in find_sites("sample.py", MODULE):
        for mutant in site:
            assert ast.dump(ast.parse(mutant.apply(MODULE))) != ast.dump(ast.parse(MODULE))
            assert b'log.debug("%d votes", votes + 1)' in mutant.apply(MODULE)


def test_ids_survive_edits_of_other_statements():
    edited = b"def first():\n    return True\n" + MODULE.replace(b"    return 2", b"    check(2)\n    return 2")
    assert list_ids(MODULE) < list_ids(edited)


def test_a_second_draw_takes_other_sites():
    sites = list(find_sites("sample.py", MODULE))
    first = draw(sites, 1, 3, KINDS, set())
    second = draw(sites, 2, len(sites), KINDS, {mutant.id for mutant in first})
    assert [sum(mutant in site for mutant in first + second) for site in sites] == [1] * len(sites)


def test_runs_keep_to_the_budget():
    tests = [PassingTest(f"file::{seconds}", seconds, {}) for seconds in (40, 0.5, 30, 5)]
    assert list(plan_runs(tests)) == [["file::0.5"], ["file::5"], ["file::40"]]


def test_a_sweep_gets_its_time_before_cheaper_tests_use_up_the_budget():
    cheap = [PassingTest(f"test_cheap.py::{number}", 0.5, {}) for number in range(200)]
    *_, last = plan_runs([*cheap, PassingTest("test_pack_sweep.py::test", 12, {})])
    assert last[0] == "test_pack_sweep.py::test"


def list_mutated(kind, body):
    """Return each mutant of this kind as a function body. Lines are separated by `|`."""
    header = "async def run(self, first: int, last: int, name: str):\n"
    source = (header + textwrap.indent(body.replace("|", "\n"), " ")).encode()
    mutants = [mutant for site in find_sites("sample.py", source) for mutant in site if mutant.kind == kind]
    return {mutant.apply(source).decode().removeprefix(f"{header} ").replace("\n ", "|") for mutant in mutants}


@pytest.mark.parametrize(
    ("kind", "body", "expected"),
    [
        ("swap", "db.flush()|if first:| wal.shorten()", ["if first:| wal.shorten()|db.flush()"]),
        ("swap", "with self.lock:| self.tid = 0|self.clear()", ["self.clear()|with self.lock:| self.tid = 0"]),
        ("swap", "tid = self.tid|self.tid = 0", ["self.tid = 0|tid = self.tid"]),
        ("swap", "first += 1|self.send(first)", ["self.send(first)|first += 1"]),
        ("swap", "tid = self.read()|self.send(tid)", []),
        ("swap", "if first:| tid = 1|self.send(tid)", []),
        ("swap", "self.tid = 0|self.oids.clear()", []),
        ("swap", "self.flush()|log.info('flushed')", []),
        ("swap", "self.flush()|return self.tid", []),
        ("variable", "self.send(first, name)", ["self.send(last, name)"]),
        ("variable", "return first < last", []),
        ("variable", "tid = f()|g(tid)|new_tid = f()", []),
        ("variable", "tid = f()|if name:| new_tid = f()|g(tid)", []),
        (
            "variable",
            "for tid in f():| g(tid)|g(self.last_tid)",
            ["for tid in f():| g(self.last_tid)|g(self.last_tid)"],
        ),
        ("variable", "tid = self.read()|self.scan()|g(tid)", ["tid = self.read()|self.scan()|g(self.read())"]),
        ("variable", "tid = self.read()|g(tid)", []),
        ("wait", "yield from self.mark()", ["yield from ()"]),
        ("wait", "await self.copy()", ["__import__('asyncio').ensure_future(self.copy())"]),
        ("wait", "tid = await self.read()", []),
    ],
)
def test_only_plausible_mistakes_are_made(kind, body, expected):
    assert list_mutated(kind, body) == set(expected)


def test_a_draw_has_equal_shares_of_the_chosen_kinds():
    body = "    await self.send(first + 1, last, first, last)\n    await self.flush()\n" * 5
    sites = find_sites("sample.py", f"async def run(self, first: int, last: int):\n{body}".encode())
    drawn = draw(sites, 1, 12, ["swap", "variable", "wait"], set())
    assert Counter(mutant.kind for mutant in drawn) == {"swap": 4, "variable": 4, "wait": 4}


def test_the_report_scores_each_kind_without_its_equivalent_mutants(capsys):
    equivalent = next(key for key, kind in load_reasons().items() if kind == "equivalent")
    cases = [
        ("a", "swap", "killed"),
        ("b", "swap", "survived"),
        ("c", "wait", "hung"),
        (equivalent, "wait", "survived"),
    ]
    mutants = [DrawnMutant(key, kind, "log", "sample.py", "run", "") for key, kind, _ in cases]
    assert not print_report(mutants, {key: Verdict(outcome, "") for key, _, outcome in cases})
    rows = {line.split()[0]: line for line in capsys.readouterr().out.splitlines() if line}
    assert rows["swap"].endswith("1 of 2 (50%)")
    assert rows["wait"].endswith("1 of 1 (100%)")
    assert rows["total"].endswith("2 of 3 (67%)")


def test_reasons_are_named_by_ids():
    assert all(len(key) == 10 for key in load_reasons())
