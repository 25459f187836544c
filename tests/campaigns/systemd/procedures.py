"""The procedures that run in containers and in CI. Each types a section of the manual, and checks its effect."""

from __future__ import annotations

import math
import re
import time

from tests.campaigns.systemd.machines import REPLICA, Machines, require
from tests.campaigns.systemd.manual import (
    ADMIN_SCRIPT,
    MOVING,
    OPERATING_PLONE,
    OPERATIONS,
    PLONE,
    PRODUCTION,
    QUORUM_LOSS,
)
from tests.campaigns.systemd.site import Site
from tests.support.manual import read_blocks

UPKEEP_JOBS = ("backup", "pack", "prune", "verify", "backup-try")


def require_three_voters(machines: Machines) -> str:
    """Check that the machines form one cluster, and return its id."""
    status = machines.read_status()
    roles = sorted(each.get("role", "") for each in status["nodes"] if each.get("role") != "learner")
    require(roles == ["follower", "follower", "leader"], f"the roles are {roles}: {status['findings']}")
    return status["nodes"][0]["cluster_id"]


def choose_backup(machines: Machines, options: str) -> str:
    return options if machines.store_variables else options.replace("s3://backups", "/mnt/raftstorage")


def set_option(machines: Machines, name: str, value: str) -> None:
    path = machines.directory / "node.toml"
    path.write_text(re.sub(rf"(?m)^{name} = .*\n", "", path.read_text()) + f"{name} = {value}\n")


def read_variables() -> str:
    (variables,) = read_blocks(PLONE, "Select the storage")
    return variables


def run_on_zeo_server(site: Site, commands: str) -> None:
    """Type commands in the shell that the guide has prepared."""
    install, old, _ = site.machines.read_blocks(MOVING, "Prepare")
    site.run(f"{install.splitlines()[-1]}\n{old}{commands}")


def save_admin_files(machines: Machines) -> None:
    settings, _ = machines.read_blocks(PRODUCTION, "Start the cluster")
    machines.save("admin.sh", (machines.checkout / ADMIN_SCRIPT).read_text())
    machines.save("admin.env", settings)


def deploy(machines: Machines, *, with_upkeep: bool, further_options: str = "") -> None:
    """Configure and start the cluster on installed machines."""
    (options,) = machines.read_blocks(PRODUCTION, "Configure the cluster", "toml")
    share, certificates = machines.read_blocks(PRODUCTION, "Configure the cluster")
    _, start = machines.read_blocks(PRODUCTION, "Start the cluster")
    options = options if with_upkeep else "".join(options.splitlines(keepends=True)[:-4])
    machines.save("node.toml", choose_backup(machines, options) + machines.timing_options + further_options)
    if machines.store_variables:
        machines.save_store_variables()
    else:
        machines.run(share)
    machines.run(certificates)
    save_admin_files(machines)
    machines.run(start)
    has_backup = any(job["name"] == "backup" and job["last_success"] for job in machines.read_status()["jobs"])
    require(has_backup or not with_upkeep, "the cluster was healthy before its first backup")
    require_three_voters(machines)


def create_database(site: Site) -> None:
    """Create the site's database and certificate."""
    site.machines.run_as_admin("".join(site.machines.read_blocks(PLONE, "Create the database")))


def rehearse_move(site: Site) -> None:
    """Rehearse the move."""
    create, imports, variables, delete_cache, drop = site.machines.read_blocks(MOVING, "Rehearse the move")
    site.machines.run_as_admin(create)
    run_on_zeo_server(site, imports)
    site.start(variables)
    site.check()
    site.put("rehearsed", b"This upload must not reach the real site.")
    site.stop()
    site.run(delete_cache)
    # The database's name depends on the release whose manual is typed.
    (name,) = re.findall(r"database drop (\S+)", drop)
    site.machines.run_as_admin(f"echo {name} | {drop}")


def move_in(site: Site) -> None:
    """Move the site in."""
    first, last, verify = site.machines.read_blocks(MOVING, "Move in")
    with site.editing():
        run_on_zeo_server(site, first)
    site.stop_old()
    run_on_zeo_server(site, last + verify)
    site.start(read_variables())
    site.check()


