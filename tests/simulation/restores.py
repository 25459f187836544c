"""Restores nodes from copies of their directories while clients keep running.

Simultaneous copies are equivalent to a power cut of all nodes, so nothing that was committed then may be lost. For
copies taken one after another, this holds for the time of the first copy. The nodes that start first decide which
later entries survive, and a node whose log has diverged from the others must exit.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.faults import MAX_CLIENTS, Fault, draw_faults
from tests.simulation.history import Commit, Committed, Event, History, Invalidation, Opened, Read, RolledBack
from tests.simulation.invariants import InvariantChecker
from tests.simulation.node import SimNode
from tests.simulation.operations import Objects
from tests.simulation.snapshots import POWER_CUTS
from tests.simulation.world import Violation, World

#: The name of this scenario in `Plan.draw` and `--only`.
RESTORE_SCENARIO = "set back"
NODES = (1, 2, 3)
Z64 = bytes(8)
#: Share of the unrestricted runs that restore the nodes.
RESTORE_SHARE = 0.06
#: Faults injected in the same run. Clock jumps are excluded, because they could cause tids to be reused.
CONCURRENT_FAULTS = (
    "kill",
    "power",
    "kill all",
    "cut",
    "split",
    "reset",
    "pause",
    "slow disk",
    "hand over",
    "left behind",
)


@dataclass(frozen=True)
class RestorePlan:
    """When and how the nodes are copied and restored.

    `copy_times` has one time per node. `how` is "stop" or "kill" to copy a node that was stopped or killed, or
    "power" to copy what a power cut would leave. All nodes are restored at `restore_time`.
    """

    copy_times: tuple[float, ...]
    how: str
    restore_time: float
    has_timeline_id: bool  # whether the cluster has a timeline id, which the restore then changes


def plan_restore(rng: random.Random) -> tuple[RestorePlan, float, tuple[Fault, ...]]:
    """Return a random restore plan, the duration of the run in seconds, and the other faults."""
    first, how = rng.uniform(0.5, 2.0), rng.choice(("stop", "kill", "power"))
    apart = rng.choice((0.0, rng.uniform(0.2, 1.2), rng.uniform(0.8, 1.6)))  # with or without time for an election
    times = [first + turn * apart for turn in range(len(NODES))]
    back = times[-1] + rng.uniform(0.3, 2.0)
    seconds = back + rng.uniform(2.0, 4.0)
    faults = draw_faults(rng, NODES, seconds, CONCURRENT_FAULTS) if rng.random() < 0.4 else []
    rng.shuffle(times)
    return RestorePlan(tuple(times), how, back, rng.random() < 0.7), seconds, tuple(faults)


class Restorer:
    """Copies and restores the nodes, and works out which client events must still be consistent afterwards."""

    def __init__(
        self, world: World, nodes: Mapping[int, SimNode], watcher: InvariantChecker, objects: Objects
    ) -> None:
        self._world = world
        self._nodes = nodes
        self._watcher = watcher
        self._objects = objects
        self._rng = world.random("putting back")
        self._copies: dict[int, Any] = {}
        self._saved_state: dict[str, Any] = {}  # the checker's state at the first copy

    def plan(self, backup: RestorePlan) -> None:
        """Schedule the copies and the restore. Times are relative to now."""
        for node, at in zip(self._nodes.values(), backup.copy_times, strict=True):
            self._world.after(at, partial(self._copy, node, backup.how))
        self._world.after(backup.restore_time, self._restore_all)

    def _copy(self, node: SimNode, how: str) -> None:
        self._saved_state = self._saved_state or self._watcher.save_state()
        self._world.log(f"!! {node.name} is copied: {how}")
        if how == "power":
            self._copies[node.id] = node.image(self._rng.choice(POWER_CUTS))
            return
        if how == "stop" and node.up:
            node.crash = None
            node.state.flush()
        node.kill()
        self._copies[node.id] = node.image("kill")
        self._world.after(self._rng.uniform(0.01, 0.3), node.start)

    def _restore_all(self) -> None:
        """Restore all nodes and start them in random order. The newest copy often starts after a leader is
        elected.
        """
        self._world.log("!! all nodes are restored from their copies")
        self._objects.was_rolled_back = True
        latest, late = list(self._copies)[-1], self._rng.choice((0.0, 1.5))
        for node in self._nodes.values():
            node.kill()
            node.restore(self._copies[node.id])
            self._world.after(
                self._rng.choice((0.1, 0.5)) * self._rng.random() + late * (node.id == latest), node.start
            )
        self._watcher.on_restore(self._saved_state)

    # ---- client history --------------------------------------------------------------------------------

    def without_rolled_back_events(self, history: History, truth: Sequence[Committed]) -> History:
        """Return the history without the events that depend on rolled-back transactions.

        A client that was rolled back counts as a new client from then on.
        """
        transaction_ids = {each.tid: each.transaction_id for each in truth}
        gone = (
            lost_tids(self._watcher.committed_before_restore[self._watcher.preserved_index :])
            - transaction_ids.keys()
        )
        committed = frozenset(transaction_ids.values())
        begun = Counter[int]()
        events: list[Event] = []
        for event in history.events:
            if isinstance(event, RolledBack):
                if event.is_proven and event.seen not in gone:
                    raise Violation(
                        f"client {event.client} rolls back from {event.seen.hex()}, which still exists"
                    )
                if event.had_epoch and event.seen not in gone:
                    raise Violation(f"client {event.client} discards {event.seen.hex()}, which its epoch proves")
                begun[event.client] += 1
            client = event.client + MAX_CLIENTS * begun[event.client]
            match event:
                case Opened():
                    tid = event.tid
                    if tid in gone:  # treat the client as opened at the last surviving tid
                        tid = max((each for each in transaction_ids if each < tid), default=Z64)
                    events.append(Opened(client, event.at, tid))
                case Invalidation() if event.tid not in gone:
                    events.append(replace(event, client=client))
                case Read() if event.snapshot not in gone:
                    events.append(replace(event, client=client))
                case Commit():
                    if not gone.isdisjoint((event.snapshot, *event.bases.values())):
                        if event.transaction_id in committed:
                            raise Violation(f"client {event.client} commits changes based on rolled-back data")
                    elif event.tid not in gone:
                        events.append(replace(event, client=client))
                    elif event.transaction_id in committed:
                        # A copy's log contained an earlier leader's proposal of this transaction, which was then
                        # committed.
                        events.append(replace(event, client=client, ended=None, outcome="unknown", tid=None))
        return History(events, history.packed)


def lost_tids(entries: Iterable[Entry]) -> set[bytes]:
    commands = [pb.Command.FromString(entry.data) for entry in entries if entry.kind is EntryKind.COMMAND]
    return {command.commit.tid for command in commands if command.HasField("commit")}
