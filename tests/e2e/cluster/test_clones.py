"""The table of operations that copy or revert machines, and of the legitimate operations that look alike.

After each operation, the cluster commits and has every acknowledged commit. The rows for backups are in
`test_other_source`, for namespaces in `test_helm_copies`, and for rolling upgrades in `tests/e2e/compatibility`.
"""

from __future__ import annotations

import pytest

from tests.e2e.cluster.machine_copies import SECONDS, Machines, expect_refusal
from tests.support.commands import run_command
from tests.support.polling import wait_for
from tests.support.volumes import copy_volume


def clone_all_machines(machines):
    """Each clone has its own address, and reaches the originals."""
    cluster = machines.cluster
    snapshots = [machines.snapshot(i) for i in cluster.members]
    machines.commit()
    copies = [machines.start_copy(i, each) for i, each in enumerate(snapshots)]
    for copy in copies:
        expect_refusal(copy, "the original is still running")
    assert all(map(cluster.is_running, cluster.members))
    assert not any(copy.address in str(cluster.status(i)) for copy in copies for i in cluster.members)


def clone_a_machine_with_its_address(machines):
    copy = machines.start_copy(0, machines.snapshot(0), has_own_address=False)
    expect_refusal(copy, f"already running at {machines.cluster.address(0)}")


def restart_a_refused_copy_while_the_peers_would_accept_it(machines):
    cluster, (original, peer) = machines.cluster, machines.followers
    snapshot = machines.snapshot(original)
    expect_refusal(machines.start_copy(original, snapshot), "the original is still running")
    cluster.pause(original)  # so that the copy would reach the restarted peer first
    cluster.kill(peer)
    cluster.start(peer)
    expect_refusal(machines.start_copy(original, snapshot), "was still running when this copy last started")
    cluster.resume(original)
    cluster.kill(machines.leader)  # commits now need the original and that peer
    assert run_command("recover", "--dir", str(snapshot), "--yes", timeout=SECONDS).returncode == 0
    assert "ready" in machines.start_copy(original, snapshot).stdout.readline()


def start_a_new_copy_that_a_restarted_peer_meets_first(machines):
    """This equals a moved volume, so the original cannot win. It must not stay a member beside the copy."""
    cluster, (original, peer) = machines.cluster, machines.followers
    snapshot = machines.snapshot(original)
    cluster.pause(original)
    cluster.kill(peer)
    cluster.start(peer)
    copy = machines.start_copy(original, snapshot)
    wait_for(lambda: all(each.connected for each in cluster.status(peer).peers), "the peer to accept the copy")
    cluster.resume(original)
    wait_for(lambda: copy.poll() == 5 or not cluster.is_running(original), "one of the two to exit", SECONDS)
    assert cluster.is_running(original) or "first look for a second copy" in cluster.log_path(original).read_text()


def revert_each_machine_in_turn(machines):
    cluster = machines.cluster
    snapshots = {i: machines.snapshot(i) for i in (*machines.followers, machines.leader)}
    machines.commit()
    last = cluster.status(cluster.leader(timeout=SECONDS)).commit_index
    wait_for(lambda: all(cluster.status(i).commit_index >= last for i in snapshots), "all nodes to be current")
    for i, snapshot in snapshots.items():
        machines.revert(i, snapshot)
        cluster.start(i)
        machines.wait_until_healthy()
        assert cluster.status(i).last_index >= last
    assert "was rolled back" in machines.read_logs()


def revert_a_machine_that_has_restarted(machines):
    cluster, node = machines.cluster, machines.followers[0]
    snapshot = machines.snapshot(node)
    cluster.stop(node)
    cluster.start(node)
    wait_for(lambda: all(each.connected for each in cluster.status(node).peers), "the node to connect")
    cluster.kill(node)
    expect_refusal(machines.start_copy(node, snapshot), "first look for a second copy")


def crash_and_restart_each_node(machines):
    for i in machines.cluster.members:
        machines.cluster.kill(i)
        machines.cluster.start(i)
        machines.commit()
    machines.wait_until_healthy()
    assert not [text for text in ("a copy of", "rolled back", "snapshot") if text in machines.read_logs()]


def move_a_volume_from_a_silent_machine(machines):
    cluster, (moved, other) = machines.cluster, machines.followers
    cluster.pause(moved)
    machines.start_copy(moved, copy_volume(cluster.node_directory(moved), cluster.directory / "moved"))
    cluster.kill(other)  # commits now need the moved node


def move_a_volume_that_was_detached_by_force(machines):
    """Follow the manual's steps. A copy stands for the volume, so nothing may commit meanwhile."""
    cluster, (moved, other) = machines.cluster, machines.followers
    volume = machines.snapshot(moved)
    expect_refusal(machines.start_copy(moved, volume), "detached by force")
    cluster.kill(moved)
    cluster.kill(other)  # commits now need the moved node
    expect_refusal(machines.start_copy(moved, volume), "detached by force")
    (volume / "starts").unlink()
    machines.start_copy(moved, volume)


def move_a_volume_after_a_stop(machines):
    moved, other = machines.followers
    machines.cluster.stop(moved)
    machines.start_copy(moved, machines.snapshot(moved))
    machines.cluster.kill(other)


def change_all_addresses(machines):
    machines.cluster.stop_all()
    first = machines.start_copy(0, machines.snapshot(0))
    others = [machines.start_copy(i, machines.snapshot(i), "--ask", first.address, "--rejoin") for i in (1, 2)]
    machines.db = machines.open(",".join(each.address for each in (first, *others)))


def restore_all_machines_after_their_loss(machines):
    for i in machines.cluster.members:
        machines.cluster.pause(i)
    for i in machines.cluster.members:
        directory = machines.cluster.node_directory(i)
        machines.revert(i, copy_volume(directory, directory.with_suffix(".snapshot")))
    machines.cluster.start_all()


OPERATIONS = [
    (3, clone_all_machines),
    (1, clone_a_machine_with_its_address),
    pytest.param(3, clone_a_machine_with_its_address, marks=pytest.mark.thorough),
    (3, restart_a_refused_copy_while_the_peers_would_accept_it),
    (3, start_a_new_copy_that_a_restarted_peer_meets_first),
    (3, revert_each_machine_in_turn),
    (3, revert_a_machine_that_has_restarted),
    (3, crash_and_restart_each_node),
    (3, move_a_volume_from_a_silent_machine),
    (3, move_a_volume_that_was_detached_by_force),
    # Other files test these three in CI.
    pytest.param(3, move_a_volume_after_a_stop, marks=pytest.mark.thorough),
    pytest.param(3, change_all_addresses, marks=pytest.mark.thorough),
    pytest.param(3, restore_all_machines_after_their_loss, marks=pytest.mark.thorough),
]


@pytest.mark.parametrize(("count", "operation"), OPERATIONS)
def test_no_commit_is_lost(start_cluster, count, operation):
    with Machines(start_cluster(count, tls=True)) as machines:
        operation(machines)
        machines.check_commits()
