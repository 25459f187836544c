"""The table of decisions about a target that is not empty."""

from itertools import product

import pytest
from raftstorage.ops.transfer.resume_rules import (
    Comparison,
    LastTransaction,
    Proof,
    Refusal,
    ResumeFacts,
    decide_resume,
)

LAST = [None, LastTransaction(), *(LastTransaction(**{name: True}) for name in LastTransaction._fields)]
#: For each of LAST, whether samples suffice: always (y), only with --current (c), or never (-).
PROOFS = {
    Proof.VALID: "y y y y y y",
    Proof.INCONCLUSIVE: "- y c - - c",
    Proof.MISSING: "- - - - - -",
    Proof.OUTDATED: "- - - - - -",
}


@pytest.mark.parametrize("proof", PROOFS)
def test_only_a_proof_saves_the_full_comparison(proof):
    for (last, cell), current_only in product(zip(LAST, PROOFS[proof].split(), strict=True), (False, True)):
        facts = ResumeFacts(proof, last, current_only=current_only)
        is_proven = cell in ("yc" if current_only else "y")
        assert decide_resume(facts) == (Comparison.SAMPLES if is_proven else Comparison.COPIED, None), facts
        assert decide_resume(facts._replace(lacks_garbage=True)) == (Comparison.COPIED, None), facts


@pytest.mark.parametrize(
    ("true_facts", "has_beginning", "with_proof", "without_proof", "is_refused"),
    [
        ("", (True, None, False), "SAMPLES", "COPIED", False),
        ("is_first_packed", (True, None, False), "SAMPLES", "ALL", False),
        ("starts_late has_since", (True, None, False), "SAMPLES", "COPIED", False),
        ("starts_late has_since is_first_packed", (True, None, False), "SAMPLES", "COPIED", False),
        ("starts_late", (True, None, False), "SAMPLES", "COPIED", True),
        ("starts_late is_first_packed", (True,), "SAMPLES", "ALL", False),
        ("starts_late is_first_packed", (None,), "BEGINNING", "BEGINNING", False),
        ("starts_late is_first_packed", (False,), "SAMPLES", "ALL", True),
        ("starts_late is_target_packed", (True,), "SAMPLES", "COPIED", False),
        ("starts_late is_target_packed", (None,), "BEGINNING", "BEGINNING", False),
        ("starts_late is_target_packed", (False,), "SAMPLES", "COPIED", True),
    ],
)
def test_only_a_pack_or_since_explains_a_late_start(
    true_facts, has_beginning, with_proof, without_proof, is_refused
):
    refusal = Refusal.LACKS_BEGINNING if is_refused else None
    for each in has_beginning:
        facts = dict.fromkeys(true_facts.split(), True) | {"has_beginning": each}
        assert decide_resume(ResumeFacts(Proof.VALID, **facts)) == (Comparison[with_proof], refusal)
        assert decide_resume(ResumeFacts(Proof.MISSING, **facts)) == (Comparison[without_proof], refusal)
        assert decide_resume(ResumeFacts(Proof.ROLLED_BACK, **facts)) == (Comparison.NOTHING, Refusal.ROLLED_BACK)
