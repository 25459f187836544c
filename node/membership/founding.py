"""Protects a cluster from a node that has lost its directory, and has founded a new cluster at its old address.

Such a node cannot know that it had peers, so it learns of them only when they call. Its clients would use the new,
empty database unawares. Even a client that only connects would be pinned to that database.
"""

from __future__ import annotations

import math
import os
import time

from raftstorage.node.options import NodeOptions
from raftstorage.node.replica.state import DriverView
from raftstorage.proto.settings.upkeep import NO_FORMER_PEERS_VARIABLE

#: A cluster that this process has founded counts as new for this long, even if a client has committed to it.
#: So does a cluster for which an earlier process has exited, because a supervisor may have restarted the node.
NEW_CLUSTER_SECONDS = 60.0
#: Former peers call within this time. It exceeds an election timeout, and the longest pause between two dials.
REDIAL_SECONDS = 3.0


class FounderGuard:
    """Decides whether a node may be an accidental founder, and how long its clients must wait.

    `is_new` says that this process has founded the cluster, or that another cluster has contested the directory.
    """

    def __init__(self, options: NodeOptions, driver: DriverView, *, is_new: bool) -> None:
        self._founds_without_asking = options.alone or (len(options.members) == 1 and not options.rejoin)
        # The private node of a restore has no address.
        self._may_have_former_peers = bool(options.advertised) and not os.environ.get(NO_FORMER_PEERS_VARIABLE)
        self._driver = driver
        self._new_until = time.monotonic() + NEW_CLUSTER_SECONDS if is_new else -math.inf
        self._admits_at = -math.inf

    def may_be_accidental(self) -> bool:
        """Return whether the node must exit if another cluster expects a member at its address."""
        driver = self._driver
        if not self._founds_without_asking or len(driver.membership.addresses) > 1:
            return False
        has_data = any(any(each.last_tid) for each in driver.databases.engines.values())
        return time.monotonic() < self._new_until or (driver.is_ready_leader and not has_data)

    def expect_former_peers(self) -> None:
        """Begin the clients' wait. Call this when the node begins to listen."""
        if self._may_have_former_peers:
            self._admits_at = time.monotonic() + REDIAL_SECONDS

    def measure_wait(self) -> float:
        """Return the seconds for which the node still admits no client."""
        seconds = self._admits_at - time.monotonic()
        return seconds if seconds > 0 and self.may_be_accidental() else 0.0
