"""What a drill says about nodes that give no status."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.ops.admin.polling import StatusClient
from raftstorage.ops.drills.target import query_state, transfer_leadership
from raftstorage.ops.output.errors import CommandError


def test_a_denied_drill_is_told_that_it_was_denied(monkeypatch: pytest.MonkeyPatch) -> None:
    denial = NodeStatus("127.0.0.1:1", None, "no role", denied=True)
    monkeypatch.setattr(StatusClient, "query", lambda self, timeout: [denial])  # a mock of the node's response
    target: Any = SimpleNamespace(nodes=lambda: {"db-0": denial.address})
    assert query_state(target).problems == ("db-0 denied access (no role)",)
    with pytest.raises(CommandError, match="db-0 denied access"):
        transfer_leadership(target, "db-0")
