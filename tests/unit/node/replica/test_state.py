"""The conditions under which a leader lets witnesses confirm a read, and counts a peer as caught up."""

from types import SimpleNamespace

import pytest
from raftstorage.node.raft.tracker import PeerProgress
from raftstorage.node.raft.types import Role
from raftstorage.node.replica.state import DriverView


def leader(**changes):
    """Return the view of node 1 of five, on a mock Raft core."""
    core = SimpleNamespace(
        node_id=1, role=Role.LEADER, term=3, commit_index=9, membership_index=9, voters=({1, 2, 3, 4, 5},)
    )
    vars(core).update(changes)
    view = DriverView()
    view.config = SimpleNamespace(node_id=1)
    view._core, view._running, view._ready_term, view.databases = core, True, 3, SimpleNamespace(applied_index=9)
    return view


def test_witnesses_must_be_distinct_voters_that_complete_a_majority():
    assert list(filter(leader().can_read_with_witnesses, ([2], [2, 2], [1, 2], [2, 6], [2, 3]))) == [[2, 3]]


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"voters": ({1, 2},)}, id="grown"),
        pytest.param({"voters": ({1, 2}, {1})}, id="growing"),
        pytest.param({"membership_index": 10}, id="shrinking"),
        pytest.param({"voters": ({2},)}, id="replaced"),
        pytest.param({"term": 4}, id="restarted"),
        pytest.param({"commit_index": 10}, id="unapplied entry"),
    ],
)
def test_only_an_established_sole_voter_needs_no_witness(changes):
    sole = {"voters": ({1},)}
    assert leader(**sole).can_read_with_witnesses(())
    assert not leader(**sole | changes).can_read_with_witnesses(())


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"role": Role.FOLLOWER}, id="deposed"),
        pytest.param({"term": 4}, id="no commit in its term"),
        pytest.param({"commit_index": 10}, id="unapplied entry"),
        pytest.param({"membership_index": 10}, id="uncommitted membership"),
        pytest.param({"voters": ({1, 2, 3}, {1, 2, 3, 4})}, id="joint consensus"),
    ],
)
def test_a_majority_is_not_enough(changes):
    assert not leader(**changes).can_read_with_witnesses([2, 3])


@pytest.mark.parametrize("confirmed", [8, 9])
def test_a_reconnected_peer_is_catching_up_until_it_confirms_the_committed_entries(confirmed):
    progress = PeerProgress(next=10, match=9)
    progress.forget_match(commit_index=9)
    progress.record_ack(confirmed)
    (peer,) = leader(progress=lambda: {2: progress}, membership=SimpleNamespace(ids={1, 2})).peers()
    assert peer.is_catching_up == (confirmed == 8)
