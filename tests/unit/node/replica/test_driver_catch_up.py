"""A driver whose follower was down for a while."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from raftstorage.node.raft.types import Message, Output

from tests.unit.node.replica.driver_cluster import COMMAND, Cluster, run


def test_missed_entries_are_sent_over_many_loop_iterations(tmp_path: Path) -> None:
    """Reading all missed entries in one iteration would block the loop for longer than an election timeout."""

    async def work() -> None:
        async with Cluster(tmp_path, max_message_entries=4) as cluster:
            leader = await cluster.leader()
            follower = next(cluster[node] for node in (1, 2, 3) if cluster[node] is not leader)
            await follower.wait_applied(leader.applied_index)
            cluster.network.cut.add(follower.node_id)
            last = leader.propose_many([COMMAND] * 400)
            await leader.wait_applied(last + 399)
            sent: Counter[int] = Counter()  # entries per output of the core; the loop runs between outputs
            outputs = 0
            take_output, deliver = leader._core.take_output, cluster.network.carry

            def next_output(apply: bool, hold_entries: bool) -> Output:
                nonlocal outputs
                outputs += 1
                return take_output(apply, hold_entries)

            def carry(message: Message) -> None:
                sent[outputs] += len(message.entries) if message.to_node == follower.node_id else 0
                deliver(message)

            leader._core.take_output = next_output  # type: ignore[assignment,method-assign]
            cluster.network.carry = carry  # type: ignore[method-assign]
            cluster.network.cut.clear()
            for node in (1, 2, 3):
                await cluster[node].wait_applied(last + 399)
            assert sum(sent.values()) >= 400
            assert max(sent.values()) <= 8
            assert cluster.applied[1] == cluster.applied[2] == cluster.applied[3]

    run(work())
