"""The table of `leader_flow`: every rejection, under every combination of circumstances."""

from __future__ import annotations

from raftstorage.client.routing import leader
from raftstorage.client.routing.leader import Circumstance, choose_action
from raftstorage.client.routing.retry import NO_EFFECT_REASONS, UNKNOWN_OUTCOME_REASONS
from raftstorage.proto import storage_pb2 as pb

REASONS = [each.number for each in pb.Failure.DESCRIPTOR.fields_by_name["reason"].enum_type.values]
COMBINATIONS = [Circumstance(bits) for bits in range(2 ** len(Circumstance))]
ACTIONS = {
    (reason, circumstances): choose_action(reason, circumstances)
    for reason in REASONS
    for circumstances in COMBINATIONS
}


def test_a_commit_never_ends_with_a_rejection_that_leaves_its_outcome_open() -> None:
    for (reason, circumstances), action in ACTIONS.items():
        is_in_no_log = Circumstance.CAN_VOTE in circumstances and reason in NO_EFFECT_REASONS
        may_be_elsewhere = (
            circumstances & (Circumstance.OTHER_LEADER | Circumstance.QUOTA_IN_DOUBT) and not is_in_no_log
        )
        is_open = reason in UNKNOWN_OUTCOME_REASONS or may_be_elsewhere
        if Circumstance.COMMITTING in circumstances and is_open:
            assert action is not None, (reason, circumstances)


def test_only_a_rejection_without_effect_keeps_the_vote_or_skips_the_pause() -> None:
    for (reason, circumstances), action in ACTIONS.items():
        if action is not None and (action.keeps_vote or action.pause is leader.Pause.NONE):
            assert reason in NO_EFFECT_REASONS, (reason, circumstances)


def test_without_further_facts_only_overload_and_a_change_of_leader_are_retried() -> None:
    retried = {reason for reason in REASONS if ACTIONS[reason, Circumstance.NONE]}
    assert retried == {pb.BUSY, pb.STORAGE_FULL, pb.NOT_LEADER, pb.STOPPING, pb.LEADERSHIP_LOST}
