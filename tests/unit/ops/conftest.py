from __future__ import annotations

import pytest
from raftstorage.ops.backups import private_node

from tests.support.commands import FORKING_SUBPROCESS


@pytest.fixture(autouse=True)
def fork_private_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the node of a restore into a directory. `test_private_node.py` starts it as the product does."""
    monkeypatch.setattr(private_node, "subprocess", FORKING_SUBPROCESS)
