"""Plone and all jobs on machines of the printed sizes: `python -m tests.campaigns.systemd CACHE --sized`.

The site is a model of one with 32 GiB. Its blobs, the volumes, the reserve and the log are smaller by DISK_SCALE.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable

from raftstorage.node.datadir.disk_space import default_reserve

from tests.campaigns.systemd import campaign, procedures
from tests.campaigns.systemd.lab import Lab
from tests.campaigns.systemd.limits import Limits
from tests.campaigns.systemd.machines import NODES, require
from tests.campaigns.systemd.manual import OPERATIONS, SIZING
from tests.campaigns.systemd.plone import PloneSite
from tests.campaigns.systemd.procedures import UPKEEP_JOBS, set_option, wait_for_jobs
from tests.support.manual import read_blocks
from tests.support.sizing import compute_disk_bytes, compute_temporary_bytes, read_base_memory_bytes

MIB = 1 << 20
#: Programs do not shrink with their data, so the memory cannot be scaled as far as the disks.
DISK_SCALE, MEMORY_SCALE = 100, 2
LARGEST_BLOB_BYTES, TMPFS_BYTES = 64 * MIB, 32 * MIB
BLOB_SIZES = [LARGEST_BLOB_BYTES, *[2 * MIB] * 125]
#: The blobs, and an allowance for Plone's records and the editor's uploads.
DATABASE_BYTES = sum(BLOB_SIZES) + 16 * MIB
FULL_DISK_BYTES = compute_disk_bytes(total=DATABASE_BYTES * DISK_SCALE, largest=DATABASE_BYTES * DISK_SCALE)
LIMITS = Limits(
    data_bytes=FULL_DISK_BYTES // DISK_SCALE,
    temporary_bytes=compute_temporary_bytes(LARGEST_BLOB_BYTES * DISK_SCALE) // DISK_SCALE,
    memory_bytes=read_base_memory_bytes() // MEMORY_SCALE,
)
ADD_BLOBS = """cat > add_blobs.py <<'PROGRAM'
import os, transaction
from ZODB.blob import Blob
for size in {sizes}:
    app.videos = [*getattr(app, "videos", []), Blob(os.urandom(size))]
    transaction.commit()
PROGRAM
venv/bin/zconsole run {instance}/etc/zope.conf add_blobs.py
"""


def add_blobs(site: PloneSite) -> None:
    """Give the old site its blobs. One is larger than the nodes' /tmp."""
    site.run(ADD_BLOBS.format(sizes=BLOB_SIZES, instance="old-instance"))


def deploy(site: PloneSite) -> None:
    """Install the nodes, shrink their /tmp, and start the cluster."""
    lab = site.machines
    lab.install_nodes("new", *NODES)
    for number in NODES:
        lab.run_on(number, f"mount -o remount,size={TMPFS_BYTES} /tmp; [ $(stat -fc %T /tmp) = tmpfs ]")
    scaled = f"disk-reserve-bytes = {default_reserve(FULL_DISK_BYTES) // DISK_SCALE}\nlog-keep-mib = 3\n"
    procedures.deploy(lab, with_upkeep=False, further_options=scaled)


def run_all_jobs(site: PloneSite) -> None:
    """Move the scheduled jobs to the present. Each must succeed, and the cluster must be healthy."""
    lab = site.machines
    size = sum(each["bytes"] for each in lab.read_status()["databases"])
    require(0.9 * DATABASE_BYTES < size <= DATABASE_BYTES, f"the disks are not sized for {size} bytes of data")
    started = time.time()
    set_option(lab, "upkeep-time", time.strftime('"%H:%M"', time.gmtime(started + 60)))
    lab.run_as_admin(*read_blocks(OPERATIONS, "Change an option"))
    # A job can become due while the rolling restart has stopped a node. Its retry must succeed.
    wait_for_jobs(lab, started, *UPKEEP_JOBS, max_failures=1)
    lab.run_as_admin("wait_until_healthy")
    for number in NODES:
        log = lab.run_on(number, f"journalctl --no-pager -u raftstorage@{number}")
        for symptom in ("No space left", "protect the disk reserve", "killed by signal"):
            require(symptom not in log, f"the log of node {number} says {symptom!r}")
    site.check()


def override_temporary_directory(site: PloneSite) -> None:
    """Set TMPDIR=/tmp in store.env. A large blob must stop the backup, with an error that names the directory."""
    lab = site.machines
    (change,) = read_blocks(OPERATIONS, "Change an option")
    lab.run_as_admin(f"cp store.env store.env.orig; echo TMPDIR=/tmp >> store.env; {change}")
    site.run(procedures.read_variables() + ADD_BLOBS.format(sizes=[LARGEST_BLOB_BYTES], instance="instance"))
    lab.wait_for(lambda: "in the temporary directory /tmp/" in json.dumps(lab.read_status()), "the error")
    lab.run_as_admin(f"mv store.env.orig store.env; {change.replace(' && wait_until_healthy', '')}")
    lab.run_as_admin("wait_until_healthy")


def move_test_restore(site: PloneSite) -> None:
    """Run the test restore on the admin machine instead."""
    lab = site.machines
    (options,) = read_blocks(SIZING, "Test restores on another machine", "toml")
    lab.save("node.toml", (lab.directory / "node.toml").read_text() + options)
    lab.run_as_admin(*read_blocks(OPERATIONS, "Change an option"))
    before = _read_test_restores(lab)
    lab.run_as_admin(read_blocks(SIZING, "Test restores on another machine")[-1])
    lab.wait_for(lambda: _read_test_restores(lab) != before, "the result of the test restore")
    lab.run_as_admin("wait_until_healthy")
    jobs = [each["name"] for each in lab.read_status()["jobs"]]
    require("backup-try" not in jobs, "the nodes still run the test restore")


def _read_test_restores(lab: Lab) -> list[object]:
    return [copy["tried"] for database in lab.read_status()["databases"] for copy in database["copies"]]


def list_steps(lab: Lab) -> list[Callable[[PloneSite], None]]:
    return [
        campaign.start_old_site,
        add_blobs,
        deploy,
        procedures.create_database,
        PloneSite.install_raftstorage,
        procedures.move_in,
        procedures.turn_on_upkeep,
        run_all_jobs,
        *[override_temporary_directory] * lab.has_bucket,  # a backup directory holds its own temporary files
        move_test_restore,
    ]