def turn_on_upkeep(site: Site) -> None:
    """Turn on the backup and packs, and rehearse a restore."""
    machines = site.machines
    (options,) = machines.read_blocks(OPERATING_PLONE, "Back up and pack", "toml")
    (commands,) = machines.read_blocks(OPERATING_PLONE, "Back up and pack", "sh")
    machines.save("node.toml", (machines.directory / "node.toml").read_text() + choose_backup(machines, options))
    with site.editing():
        output = machines.run_as_admin(commands)
    require(output.endswith("['Application']"), f"the restored database has no site: {output[-1000:]}")


def replace_machine(site: Site) -> None:
    """Lose the leader's machine. Install another, which must continue the backup when it leads."""
    machines = site.machines
    (commands,) = read_blocks(OPERATIONS, "Replace a lost machine")
    (number,) = (each["node_id"] for each in machines.read_status()["nodes"] if each["role"] == "leader")
    with site.editing():
        machines.replace_nodes(number)
        machines.run_as_admin(commands.replace(" 3", f" {number}"))
    require_three_voters(machines)
    newest = max(each["node_id"] for each in machines.read_status()["nodes"])
    machines.run_as_admin(f"raftstorage transfer-leader --to {newest} --cluster $nodes")
    wait_for_jobs(machines, time.time(), "backup")


def recover(site: Site) -> None:
    """Lose two machines, and recover from the third while the site keeps running."""
    machines = site.machines
    *steps, adoption = read_blocks(QUORUM_LOSS, "Recover with systemd")
    machines.replace_nodes(2, 3)
    if machines.has_replica:
        machines.run_as_admin(re.sub(r"(?<=[-@])1\b", str(REPLICA), steps[0]))
    machines.run_as_admin("".join(steps))
    adopted_after = time.time()
    machines.run_as_admin(f"echo yes | {adoption}")
    require_three_voters(machines)
    with site.editing():
        # A run that was refused just before the adoption counts as failed only when its process has exited.
        wait_for_jobs(machines, adopted_after, "backup", max_failures=math.inf)


def restore(site: Site, *, from_image: bool = False) -> None:
    """Restore the whole cluster, directly after its last commit."""
    machines = site.machines
    save, restore_first, start, delete_cache = read_blocks(OPERATIONS, "Restore the cluster")
    old = require_three_voters(machines)
    site.upload()
    site.stop()
    machines.run_as_admin(save)
    output = machines.run_as_admin(restore_first)
    has_used_image = "restoring from the image" in output and "restoring from the segments" not in output
    require(has_used_image == from_image, f"the restore has used the wrong source: {output[-1000:]}")
    machines.run_as_admin(start)
    require(require_three_voters(machines) != old, "the old database is still running")
    site.run(delete_cache)
    site.start(read_variables())
    site.check()


def pack(site: Site) -> None:
    """Delete an upload, and move the daily jobs to the present. The upload must be gone after they have run."""
    machines = site.machines
    name = next(iter(site.uploads))
    deleted = site.uploads.pop(name)
    site.put(name, None)
    require(deleted in export_blobs(machines), "the deleted upload is gone before the pack")
    started = time.time()
    set_option(machines, "upkeep-time", time.strftime('"%H:%M"', time.gmtime(started + 60)))
    set_option(machines, "pack-days", '"1s"')
    machines.run_as_admin(*read_blocks(OPERATIONS, "Change an option"))
    # A job can become due while the rolling restart has stopped a node. Its retry must succeed.
    wait_for_jobs(machines, started, *UPKEEP_JOBS, max_failures=1)
    blobs = export_blobs(machines)
    require(deleted not in blobs, "the pack has kept the deleted upload")
    require(blobs.issuperset(site.uploads.values()), "the pack has removed an upload")
    site.check()


def wait_for_jobs(machines: Machines, since: float, *names: str, max_failures: float = 0) -> None:
    def have_succeeded() -> bool:
        jobs = {each["name"]: each for each in machines.read_status()["jobs"]}
        require(all(each["failures"] <= max_failures for each in jobs.values()), f"a job has failed: {jobs}")
        return all((jobs[name]["last_success"] or 0) > since for name in names)

    machines.wait_for(have_succeeded, f"the jobs {names}")


def export_blobs(machines: Machines, database: str = "$nodes/shop") -> set[bytes]:
    """Return all revisions of all blobs that the site's database still stores."""
    export = f"raftstorage export export/Data.fs --blob-dir export/blobs --cluster {database}"
    machines.run_as_admin(f"rm -rf export; mkdir export; {export}")
    return {path.read_bytes() for path in (machines.directory / "export/blobs").rglob("*.blob")}
