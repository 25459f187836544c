"""Mutants that take a sign of life for progress, or that handle slow disks badly."""

from __future__ import annotations

from contextlib import AbstractContextManager, ExitStack
from unittest import mock

from raftstorage.node.raft import core, transfer
from raftstorage.node.replica.state import DriverView
from raftstorage.node.replica.transfer_policy import TransferPolicy


def counts_stalled_voters_as_spare() -> AbstractContextManager[object]:
    return mock.patch("raftstorage.node.monitoring.metrics.MAX_STALL_SECONDS", float("inf"))


def takes_heartbeats_for_progress() -> AbstractContextManager[object]:
    stack = ExitStack()
    stack.enter_context(mock.patch.object(DriverView, "stall_seconds", lambda self, node: 0.0))
    stack.enter_context(mock.patch.object(DriverView, "uncommitted_seconds", 0.0))
    return stack


def keeps_leadership_on_a_slow_disk() -> AbstractContextManager[object]:
    return mock.patch.object(TransferPolicy, "_choose_for_slow_disk", lambda self, seen, now: 0)


def steps_aside_while_all_disks_are_slow() -> AbstractContextManager[object]:
    return mock.patch.object(transfer, "MAX_STALL_TIMEOUTS", 0)


def never_extends_the_election_timeout() -> AbstractContextManager[object]:
    return mock.patch.object(core, "MAX_TIMEOUT_DOUBLINGS", 0)


def never_uses_a_relay() -> AbstractContextManager[object]:
    return mock.patch("raftstorage.client.routing.relays.MAX_RELAYS_PER_SEARCH", 0)


def stays_with_a_replaced_node() -> AbstractContextManager[object]:
    return mock.patch("raftstorage.client.routing.balancer.is_former_member", lambda own, reports: False)


AVAILABILITY_MUTANTS = [
    never_uses_a_relay,
    counts_stalled_voters_as_spare,
    takes_heartbeats_for_progress,
    keeps_leadership_on_a_slow_disk,
    steps_aside_while_all_disks_are_slow,
    never_extends_the_election_timeout,
]
