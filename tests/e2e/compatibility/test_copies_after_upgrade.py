"""A backup and a secondary site of 0.2.0, which has no epochs, continue through an upgrade without a full copy."""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack

import pytest
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.ops.connect.ancestry import read_position
from raftstorage.ops.connect.storages import ClusterConnections
from raftstorage.ops.sites.replicator import Replicator
from raftstorage.proto import EPOCHS_LEVEL

from tests.campaigns.upgrades.processes import MixedCluster
from tests.support.ledger import open_ledgers, read_entries, run, run_json
from tests.support.released import Release, software


@pytest.mark.timeout(600)
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.thorough)])
def test_copies_without_epochs_continue(nodes, tmp_path, wait_for):
    old, location, entries = software("2beb8218"), str(tmp_path / "backup"), []
    with ExitStack() as stack:
        north, south = (stack.enter_context(MixedCluster(old, nodes=count)) for count in (nodes, 1))
        clusters = stack.enter_context(ClusterConnections("test", 60.0, 60.0))
        primary, secondary = clusters.open_cluster(north.addresses), clusters.open_cluster(south.addresses)
        ledgers = stack.enter_context(open_ledgers(north.addresses, "1", wait_timeout=60))

        def start_old(*words):
            command = [old.python, "-m", "raftstorage.ops", *words]
            process = stack.enter_context(subprocess.Popen(command, env=os.environ | old.environment))
            stack.callback(process.kill)
            return process

        def manifest():
            return Archive(open_store(location)).manifest

        def commit():
            entries.append(len(entries))
            return ledgers.transfer(entries[-1], "1")

        def commit_and_wait():
            tid = commit()
            wait_for(lambda: secondary.read_point() == manifest().last == tid, "the old jobs to catch up", 120)

        follower = start_old("follow", north.addresses, "--to", south.addresses)
        backup = start_old("backup", location, "--from", north.addresses, "--follow")
        commit_and_wait()
        run("pack", north.addresses)
        for cluster in (south, north):
            for node in cluster.members:
                cluster.stop(node)
                cluster.releases[node] = Release("current")
                cluster.start(node)
                commit_and_wait()
        wait_for(lambda: min(primary.limits.level, secondary.limits.level) >= EPOCHS_LEVEL, "the upgrade")
        commit_and_wait()
        for job in (follower, backup):
            job.kill()
            job.wait()

        def continue_with_new_jobs():
            commit()
            assert run_json("backup", location, "--from", north.addresses)["transactions"] == 1
            replicator = Replicator(primary, secondary, north.addresses)
            replicator.begin()
            replicator.catch_up(refresh=True)
            assert manifest().position == read_position(secondary) == read_position(primary)

        continue_with_new_jobs()
        commit()
        assert start_old("backup", location, "--from", north.addresses).wait() == 0
        assert not manifest().recorded.epochs, "the old job drops the position"
        continue_with_new_jobs()
        run("promote", south.addresses)
        run("restore", location, "--dir", tmp_path / "restored")
        assert read_entries(south.addresses) == read_entries(f"embedded:{tmp_path / 'restored'}") == tuple(entries)
