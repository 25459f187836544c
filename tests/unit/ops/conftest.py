from __future__ import annotations

from pathlib import Path

import pytest
from raftstorage.ops.backups import node_process

from tests.support.certificates import Authority
from tests.support.commands import FORKING_SUBPROCESS


@pytest.fixture(autouse=True)
def fork_private_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the node of a restore into a directory. `test_private_node.py` starts it as the product does."""
    monkeypatch.setattr(node_process, "subprocess", FORKING_SUBPROCESS)


@pytest.fixture(scope="session")
def unused_ca(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return Authority().issue(tmp_path_factory.mktemp("ca")) / "ca.crt"


@pytest.fixture
def small_trust_store(unused_ca: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Trust only one CA. Opening a bucket reads the system's CAs four times, even for plain HTTP."""
    monkeypatch.setenv("SSL_CERT_FILE", str(unused_ca))
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
