"""The facts that a resumption reads from two files. `test_resume_rules.py` has the decisions that follow."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from raftstorage.ops.transfer.copy import CopyResult
from raftstorage.ops.transfer.opening import open_source
from raftstorage.ops.transfer.resume import ResumeCheck
from raftstorage.ops.transfer.resume_rules import LastTransaction, Proof

from tests.unit.ops.transfer.histories import make_tid, write_history

WHOLE = "1: 0; 2: 0; 3: 0"


@pytest.fixture
def read_facts(tmp_path):
    """The target has been copied up to transaction 3."""

    def read(original, copied, receipt_file=None, *, keeps_history=True, **options):
        with (
            open_source(str(write_history(tmp_path / "source.fs", original))) as source,
            open_source(str(write_history(tmp_path / "target.fs", copied))) as target,
        ):
            target.kind = replace(target.kind, keeps_history=keeps_history)
            check = ResumeCheck(source, target, CopyResult(make_tid(3)), receipt_file, current_only=False)
            return check.read_facts(Proof.VALID, **options)

    return read


@pytest.mark.parametrize(
    ("original", "copied", "has_all_objects", "expected"),
    [
        (WHOLE, WHOLE, False, LastTransaction()),
        (WHOLE, "2p: 0", True, None),
        (WHOLE, "3p: 0", True, LastTransaction(is_packed_only_in_target=True, lacks_history=True)),
        ("3p: 0", "3p: 0", True, LastTransaction()),
        ("3p: 0", "3p: 0", False, LastTransaction(may_have_collected=True)),
    ],
)
def test_the_last_transaction(read_facts, original, copied, has_all_objects, expected):
    assert read_facts(original, copied, has_all_objects=has_all_objects).last == expected


@pytest.mark.parametrize(
    ("copied", "keeps_history", "expected"),
    [("3: 0", True, False), ("3: 0", False, True), ("2: 0; 3p: 0", True, True)],
)
def test_whether_a_target_that_starts_late_was_packed(read_facts, copied, keeps_history, expected):
    facts = read_facts(WHOLE, copied, keeps_history=keeps_history)
    assert facts.starts_late and facts.is_target_packed == expected


@pytest.mark.parametrize(
    ("is_data_file", "is_writable", "proof"),
    [(True, True, Proof.MISSING), (True, False, Proof.INCONCLUSIVE), (False, True, Proof.INCONCLUSIVE)],
)
def test_a_receipt_is_missed_only_where_a_run_leaves_a_proof(read_facts, is_data_file, is_writable, proof):
    mock_file = Mock(is_data_file=is_data_file, is_writable=is_writable, load=lambda: None)
    assert read_facts(WHOLE, WHOLE, mock_file).proof is proof
