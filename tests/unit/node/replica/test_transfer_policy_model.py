"""A seeded model of a cluster over hours, with one `TransferPolicy` per node and the production time limits.

Nodes flap, restart, disagree about the option or lose all notes, and their disks fill up or slow down. Notes
arrive late, and the clocks differ.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field
from math import inf

from raftstorage.node.replica.transfer_policy import Interval, Reason, TransferPolicy, Voter, ZoneSettings
from raftstorage.proto.raft_pb2 import ZoneNote

PAUSE, HEALTHY = 600, 30
FAULT_SECONDS = 2000
#: The longest time that a note is in transit.
MAX_DELAY = 2


@dataclass
class Node:
    id: int
    zones: ZoneSettings
    loses_notes: bool  # its notes are lost in both directions
    clock_offset: float = 0.0
    down_until: float = -inf
    full_until: float = -inf
    slow_until: float = -inf
    corrupt_until: float = -inf
    unhealthy_at: float = 0
    resigned_at: float = -inf
    notes: dict[int, ZoneNote] = field(default_factory=dict)

    def restart(self, clock_offset: float) -> None:
        self.policy, self.notes, self.clock_offset = TransferPolicy(self.id, self.zones), {}, clock_offset


class Model:
    def __init__(self, seed: str) -> None:
        self.rng = rng = random.Random(seed)
        self.nodes = []
        for number in range(1, rng.choice((3, 3, 5)) + 1):
            loses_notes = rng.random() < 0.15
            zones = ZoneSettings(rng.choice("aab"), "" if loses_notes else rng.choice(("a",) * 5 + ("b", "")))
            self.nodes.append(Node(number, zones, loses_notes))
            self.nodes[-1].restart(rng.uniform(-1e6, 1e6))
        if rng.random() < 0.3:
            rng.choice(self.nodes).slow_until = inf
        self.flapping = rng.choice(self.nodes)
        self.now, self.term, self.leader = 0, 1, self.nodes[0]
        self.job_until, self.zone_transfer_at = -inf, -inf
        self.in_transit: list[tuple[int, Node, Node, ZoneNote]] = []
        self.counts: Counter[Reason] = Counter()

    @property
    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.down_until <= self.now]

    def run(self, seconds: int, *, has_faults: bool = False) -> None:
        for self.now in range(self.now + 1, self.now + 1 + seconds):  # noqa: B020 - the model's clock
            if has_faults:
                self.inject_fault()
            for node in self.nodes:
                if self.now < max(node.down_until, node.full_until):
                    node.unhealthy_at = self.now
            for node in self.running:
                self.send_note(node, self.rng.randint(0, MAX_DELAY))
            self.decide()

    def inject_fault(self) -> None:
        rng, now = self.rng, self.now
        node, chance = rng.choice((self.leader, self.flapping, rng.choice(self.nodes))), rng.random()
        if chance < 0.01:
            # A pause is lost with the last node that knows of it, so a restart waits for the previous one.
            if all(each.down_until + 2 * MAX_DELAY < now for each in self.nodes):
                node.down_until = now + rng.choice((1, 5, 25, 100))
                node.restart(rng.uniform(-1e6, 1e6))
                if node is self.leader:
                    self.elect(rng.choice(self.running))
        elif chance < 0.011:
            node.full_until = now + rng.choice((3, 100))
        elif chance < 0.012:
            node.slow_until = max(node.slow_until, now + rng.choice((15, 100)))
        elif chance < 0.013:
            self.job_until = now + 100
        elif chance < 0.014:  # an operator's order
            self.leader.policy.record_resignation(self.term, now + self.leader.clock_offset)
            self.leader.resigned_at = now
            self.hand_over(rng.choice([each for each in self.running if each is not self.leader]))
        elif chance < 0.016 and not node.loses_notes:
            node.corrupt_until = now + 100

    def disk_wait(self, node: Node) -> float:
        return 0.6 if self.now < node.slow_until else 0.05

    def send_note(self, sender: Node, delay: int) -> None:
        """Send a note to all nodes, and deliver the notes that are due."""
        if not sender.loses_notes:
            note = ZoneNote(
                zone=sender.zones.zone,
                leader_zone=sender.zones.leader_zone,
                disk_wait_seconds=self.disk_wait(sender),
                connected=[node.id for node in self.running],
                pauses=sender.policy.pauses.encode(self.now + sender.clock_offset),
            )
            self.in_transit += [
                (self.now + delay, sender, node, note) for node in self.running if node is not sender
            ]
        for due, source, node, note in self.in_transit:
            if due <= self.now and node.down_until <= self.now and not node.loses_notes:
                node.notes[source.id] = note
                node.policy.pauses.merge(note.pauses, self.now + node.clock_offset)
        self.in_transit = [each for each in self.in_transit if each[0] > self.now]

    def decide(self) -> None:
        leader, now = self.leader, self.now
        seen = Interval(
            {
                node.id: Voter(
                    has_space=now >= node.full_until,
                    wait=self.disk_wait(node),
                    is_corrupt=now < node.corrupt_until,
                )
                for node in self.running
                if node is not leader
            },
            [{node.id for node in self.nodes}],
            is_disk_full=now < leader.full_until,
            own_wait=self.disk_wait(leader),
            is_job_running=now < self.job_until,
            is_corrupt=now < leader.corrupt_until,
            zone_notes=leader.notes,
            disk_wait=self.disk_wait(leader),
        )
        if (transfer := leader.policy.decide(seen, self.term, now + leader.clock_offset)) is None:
            return
        target = self.nodes[transfer.target - 1]
        self.counts[transfer.reason] += 1
        if transfer.reason is Reason.ZONE:
            assert target.zones.zone == target.zones.leader_zone == leader.zones.leader_zone != leader.zones.zone
            assert now - self.zone_transfer_at >= PAUSE and now - target.resigned_at >= PAUSE
            assert now - target.unhealthy_at >= HEALTHY and now >= self.job_until
            assert now >= target.corrupt_until
            self.zone_transfer_at = now
        elif transfer.reason is Reason.CORRUPTION:
            assert max(target.corrupt_until, target.full_until) <= now < leader.corrupt_until
        else:
            leader.resigned_at = now
        self.hand_over(target)

    def hand_over(self, target: Node) -> None:
        self.send_note(self.leader, 0)
        if self.now > FAULT_SECONDS or self.rng.random() < 0.9:
            self.elect(target)

    def elect(self, node: Node) -> None:
        self.leader, self.term = node, self.term + 1
        for each in self.nodes:
            each.policy.reset()


def test_transfers_keep_their_limits_and_end_with_the_faults(request) -> None:
    counts: Counter[Reason] = Counter()
    for number in range(200 if request.config.option.thorough else 6):
        model = Model(f"{request.config.option.seed}/{number}")
        model.run(FAULT_SECONDS, has_faults=True)
        model.run(PAUSE + 250)  # the last faults end, and then the pauses that they caused
        settled, leader = model.term, model.leader
        model.run(PAUSE + 2 * HEALTHY)
        assert model.term == settled, f"leadership still moves in run {number}"
        assert not leader.zones.is_outside or not any(
            node.zones.zone == node.zones.leader_zone == leader.zones.leader_zone and node.slow_until < inf
            for node in model.nodes
        ), f"the leader stays outside its zone in run {number}"
        counts += model.counts
    assert all(counts[reason] for reason in Reason)
