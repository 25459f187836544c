"""Tests nodes with different size limits, as during a rolling restart that lowers a limit."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
from raftstorage.node.service.context import NodeContext
from raftstorage.proto import storage_pb2 as pb

from tests.simulation import client, node
from tests.simulation.simulation import Plan, Simulation

SEEDS = range(6, 12)
#: Transaction size limits in bytes. Some transactions exceed the smallest.
LIMITS = (200, 1 << 20, 120)
MAX_NODES = 5


def limits_in_turn() -> Any:
    """Return a context factory. All nodes start with the same limit, and each restart uses the next of LIMITS."""
    turn = itertools.chain(itertools.repeat(1 << 20, MAX_NODES), itertools.cycle(LIMITS))
    return lambda limits, **options: NodeContext(
        limits=replace(limits, max_transaction_bytes=next(turn)), **options
    )


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_a_transaction_rejected_as_too_large_was_never_committed() -> None:
    """An earlier leader may have committed the transaction, and its response may have been lost."""
    refused = 0
    trace: list[str] = []
    for seed in SEEDS:
        with (
            mock.patch.object(node, "NodeContext", limits_in_turn()),
            mock.patch.object(client, "UNEXPECTED_REASONS", client.UNEXPECTED_REASONS - {pb.TOO_LARGE}),
        ):
            result = Simulation(Plan.draw(seed, ["kill"]), trace.append).run()
        assert not result.failure, f"seed {seed}: {result.failure}"
        refused += result.totals()["refused"]
    assert refused > len(SEEDS)
    assert any("TOO_LARGE" in line for line in trace), "no transaction has exceeded a limit"
