"""Decides, without I/O, whether a copy continues a target that is not empty, compares it first, or refuses.

The last run of a migration happens during downtime, so it compares only samples while the two sides have provably
only been appended to. The proof is the receipt of a Data.fs, or else the target's last transaction.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Proof(Enum):
    """What the receipt of a Data.fs shows."""

    VALID = auto()
    INCONCLUSIVE = auto()  # or the storage cannot have such a receipt
    MISSING = auto()  # the last run has not finished, or the file was packed
    OUTDATED = auto()  # the target was packed since
    ROLLED_BACK = auto()  # the source has lost the target's last transaction


class Comparison(Enum):
    """What must be equal before the copy continues."""

    NOTHING = auto()
    SAMPLES = auto()  # the target's first transaction and its latest transactions
    COPIED = auto()  # everything from the target's first transaction on
    ALL = auto()  # also the source's earlier transactions
    BEGINNING = auto()  # like ALL, to distinguish a packed copy from an export with --since in packed history


class Refusal(Enum):
    ROLLED_BACK = auto()
    LACKS_BEGINNING = auto()


class Decision(NamedTuple):
    """A comparison precedes a refusal, because it finds the better reason if the target is another database."""

    comparison: Comparison
    refusal: Refusal | None = None


class LastTransaction(NamedTuple):
    """Facts about the target's last transaction, which the source has too."""

    is_packed_only_in_target: bool = False
    is_successor_packed: bool = False
    #: A pack of the target may have removed objects. The source can bring them back, even if it was packed too.
    may_have_collected: bool = False
    #: The target was packed further than the source.
    lacks_history: bool = False


class ResumeFacts(NamedTuple):
    proof: Proof
    #: None if a side lacks that transaction. It matters only if the proof is inconclusive.
    last: LastTransaction | None = None
    #: See `Receipt` for these two.
    lacks_garbage: bool = False
    has_beginning: bool | None = True
    #: The source has a transaction before the target's first transaction.
    starts_late: bool = False
    is_first_packed: bool = False
    #: The target was packed, or keeps no history. It matters only if the target starts late.
    is_target_packed: bool = False
    current_only: bool = False
    has_since: bool = False


def decide_resume(facts: ResumeFacts) -> Decision:
    if facts.proof is Proof.ROLLED_BACK:
        return Decision(Comparison.NOTHING, Refusal.ROLLED_BACK)
    if _is_only_appended_to(facts):
        comparison = Comparison.SAMPLES
    else:
        comparison = Comparison.ALL if facts.is_first_packed and not facts.has_since else Comparison.COPIED
    if facts.has_since or not facts.starts_late:
        return Decision(comparison)
    if facts.has_beginning is False or not (facts.is_first_packed or facts.is_target_packed):
        return Decision(comparison, Refusal.LACKS_BEGINNING)
    return Decision(comparison if facts.has_beginning else Comparison.BEGINNING)


def _is_only_appended_to(facts: ResumeFacts) -> bool:
    if facts.lacks_garbage:
        return False
    if facts.proof is not Proof.INCONCLUSIVE:
        return facts.proof is Proof.VALID
    if (last := facts.last) is None or last.is_successor_packed or last.may_have_collected:
        return False
    # An interrupted run with --current leaves an incomplete state, which only that option completes.
    return facts.current_only or not (last.is_packed_only_in_target or last.lacks_history)
