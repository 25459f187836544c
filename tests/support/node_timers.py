"""Signals with which a test skips a wait of a forked node. Any other process ignores these signals.

Each signal advances one timer once, as a fast clock would. The node's timeouts stay as they are, so a busy machine
causes no additional elections or snapshots.
"""

from __future__ import annotations

import signal
from collections.abc import Callable

from raftstorage.node.raft.core import RaftCore

#: A node that knows no leader starts an election.
EXPIRE_ELECTION_TIMER = signal.SIGURG
#: A leader with `--log-keep-mib 0` stops retaining its log for the followers that it considers down.
EXPIRE_LOG_RETENTION = signal.SIGWINCH
#: More than MIN_RETENTION_SECONDS, at the default tick interval.
_EXPIRED_RETENTION_TICKS = 250


def _expire_election_timer(core: RaftCore) -> None:
    if not core.leader:
        core.elapsed = core._election_timeout


def _expire_log_retention(core: RaftCore) -> None:
    for peer in core.peers.values():
        if peer.silent_ticks > core.config.election_ticks:
            peer.silent_ticks = max(peer.silent_ticks, _EXPIRED_RETENTION_TICKS)


def install_handlers() -> None:
    """Handle the signals in this process. Each takes effect at the node's next tick."""
    pending: list[Callable[[RaftCore], None]] = []
    original = RaftCore.tick

    def tick(core: RaftCore) -> None:
        while pending:
            pending.pop()(core)
        original(core)

    RaftCore.tick = tick  # type: ignore[assignment,method-assign]
    signal.signal(EXPIRE_ELECTION_TIMER, lambda *_: pending.append(_expire_election_timer))
    signal.signal(EXPIRE_LOG_RETENTION, lambda *_: pending.append(_expire_log_retention))
