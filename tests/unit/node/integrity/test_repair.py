"""Repairs from a peer, and what keeps a node contained instead."""

import time

import pytest
from raftstorage.node.datadir.integrity_record import IntegrityRecord, write_record
from raftstorage.node.diagnostics.notices import list_notices
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.node.snapshots.files import SystemSnapshotFiles

from tests.unit.node.integrity.site import IMAGES, PAGES, flip_bit

pytestmark = [pytest.mark.integration, pytest.mark.nodes(count=3, election_ticks=50)]
DAY = 86400


def test_a_leader_and_a_follower_repair_themselves_from_the_third_node(site):
    leader, follower, intact = site.roles()
    for number, content in ((follower, PAGES[30]), (leader, IMAGES[0])):
        site.damage(number, content)
        assert not site.verify(number).digest
    assert site.read_all() == (IMAGES, PAGES)
    site.commit()
    for number in (leader, follower):
        site.wait_until_intact(number)
        site.restart(number)
    site.settle()
    assert site.verify(leader).digest == site.verify(follower).digest == site.verify(intact).digest != b""
    reply = site.status(leader)
    assert [each.name for each in site.directory(leader).glob("*db*")] == [site.database(leader).name]
    for days, has_notice in ((6, True), (2, False)):
        reply.clock += days * DAY
        assert ("repaired corrupt data" in str(list_notices([NodeStatus("", reply)]))) == has_notice


def test_an_idle_node_repairs_itself_three_times_in_30_days(site):
    _, number, _ = site.roles()
    site.nodes.stop(number)
    write_record(site.directory(number), IntegrityRecord("", (time.time() - 31 * DAY, time.time() - 29 * DAY)))
    site.nodes.start(number)
    for _ in range(2):
        site.damage(number, IMAGES[0])
        site.verify(number)
        site.wait_until_intact(number)
    site.restart(number)
    site.damage(number, IMAGES[0])
    site.verify(number)
    site.wait_for_problem(number, "was already repaired 3 times")
    assert site.read_all() == (IMAGES, PAGES)


def test_a_repair_waits_for_disk_space(site, monkeypatch):
    _, number, _ = site.roles()
    with monkeypatch.context() as patch:
        reserve = site.status(number).disk_reserve_bytes
        patch.setattr(SystemSnapshotFiles, "free_bytes", lambda self, directory: reserve)
        site.damage(number, IMAGES[0])
        site.verify(number)
        site.wait_for_problem(number, "has no space for the second copy")
    site.wait_until_intact(number)


def test_if_all_nodes_are_corrupt_none_is_replaced_until_one_is_intact(site):
    leader, first, second = site.roles()
    places = {number: site.damage(number, IMAGES[number - 1]) for number in (first, second, leader)}
    site.verify(first)  # the other nodes find their damage when they send a snapshot
    for number in places:
        site.wait_for_problem(number, "reaches no intact node")
    assert site.read_all() == (IMAGES, PAGES)
    assert [site.database(number).name for number in places] == ["db"] * 3
    flip_bit(*places[first])
    site.verify(first)
    for number in places:
        site.wait_until_intact(number)
