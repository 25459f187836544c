"""Mutants of the links between nodes, and of the comparison of clocks."""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.node.peers import liveness, stream
from raftstorage.node.peers.clock import ClusterClock
from raftstorage.node.peers.liveness import LivenessMonitor


def keeps_silent_links() -> AbstractContextManager[object]:
    return mock.patch.object(LivenessMonitor, "wait_until_dead", lambda self: asyncio.Event().wait())


def replaces_links_to_frozen_peers() -> AbstractContextManager[object]:
    return mock.patch.object(liveness, "MAX_SILENCE_SECONDS", 0.0)


def sends_only_small_keepalives() -> AbstractContextManager[object]:
    return mock.patch.object(stream, "make_padding", lambda call: b"")


def trusts_its_own_clock() -> AbstractContextManager[object]:
    return mock.patch.object(ClusterClock, "now", lambda self: self.wall_clock())


LINK_MUTANTS = [
    keeps_silent_links,
    replaces_links_to_frozen_peers,
    sends_only_small_keepalives,
    trusts_its_own_clock,
]
