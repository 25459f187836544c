"""A node that needs a Raft snapshot while the leader's data is corrupt."""

import pytest
from raftstorage.node.datadir.integrity_record import PREVIOUS_DATABASE
from raftstorage.node.integrity.snapshot_guard import MIN_SEARCHES, can_accept_corrupt
from raftstorage.node.replica.log_compaction import compact_log
from raftstorage.node.replica.transfer_policy import TransferPolicy

from tests.support.polling import wait_for
from tests.unit.node.integrity.site import IMAGES, SECONDS, flip_bit

pytestmark = [pytest.mark.integration, pytest.mark.nodes(count=3, election_ticks=50)]


def leave_behind(site, number):
    """Stop a node, and compact the other nodes' logs beyond its last entry."""
    site.nodes.stop(number)
    site.commit()
    site.settle()
    for node in site.nodes.nodes.values():
        driver = node.driver
        site.nodes.run(compact_log(driver, driver._wal, driver.databases.durable_index))


@pytest.mark.parametrize(
    ("has_intact_data", "is_needed", "accepts"),
    [(True, False, False), (True, True, True), (False, False, True), (False, True, True)],
)
def test_when_a_corrupt_snapshot_is_acceptable(has_intact_data, is_needed, accepts):
    assert not can_accept_corrupt(MIN_SEARCHES - 1, has_intact_data=has_intact_data, is_needed=is_needed)
    assert can_accept_corrupt(MIN_SEARCHES, has_intact_data=has_intact_data, is_needed=is_needed) == accepts


def test_an_intact_follower_is_preferred_to_a_corrupt_leader(site, monkeypatch):
    monkeypatch.setattr(TransferPolicy, "decide", lambda *arguments: None)  # as with an older leader
    leader, behind, _ = site.roles()
    leave_behind(site, behind)
    site.damage(leader, IMAGES[0])
    site.nodes.start(behind)
    site.settle()
    assert site.verify(behind).digest and not site.finding(behind)
    site.wait_for_problem(leader, "until an intact voter takes over")


def test_an_intact_node_accepts_corrupt_data_only_for_a_commit_and_keeps_its_database(site, monkeypatch):
    monkeypatch.setattr("raftstorage.node.replica.snapshots.BACKOFF_SECONDS", (0.05, 1.0))
    leader, behind, third = site.roles()
    leave_behind(site, behind)
    places = {number: site.damage(number, IMAGES[0]) for number in (leader, third)}
    for number in (third, leader):
        site.verify(number)
    site.nodes.start(behind)
    site.commit()
    registry, name = site.nodes.nodes[behind].metrics.registry, "raftstorage_node_snapshot_failures_total"
    wait_for(
        lambda: (registry.get_sample_value(name, {"event": "fetch"}) or 0) > 4 * MIN_SEARCHES, "refusals", SECONDS
    )
    site.wait_for_problem(behind, "do not replace this node")
    assert site.database(behind).name == "db" and not site.finding(behind)

    site.nodes.stop(third)
    site.commit()
    site.restart(behind)
    kept = site.directory(behind) / PREVIOUS_DATABASE
    assert site.finding(behind) and any(IMAGES[0] in each.read_bytes() for each in kept.iterdir())

    flip_bit(*places[third])
    site.nodes.start(third)
    for number in (third, behind, leader):
        site.wait_until_intact(number)
    assert not kept.exists()
