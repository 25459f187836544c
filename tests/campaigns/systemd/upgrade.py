"""The upgrade of a deployment that was set up with the manual, the files and the programs of an older release."""

from __future__ import annotations

import time

from tests.campaigns.systemd import procedures
from tests.campaigns.systemd.lab import Lab
from tests.campaigns.systemd.machines import ALL_NODES, require
from tests.campaigns.systemd.manual import ADMIN_SCRIPT, OPERATIONS, ROOT
from tests.campaigns.systemd.plone import PloneSite

PACKAGE = "lib/python3*/site-packages/raftstorage"


def require_installed(lab: Lab, login: str, environment: str, release: str) -> None:
    lab.run_as(login, f"diff -rq -x __pycache__ {release}/node {environment}/{PACKAGE}/node")


def prepare_upgrade(site: PloneSite) -> None:
    """Test the backup, and check the status. From here on, the new manual applies."""
    lab = site.machines
    require_installed(lab, "plone@site", "venv", "old")
    lab.checkout = ROOT
    lab.run_as_admin("raftstorage backup try $(backup_location); raftstorage status --cluster $nodes --strict")


def upgrade_nodes(site: PloneSite) -> None:
    """Upgrade one node, roll it back, and upgrade all nodes. The backup must continue after each restart."""
    lab = site.machines
    commands, restart = lab.read_blocks(OPERATIONS, "Upgrade")
    with site.editing():
        for number, release in [(1, "new"), (1, "old"), *((number, "new") for number in ALL_NODES)]:
            show_pid = f"systemctl show -P MainPID raftstorage@{number}"
            before = lab.run_on(number, show_pid)
            lab.run_on(number, f"cd {release}\n{commands if release == 'new' else commands.split(' &&')[0]}")
            lab.run_as_admin(restart.replace("start_node 1", f"start_node {number}"))
            require_installed(lab, f"root@node-{number}", "/opt/raftstorage", release)
            require(lab.run_on(number, show_pid) != before, f"node {number} was not restarted")
            procedures.wait_for_jobs(lab, time.time(), "backup")
    procedures.require_three_voters(lab)


def upgrade_programs(site: PloneSite) -> None:
    """Upgrade the admin machine, which keeps its settings, and Plone, which keeps its blob cache."""
    lab = site.machines
    with site.editing():
        lab.install_admin()
        lab.save("admin.sh", (ROOT / ADMIN_SCRIPT).read_text())
        site.install_raftstorage()
    require_installed(lab, "plone@site", "venv", "new")
    site.stop()
    site.start(procedures.read_variables())
    site.upload()
    site.check()
    lab.run_as_admin("raftstorage status --cluster $nodes --strict")


def check_backup(site: PloneSite) -> None:
    """Restore the backup, which must have every upload from before, during and after the upgrade."""
    lab = site.machines
    procedures.wait_for_jobs(lab, time.time(), "backup")
    lab.run_as_admin("raftstorage restore $(backup_location) --storage shop --dir upgraded")
    blobs = procedures.export_blobs(lab, "embedded:upgraded")
    missing = [name for name, content in site.uploads.items() if content not in blobs]
    require(not missing, f"the backup lacks these uploads: {missing}")
    print(f"  the backup has all {len(site.uploads)} uploads", flush=True)


STEPS = (prepare_upgrade, upgrade_nodes, upgrade_programs, check_backup)
