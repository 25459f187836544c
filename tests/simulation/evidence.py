"""Faults that give followers evidence about their leader, both true and false.

In a run with these faults, the network also reports each process that really ends.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from tests.simulation.faults import LEADER, Fault

EVIDENCE_SCENARIO = "evidence"
#: Share of the ordinary runs that have these faults too.
EVIDENCE_SHARE = 0.12
FALSE_CRASH, FALSE_ARRIVAL = "report a crash of the leader to", "report bytes from the leader to"
#: Each entry that the nodes send occupies its link for `Fault.number` seconds. The receivers see bytes arrive.
SLOW_LINKS = "slow the links from"
FAULTS_PER_SECOND = 1.5


def draw_evidence_faults(rng: random.Random, nodes: Sequence[int], seconds: float) -> tuple[Fault, ...]:
    faults = []
    for _ in range(round(FAULTS_PER_SECOND * seconds)):
        at, targets = rng.uniform(0, seconds), rng.choice(((), (rng.choice(nodes),)))
        choices = (
            Fault(at, FALSE_CRASH, targets, 0.0),
            Fault(at, FALSE_ARRIVAL, targets, rng.uniform(0.1, 2.0)),
            Fault(at, SLOW_LINKS, (LEADER,), rng.uniform(0.1, 1.5), number=rng.choice((0.05, 0.3, 1.0))),
        )
        faults += rng.choices(choices, (3, 2, 1))
    return tuple(sorted(faults, key=lambda fault: fault.at))
