"""A recovered cluster continues the original's backup only after `backup adopt`."""

import pytest
from raftstorage.node.datadir.force_new_cluster import open_for_recovery

from tests.support.ledger import run, run_json
from tests.unit.node.databases import Hosting, start_nodes, write

pytestmark = pytest.mark.integration


def test_a_recovered_cluster_changes_nothing_until_it_adopts_the_backup(tmp_path):
    backup = tmp_path / "backup"
    with start_nodes(tmp_path / "nodes", 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["shop"])
        write(hosting.database("shop"), orders=1)
        hosting.close()
        back_up = "backup", backup, "--from", nodes.addresses, "--all"
        run(*back_up)
        nodes.stop(1)
        with open_for_recovery(nodes.options[1].directory) as recovery:
            recovery.recover()
        nodes.start(1)
        write(hosting.database("shop"), orders=2)
        files = set(backup.rglob("*"))
        assert "backup adopt" in run(*back_up, status=1)
        assert set(backup.rglob("*")) == files
        assert len(run_json("backup", "adopt", backup, "--from", nodes.addresses, "--yes")["adopted"]) == 2
        assert run_json(*back_up)["databases"]["shop"]["transactions"] == 1
