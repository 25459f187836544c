"""A failure to find out the outcome of a commit is never reported as a failure of that commit."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.client.cluster.calls import joint
from raftstorage.client.cluster.calls.joint import Participant, ParticipantFailed
from raftstorage.client.cluster.calls.outcomes import require_remembered
from raftstorage.client.errors import ClientDisconnected, CommitOutcomeUnknown, RequestRefused
from raftstorage.proto import storage_pb2 as pb

OLDER, SNAPSHOT, NEWER = (number.to_bytes(8) for number in (4, 5, 6))
BODY = pb.Transaction(snapshot=SNAPSHOT).SerializeToString()


@pytest.fixture
def unknown():
    """The unknown outcome of a joint commit in two mock clusters."""
    clusters = [Mock(invalidations=Mock(accepted_rollback_count=0)) for _ in range(2)]
    participants = [Participant(each, bytes([at]) * 16, BODY, "a:1", 0) for at, each in enumerate(clusters)]
    return joint.unknown_outcome(participants, ClientDisconnected("no leader"))


@pytest.mark.parametrize("failing", ["nothing", "the commit", "the delivery", "a conflict"])
def test_a_joint_commit_is_sent_again_as_a_whole(unknown, monkeypatch, failing):
    participants, lost = unknown._participants, ClientDisconnected("no leader")
    conflict = RequestRefused(pb.Failure(reason=pb.CONFLICT))
    errors = {"the commit": ParticipantFailed(1, lost), "a conflict": ParticipantFailed(1, conflict)}
    monkeypatch.setattr(joint, "commit_jointly", send := Mock(return_value=NEWER, side_effect=errors.get(failing)))
    participants[1].cluster.invalidations.wait_for.side_effect = lost if failing == "the delivery" else None
    if failing == "nothing":
        assert joint.resolve_joint_outcome(unknown, 1) == NEWER
    else:
        with pytest.raises(RequestRefused if failing == "a conflict" else CommitOutcomeUnknown) as raised:
            joint.resolve_joint_outcome(unknown, 1)
        assert raised.value is conflict or raised.value._participants == participants
    send.assert_called_once_with(participants)
    assert not unknown.transaction_id and not any(each.voted_at for each in participants)


def test_after_a_rollback_a_joint_commit_is_only_looked_up(unknown):
    first, second = unknown._participants
    second.cluster.invalidations.accepted_rollback_count = 1
    assert joint.resolve_joint_outcome(unknown, 1) is second.cluster.commits.resolve_outcome.return_value
    (query,) = second.cluster.commits.resolve_outcome.call_args.args
    assert (query.transaction_id, query.era) == (second.transaction_id, 0)
    first.cluster.run_in_loop.assert_not_called()


@pytest.mark.parametrize("is_joint", [False, True])
@pytest.mark.parametrize("expired", [OLDER, SNAPSHOT, NEWER, None])
def test_a_refusal_is_proof_only_while_the_cluster_remembers_the_id(unknown, is_joint, expired):
    cluster = unknown._participants[0].cluster
    cluster.read.side_effect = [
        pb.Event(size={"ids_expired_until": expired}) if expired else ClientDisconnected("gone")
    ]
    if not is_joint:
        unknown = CommitOutcomeUnknown("", b"i" * 16, BODY)
    with nullcontext() if expired in (OLDER, SNAPSHOT) else pytest.raises(CommitOutcomeUnknown) as raised:
        require_remembered(Mock() if is_joint else cluster, unknown)
    assert raised is None or vars(raised.value) == vars(unknown)
