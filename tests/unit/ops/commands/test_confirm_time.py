"""`confirm-time` previews what the known jobs would delete, and needs a confirmation if the preview fails."""

from __future__ import annotations

from pathlib import Path

import pytest
from raftstorage.client.cluster.catalog import Catalog

from tests.support.in_process import Nodes
from tests.support.ledger import run

pytestmark = pytest.mark.integration


def test_the_preview_covers_all_databases_if_the_trusted_time_changes(nodes: Nodes) -> None:
    Catalog(nodes.addresses).create("shop")
    for suffix, previews in ("", 2), ("/1", 2), ("/shop", 1):
        shown = run("confirm-time", nodes.addresses + suffix, "--days", 7, "--dry-run")
        assert shown.count("the next pack of") == previews


def test_a_failed_preview_needs_the_decision_of_an_operator(nodes: Nodes, tmp_path: Path) -> None:
    shown = run("confirm-time", nodes.addresses, "--backup", tmp_path / "lost", "--keep", "7d", "--yes", status=1)
    assert "the time was not confirmed" in shown
    assert not nodes.nodes[1].driver.databases.default.state.periods.confirmed_at
