"""The node's count of requests reaches the process that checks its files."""

import asyncio
import pickle
from unittest import mock

from raftstorage.node.integrity.check_process import run_check

from tests.unit.node.integrity.mock_node import MockNode


def test_the_process_of_a_check_gets_the_nodes_count_of_requests():
    """The process is a mock, which reads the counter from its request."""
    node, counts = MockNode(), []

    def communicate(message):
        counts.append(pickle.loads(message).count_requests())
        return b"{}", b""

    node.shared.time_budget.count_requests = lambda: 7
    node.wal.list_segments.return_value = ()
    node.checker.side_effect = run_check
    with mock.patch("subprocess.Popen", return_value=mock.Mock(communicate=communicate, returncode=0)):
        asyncio.run(node.inspector.check_node())
    assert counts == [7]
