"""A client whose only address belongs to a removed node finds the cluster through that node."""

from contextlib import closing

import pytest
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.cli import app
from typer.testing import CliRunner

from tests.support.in_process import SECONDS, Nodes

pytestmark = pytest.mark.integration


def test_a_removed_node_redirects_a_client_of_a_database_that_it_does_not_know(tmp_path, open_storage):
    with closing(Nodes(tmp_path)) as nodes:
        nodes.wait_for_features()
        removed = nodes.wait_for_leader() % 3 + 1
        others = ",".join(address for number, address in nodes.members.items() if number != removed)
        done = CliRunner().invoke(app, ["member", "remove", str(removed), "--cluster", others])
        assert done.exit_code == 0, done.output
        nodes.stop(removed)
        Catalog(others, False, SECONDS).create("shop")
        nodes.start(removed)
        with closing(open_storage(f"{nodes.members[removed]}/shop")) as storage:
            assert storage.new_oid()
