"""Mutants of an empty node's decision to bootstrap or join. The `releases` simulator must catch them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.node.membership import bootstrap
from raftstorage.node.membership.bootstrap import (
    BootstrapDecision,
    NodeIdState,
    PeerProbe,
    PeerState,
    decide_bootstrap,
)
from raftstorage.node.membership.members import MembershipManager
from raftstorage.node.options import NodeOptions
from raftstorage.node.replica.state import DriverView
from raftstorage.node.service.admin.service import AdminService

TIMEOUT_SECONDS = 60.0


def bootstraps_without_waiting_for_peers() -> AbstractContextManager[object]:
    """Bootstrap immediately, as if the nodes that have data always started first."""

    def decide_early(peer_states: Mapping[str, PeerState], id_state: NodeIdState) -> BootstrapDecision:
        decided = decide_bootstrap(peer_states, id_state)
        return (
            BootstrapDecision.BOOTSTRAP
            if decided is BootstrapDecision.WAIT and PeerState.IN_CLUSTER not in peer_states.values()
            else decided
        )

    return mock.patch.object(bootstrap, "decide_bootstrap", decide_early)


def bootstraps_after_a_timeout() -> AbstractContextManager[object]:
    return _bootstraps_on_timeout(lambda peer_states: True)


def bootstraps_with_a_majority_after_a_timeout() -> AbstractContextManager[object]:
    return _bootstraps_on_timeout(
        lambda peer_states: 2 * (1 + list(peer_states.values()).count(PeerState.EMPTY)) > 1 + len(peer_states)
    )


def _bootstraps_on_timeout(enough: Callable[[Mapping[str, PeerState]], bool]) -> AbstractContextManager[object]:
    async def may_bootstrap(peers: PeerProbe) -> bool:
        clock = asyncio.get_running_loop().time
        began = clock()
        while True:
            peer_states = await peers.peer_states()
            knows = PeerState.IN_CLUSTER in peer_states.values()
            decided = decide_bootstrap(peer_states, await peers.node_id_state() if knows else NodeIdState.UNKNOWN)
            if decided is not BootstrapDecision.WAIT:
                return decided is BootstrapDecision.BOOTSTRAP
            if not knows and enough(peer_states) and clock() - began > TIMEOUT_SECONDS:
                return True
            await asyncio.sleep(0.3)

    return mock.patch.object(bootstrap, "should_bootstrap", may_bootstrap)


def probes_initial_members_only() -> AbstractContextManager[object]:
    def others(self: NodeOptions) -> tuple[str, ...]:
        return tuple(self.join) or tuple(self.members[each] for each in self.members if each != self.node_id)

    return mock.patch.object(NodeOptions, "others", property(others))


def calls_a_node_without_a_leader_empty() -> AbstractContextManager[object]:
    """Report a node without a leader as empty, whatever its log contains."""
    return mock.patch.object(DriverView, "is_pristine", property(lambda self: not self.leader))


def ignores_observed_directory_ids() -> AbstractContextManager[object]:
    """Treat a node id as unused until the membership records its directory id."""
    return mock.patch.object(MembershipManager, "seen_instance", lambda self, node_id: "")


def answers_for_a_cluster_too_early() -> AbstractContextManager[object]:
    """A leader reports which node ids are unused before it has committed anything."""
    return mock.patch.object(AdminService, "_leader", lambda self: self._driver.leader)


MUTANTS: dict[str, Callable[[], AbstractContextManager[object]]] = {
    mutant.__name__: mutant
    for mutant in (
        bootstraps_without_waiting_for_peers,
        bootstraps_after_a_timeout,
        bootstraps_with_a_majority_after_a_timeout,
        probes_initial_members_only,
        calls_a_node_without_a_leader_empty,
        ignores_observed_directory_ids,
        answers_for_a_cluster_too_early,
    )
}
#: Mutants that need a volume to be lost soon after installation; see `Release`.
NEED_EARLY_VOLUME_LOSS = frozenset({"ignores_observed_directory_ids", "answers_for_a_cluster_too_early"})
