"""What a node gives the storage service of each database."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from raftstorage.node.datadir.disk_space import DiskWatcher
from raftstorage.node.datadir.identity import NodeIdentity
from raftstorage.node.monitoring.metrics import NodeMetrics
from raftstorage.node.monitoring.tracing import Tracing
from raftstorage.node.peers.clock import ClockReport
from raftstorage.node.replica.admission import AdmissionLimits
from raftstorage.node.service.handshake import DEFAULT_READ_SHARE, ReadShare
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.node.transactions.spool_file import SpoolFile
from raftstorage.node.versions import VERSIONS, Versions


@dataclass(frozen=True, kw_only=True)
class NodeContext:
    identity: NodeIdentity
    limits: ServiceSettings
    metrics: NodeMetrics
    disk: DiskWatcher
    clock: Callable[[], float]  # seconds since the epoch, from which tids are derived
    clock_report: Callable[[], ClockReport]  # whether the other voters agree with `clock`
    directory: Path | None  # where large transactions are spooled; None means the temporary directory
    pack_wait_seconds: float  # how long a pack waits for a lagging subscriber
    syncs_spools: bool = False  # False for an embedded node, which has no leadership to lose
    bounds: AdmissionLimits = field(default_factory=AdmissionLimits)
    versions: Versions = VERSIONS
    share: ReadShare = DEFAULT_READ_SHARE
    origin: Callable[[Any], str] = lambda call: ""  # the host:port that a call comes from
    tracing: Tracing | None = None
    founder_wait: Callable[[], float] = lambda: 0.0  # the seconds for which a new cluster still admits no client
    exclusive: bool = False  # see `Welcome.exclusive`

    @cached_property
    def spool_file(self) -> SpoolFile:
        """Holds the spools of the large transactions of all databases."""
        return SpoolFile(self.directory)
