"""When a leader holds new entries back. The Raft cores are real, and the test gives the times."""

from __future__ import annotations

import pytest
from raftstorage.node.raft.types import MessageType
from raftstorage.node.replica.group_commit import MAX_HELD_BYTES, MAX_STALLED_TICKS, GroupCommit

from tests.unit.node.raft.raft_cluster import Cluster


class Leader:
    """Node 1, whose groups have taken 1 s."""

    def __init__(self) -> None:
        self.cluster = Cluster((1, 2, 3))
        self.cluster.elect(1)
        self.core = self.cluster[1]
        self.groups = GroupCommit(self.core)
        self.now = 0.0
        self.groups.tick()
        self.commit(1)

    def send(self, data: bytes = b"x"):
        """Propose an entry, and return the output that the driver would get."""
        self.core.propose([data])
        self.groups.record_proposed([data])
        output = self.core.take_output(hold_entries=self.groups.should_hold(self.now))
        if output.persist:
            self.groups.record_sent(output.persist[0], self.now)
        self.cluster._take(1, self.cluster.nodes[1], output)
        return output

    def commit(self, seconds: float) -> None:
        self.send()
        self.cluster.settle()
        self.now += seconds
        assert not self.groups.should_hold(self.now)

    def is_held(self, data: bytes = b"x") -> bool:
        output = self.send(data)
        is_sent = any(each.type is MessageType.APPEND and each.entries for each in output.send)
        assert is_sent == bool(output.persist)
        return not is_sent


@pytest.mark.parametrize(
    ("is_synced", "elapsed", "is_held"), [(False, 0.5, True), (True, 0.5, False), (True, 2, True)]
)
@pytest.mark.parametrize("release", [None, "commit", "tick", "size", "transfer", "leadership"])
def test_entries_are_held_only_while_they_would_wait(is_synced, elapsed, is_held, release):
    leader = Leader()
    assert not leader.is_held()
    if is_synced:
        leader.cluster.write(1)
    leader.now += elapsed
    if release == "commit":
        leader.cluster.settle()
    elif release == "tick":
        leader.groups.tick()
    elif release == "leadership":
        leader.groups.reset()
    elif release == "transfer":
        leader.core.transfer_leader(2)
        assert not leader.groups.should_hold(leader.now)
        return
    data = bytes(MAX_HELD_BYTES if release == "size" else 1)
    assert leader.is_held(data) is (is_held and release is None)


def test_held_entries_share_one_write_and_one_message():
    leader = Leader()
    assert [leader.is_held() for _ in range(4)] == [False, True, True, True]
    leader.groups.tick()
    output = leader.send()
    assert [len(each.entries) for each in (*output.persist, *output.send)] == [4, 4, 4]


@pytest.mark.parametrize("change", [None, "the near follower fails", "another leadership"])
def test_groups_to_a_distant_majority_are_pipelined_at_once(change):
    leader = Leader()
    if change == "another leadership":
        leader.groups.reset()
    elif change:
        leader.cluster.crash(2)
        leader.commit(20)
        leader.cluster.tick(1, MAX_STALLED_TICKS + 1)
    leader.groups.tick()
    leader.commit(20)
    leader.send()
    leader.cluster.write(1)
    leader.now += 10
    assert leader.is_held() is (change is None)
