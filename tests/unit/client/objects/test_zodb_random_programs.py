"""Random programs give the same values and exceptions with `open()` as with `ZODB.DB` over a FileStorage."""

from __future__ import annotations

from contextlib import closing

import pytest
import ZODB
from raftstorage.client import open as open_database
from raftstorage.client.objects.changes.commit_plan import CommitPlan
from raftstorage.client.objects.records.field_defaults import DefaultJar
from raftstorage.client.objects.transaction import TransactionChanges

from tests.unit.client.objects.random_programs import run_program

STEPS = 200


def find_difference(directory, seed, location="memory:"):
    """Return the first step at which a program's outcomes differ, with ZODB's outcome and ours, or None."""
    cache_objects = (5, 400)[seed % 2]
    with closing(
        ZODB.DB(f"{directory}/{seed}.fs", blob_dir=f"{directory}/{seed}", cache_size=cache_objects)
    ) as db:
        theirs = run_program(db, seed, STEPS)
    with open_database(location, cache_objects=cache_objects) as db:
        ours = run_program(db, seed, STEPS)
    assert sum(type(outcome) is str for _, outcome in theirs) < STEPS / 4, "too many steps raise an exception"
    return next(
        ((step, *pair) for step, pair in enumerate(zip(theirs, ours, strict=True)) if pair[0] != pair[1]), None
    )


@pytest.mark.integration
@pytest.mark.parametrize(("kind", "programs"), [("memory", 6), ("embedded", 1)])
def test_random_programs_match_zodb(kind, programs, seed, tmp_path, request):
    for each in range(seed, seed + programs * (20 if request.config.option.thorough else 1)):
        location = "memory:" if kind == "memory" else f"embedded:{tmp_path}/{each}.db"
        assert find_difference(tmp_path, each, location) is None, f"--seed={each}"


@pytest.mark.parametrize(
    ("disabled", "symptom"),
    [
        ([(TransactionChanges, "_register_discovered"), (CommitPlan, "require_no_references")], "POSKeyError"),
        ([(TransactionChanges, "_register_discovered")], "InvalidObjectReference"),
        ([(DefaultJar, "is_reusable")], "ConflictError"),
        ([(DefaultJar, "register")], "car"),
    ],
    ids=["dangling references", "the plan refuses them", "an evicted owner's default", "lost change to a default"],
)
def test_a_planted_fault_is_found(disabled, symptom, tmp_path, monkeypatch):
    for cls, name in disabled:
        monkeypatch.setattr(cls, name, lambda *_: None)
    assert any(symptom in str(found[2]) for seed in range(10) if (found := find_difference(tmp_path, seed)))
