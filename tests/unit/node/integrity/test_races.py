"""Events in the middle of a check, a repair or an installation, on simulated nodes that an oracle watches."""

import asyncio
import errno
from contextlib import contextmanager
from unittest.mock import Mock

import pytest
from raftstorage.node.datadir.integrity_record import read_record
from raftstorage.node.engine.types import EngineError
from raftstorage.node.snapshots.receiver import FetchOptions
from raftstorage.node.wal.format import HEADER_BYTES

from tests.simulation.corruption.oracle import KEPT
from tests.simulation.corruption.store import BLOCK, VALUE
from tests.simulation.snapshots import DIRECTORY
from tests.simulation.sweep.cluster import Cluster
from tests.simulation.sweep.corruption import CorruptCluster
from tests.simulation.world import World
from tests.support.engine_commands import everything


@contextmanager
def simulate(*, keeps_log=False):
    world = World("races")
    with world.running(), Cluster(world, CorruptCluster, is_shrunk=True) as cluster:
        site = CorruptCluster(cluster, keeps_log=keeps_log)
        yield site, site.subject


def read_corrupt_record(node, kind):
    node.corrupt(kind)
    with pytest.raises(EngineError) as failure:
        everything(node.engine)
    node.engine.report_failed_read(failure.value)


def test_a_check_that_finds_only_a_damaged_log_does_not_erase_a_later_finding():
    with simulate() as (site, node):
        node.databases.check_seconds = 0.5
        node.files.linked(node.wal.list_segments()[0].path).flips = [HEADER_BYTES]
        node.verify()
        site.cluster.run_until(lambda: node.parts.marker.is_set)
        site.wait(0.2)  # the second check has copied the database
        read_corrupt_record(node, VALUE)
        site.cluster.run_until(lambda: not node.parts.marker.is_set)
        assert not node.is_damaged


@pytest.mark.parametrize("seconds", [0.2, 1.0], ids=["during the check", "after the check"])
def test_a_corrupt_table_pauses_the_compactions_of_a_node_with_a_corrupt_blob(seconds):
    with simulate() as (site, node):
        site.isolate(node)
        node.databases.check_seconds = 0.5
        site.mark(node)
        site.wait(seconds)
        read_corrupt_record(node, BLOCK)
        site.wait(1.0)
        assert node.store.are_compactions_paused
        site.cluster.network.heal()
        site.cluster.run_until(lambda: node.is_healthy and not node.store.are_compactions_paused)


def test_a_node_can_restart_before_the_check_that_follows_its_repair():
    with simulate(keeps_log=True) as (site, node):
        site.isolate(site.third)  # for whose sake the damaged segment stays in the log until the repair
        node.databases.check_seconds = 1.0
        site.mark(node)
        assert node.files.has_flips
        site.cluster.run_until(lambda: node.parts.marker.repairs)
        site.wait(0.1)
        node.kill(power=True)
        node.start()
        assert node.up and len(node.parts.marker.repairs) == 1


@pytest.mark.parametrize("is_intact", [True, False])
def test_only_an_intact_database_replaces_the_one_that_is_kept(is_intact):
    with simulate() as (site, node):
        older = node.state.checkpoint(KEPT).index  # as after a repair whose check has not ended
        site.commit_in_turn(1)
        site.cluster.settle()
        newer = node.state.applied_index
        if not is_intact:
            node.corrupt(VALUE)
        site.leave_subject_behind()
        site.cluster.run_until(lambda: site.stalled_commit.tid)
        assert node.read_intact_index(KEPT) == (newer if is_intact else older)


def test_a_check_of_the_old_database_does_not_clear_the_mark_during_a_shutdown():
    with simulate() as (site, node):
        site.leave_subject_behind()
        world, disk = site.cluster.world, node.databases.disk
        world.run(world.now + 20, lambda: disk.is_directory(KEPT))
        node.disk_hangs_until = world.now + 1.0  # delays the switch, which the shutdown cannot cancel
        site.wait(0.3)
        node.loop.create_task(node.parts.installer.stop())
        site.wait(2.0)
        assert node.is_damaged and read_record(DIRECTORY, disk).finding and node.read_intact_index(KEPT)


def test_a_finding_is_stored_again_after_its_removal_has_half_failed():
    with simulate() as (site, node):
        marker, disk = node.parts.marker, node.databases.disk
        marker.report("a transient error")
        disk.fails = lambda step: errno.EIO if step == f"sync {DIRECTORY}" and not marker.is_set else 0
        site.cluster.run_until(lambda: not (marker.is_set or read_record(DIRECTORY, disk).finding))
        node.databases.check_seconds = 5.0
        marker.report("a transient error")
        site.wait(1.0)
        assert read_record(DIRECTORY, disk).finding


@pytest.fixture
def production_timeouts(monkeypatch):
    """A sender may take minutes to create a snapshot."""
    monkeypatch.setattr("tests.simulation.snapshots.FETCH", FetchOptions(reserve_bytes=0))


@pytest.mark.parametrize("hangs", ["disk", "process"])
def test_commits_do_not_wait_for_the_snapshot_of_an_intact_node_that_hangs(production_timeouts, hangs):
    with simulate() as (site, node):
        site.leave_subject_behind()
        site.third.disk_hangs_until = 1e6
        site.cluster.network.heal()
        if hangs == "process":
            site.cluster.run_until(lambda: site.third.store.are_compactions_paused)  # for its snapshot
            site.third.loop.paused = True
        site.cluster.run_until(lambda: site.stalled_commit.tid)
        assert node.read_intact_index(KEPT)


def test_a_stalled_repair_gives_way_to_a_raft_snapshot(production_timeouts, monkeypatch):
    with simulate() as (site, node):
        monkeypatch.setattr(site.third, "serve_snapshot", lambda *_: asyncio.Event().wait())
        site.mark(node)
        site.cluster.run_until(lambda: node.is_repairing)
        site.wait(0.1)
        site.isolate(node)
        site.compact_logs(site.leader)
        site.isolate(site.third)
        site.commit_in_turn(1)
        site.cluster.run_until(lambda: node.is_healthy)


def test_a_repair_tries_the_next_peer_after_one_timeout(monkeypatch):
    with simulate() as (site, node):
        hanging = Mock(side_effect=lambda *_: asyncio.Event().wait())
        monkeypatch.setattr(site.third, "serve_snapshot", hanging)
        site.mark(node)
        site.cluster.run_until(lambda: node.is_healthy)
        assert hanging.call_count == 1
