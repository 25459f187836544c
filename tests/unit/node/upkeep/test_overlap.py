"""No job that deletes blobs runs before an overlap is ruled out: a table of locations, links and broken mounts.

The backup job deletes no file that a blob store can have, so it waits only for its own directory.
"""

import errno
import itertools
import os
from contextlib import ExitStack
from pathlib import Path

import pytest
from raftstorage.node.options import OptionError
from raftstorage.node.upkeep import directories
from raftstorage.node.upkeep.schedule import JOBS, Observation, Schedule
from raftstorage.proto.admin_pb2 import UpkeepState

from tests.unit.node.upkeep.helpers import break_mount, upkeep

#: By path, the directory that it stands for. `mount` has the links, and `local/via` leads through one of them.
LOCATIONS = {
    "a": "a",
    "a/new": "a/new",
    "a-b": "a-b",
    "mount/to-a": "a",
    "mount/to-a/new/": "a/new",
    "mount/to-b": "a-b",
    "local/via": "a",
}


def list_permitted(options):
    """Return the jobs with a store that the schedule does not pause."""
    schedule = Schedule(options.settings, UpkeepState())
    schedule.plan(Observation(1e9, {1: options.settings}, stores=options.stores))
    return {
        job.name for job in schedule.state.jobs if JOBS[job.name].location_option and "paused" not in job.state
    }


@pytest.mark.parametrize("offload_after", ["", "1d"])
@pytest.mark.parametrize("state", ["works", "hangs", "fails"])
def test_jobs_wait_until_their_directories_are_known_to_be_safe(
    tmp_path, wait_for, monkeypatch, state, offload_after
):
    for name in ("a", "a-b", "mount", "local"):
        (tmp_path / name).mkdir()
    for link, target in {"mount/to-a": "../a", "mount/to-b": "../a-b", "local/via": "../mount/to-a"}.items():
        (tmp_path / link).symlink_to(target)
    monkeypatch.setattr(directories, "CHECK_INTERVAL_SECONDS", 0.01)
    jobs = {"backup", "prune", "backup-try"} | ({"offload"} if offload_after else set())
    for pair in itertools.product(("a", "a-b", "mount/to-a"), LOCATIONS):
        for paths in (pair, pair[::-1]) if state != "hangs" or pair[0] == "a" else ():
            first, second = (Path(LOCATIONS[each]) for each in paths)
            overlaps = first.is_relative_to(second) or second.is_relative_to(first)
            is_known = state == "works" or all(each.startswith("a") for each in paths)
            flags = {"backup": f"{tmp_path}/{paths[0]}", "blob_store": f"{tmp_path}/{paths[1]}"}
            flags |= {"backup_keep": "7d", "offload_after": offload_after}
            with ExitStack() as node:
                with ExitStack() as outage:
                    if state != "works":
                        error = OSError(errno.ESTALE, os.strerror(errno.ESTALE)) if state == "fails" else None
                        outage.enter_context(break_mount(tmp_path / "mount", error, resolve_seconds=0.02))
                    try:
                        options = upkeep(**flags)
                    except OptionError:
                        assert overlaps and is_known, paths
                        continue
                    monitor = directories.DirectoryMonitor(options)
                    monitor.start()
                    node.callback(monitor.stop)
                    if not is_known:
                        permitted = {"backup"} if paths[0].startswith("a") else set()
                        assert list_permitted(options.with_stores(monitor.stores)) == permitted, paths
                        assert monitor.list_obstacles(), paths
                expected = [str(tmp_path / first), str(tmp_path / second)]
                wait_for(lambda: list(monitor.stores.values()) == expected, f"the links of {paths}")  # noqa: B023
                assert list_permitted(options.with_stores(monitor.stores)) == (set() if overlaps else jobs), paths
