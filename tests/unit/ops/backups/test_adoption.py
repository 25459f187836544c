"""A recovered or copied cluster continues the original's backup only after `backup adopt`."""

import shutil

import pytest
from raftstorage.node.datadir.force_new_cluster import open_for_recovery

from tests.support.in_process import start_nodes
from tests.support.ledger import run, run_json
from tests.unit.node.databases import Hosting, write

pytestmark = pytest.mark.integration


def test_a_recovered_cluster_changes_nothing_until_it_adopts_the_backup(tmp_path):
    backup = tmp_path / "backup"
    with start_nodes(tmp_path / "nodes", 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["shop"])
        write(hosting.database("shop"), orders=1)
        hosting.close()
        back_up = "backup", backup, "--cluster", nodes.addresses, "--all"
        run(*back_up)
        nodes.stop(1)
        with open_for_recovery(nodes.options[1].directory) as recovery:
            recovery.recover()
        nodes.start(1)
        write(hosting.database("shop"), orders=2)
        files = set(backup.rglob("*"))
        assert "backup adopt" in run(*back_up, status=1)
        assert set(backup.rglob("*")) == files
        assert len(run_json("backup", "adopt", backup, "--cluster", nodes.addresses, "--yes")["adopted"]) == 2
        assert not any(each.delayed_jobs for each in hosting.catalog.list().databases)
        assert run_json(*back_up)["databases"]["shop"]["transactions"] == 1
        files = set(backup.rglob("*"))
        assert not run_json("backup", "adopt", backup, "--cluster", nodes.addresses, "--yes")["adopted"]
        assert set(backup.rglob("*")) == files, "a second adoption would reset the count of saved packs"


def start_copies(nodes, numbers, wait_for):
    """Stop the nodes together, and start each from a copy of its directory."""
    for number in numbers:
        nodes.stop(number)
    for number in numbers:
        original = nodes.options[number].directory
        nodes.start(number, directory=shutil.copytree(original, original.with_suffix(".copy")))
    wait_for(lambda: all(each.driver.leader for each in nodes.nodes.values()), "every node to know a leader")


def lead_in_turn(nodes, wait_for):
    """Make each node the leader, which starts a new timeline if it runs on a copy."""

    def has_led(number):
        # A leader abandons a transfer after one election timeout, which is 0.2 s here.
        if (leader := nodes.wait_for_leader()) != number:
            nodes.call(lambda: nodes.nodes[leader].driver.start_transfer(number))
        return leader == number and not nodes.nodes[number]._members.restored

    for number in nodes.nodes:
        wait_for(lambda number=number: has_led(number), f"node {number} to lead in a new timeline")


@pytest.mark.parametrize("is_together", [True, False])
def test_copies_need_the_adoption_only_if_a_majority_starts_together(tmp_path, wait_for, is_together):
    with start_nodes(tmp_path / "nodes", 3) as nodes:
        with Hosting(nodes) as hosting:
            write(hosting.database(), orders=1)
        back_up = "backup", tmp_path / "backup", "--cluster", nodes.addresses
        run(*back_up)
        for numbers in [[1, 2, 3]] if is_together else [[1], [2], [3]]:
            start_copies(nodes, numbers, wait_for)
        if is_together:
            wait_for(lambda: not nodes.nodes[nodes.wait_for_leader()]._members.restored, "the new timeline")
            assert "backup adopt" in run(*back_up, status=1)
            run("backup", "adopt", *back_up[1:], "--yes")
        lead_in_turn(nodes, wait_for)
        run(*back_up)
