"""A client in another language works with only the .proto files."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from raftstorage.client import ClientStorage

from tests.support.downloads import ROOT, download_tool
from tests.support.node_process import SECONDS, OneNode, wait_until_leading


@pytest.fixture
def node(tmp_path: Path) -> Iterator[OneNode]:
    node = OneNode(tmp_path)
    node.start()
    yield node
    node.close()


def test_javascript_client(node: OneNode, open_storage: Callable[..., ClientStorage]) -> None:
    modules = download_tool("grpc_js.py") / "node_modules"
    wait_until_leading(node.address)
    done = subprocess.run(
        ["node", Path(__file__).with_name("grpc_client.js"), node.address, ROOT / "proto"],
        env=os.environ | {"NODE_PATH": str(modules)},
        capture_output=True,
        text=True,
        timeout=SECONDS,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    data, _serial = open_storage(node.address).load(bytes.fromhex(found.pop("oid")))
    assert hashlib.sha256(data).hexdigest() == found.pop("digest")
    assert found == {
        "node": 1,
        "same": True,
        "status": 0,
        "late": 4,  # DEADLINE_EXCEEDED
        "line": "the client has no session on this node",
    }
