"""The order of the campaign's steps, and the steps that need real machines. Other modules have the rest."""

from __future__ import annotations

import json
import socket
import ssl
import time
from collections.abc import Callable

from tests.campaigns.systemd import failover, procedures, replica, upgrade
from tests.campaigns.systemd.lab import Lab
from tests.campaigns.systemd.machines import ALL_NODES, require
from tests.campaigns.systemd.manual import OPERATIONS, PLONE
from tests.campaigns.systemd.plone import PloneSite
from tests.campaigns.systemd.procedures import set_option
from tests.support.manual import read_blocks


def read_pids(lab: Lab) -> list[str]:
    return [lab.run_on(number, f"systemctl show -P MainPID raftstorage@{number}") for number in ALL_NODES]


def require_no_crash(lab: Lab) -> None:
    for number in ALL_NODES:
        restarts = lab.run_on(number, f"systemctl show -P NRestarts raftstorage@{number}")
        require(restarts == "0", f"systemd has restarted node {number} {restarts} times")


def start_old_site(site: PloneSite) -> None:
    """Start Plone on ZEO, and upload files."""
    site.start_old()
    for _ in range(6):
        site.upload()


def deploy(site: PloneSite) -> None:
    """Install the first release by its own manual, and start the cluster."""
    lab = site.machines
    if lab.release == "old":
        lab.install_admin()
    lab.install_nodes(lab.release, *ALL_NODES)
    procedures.deploy(lab, with_upkeep=False)


def renew(site: PloneSite) -> None:
    """Renew the certificates. Every node must present its new certificate without a restart."""
    lab = site.machines

    def read_issued() -> list[bytes]:
        paths = (lab.directory / f"certs/node-{number}/tls.crt" for number in ALL_NODES)
        return [ssl.PEM_cert_to_DER_cert(path.read_text()) for path in paths]

    def fetch_certificate(number: int) -> bytes | None:
        directory, name = lab.directory / "certs/alice", f"node-{number}"
        context = ssl.create_default_context(cafile=directory / "ca.crt")
        context.load_cert_chain(directory / "tls.crt", directory / "tls.key")
        context.set_alpn_protocols(["h2"])
        with context.wrap_socket(
            socket.create_connection((lab.hosts.ip[name], 7441)), server_hostname=name
        ) as tls:
            return tls.getpeercert(binary_form=True)

    old, pids = read_issued(), read_pids(lab)
    with site.editing():
        lab.run_as_admin(*lab.read_blocks(OPERATIONS, "Renew the certificates"))
        lab.run(lab.read_blocks(PLONE, "Create the database")[-1])
        require(set(read_issued()).isdisjoint(old), "no new certificates were issued")
        lab.wait_for(lambda: list(map(fetch_certificate, ALL_NODES)) == read_issued(), "the new certificates")
    require(read_pids(lab) == pids, "a node has restarted")


def rehearse_failover(site: PloneSite) -> None:
    """Kill the leader under `drill watch`. systemd must restart it."""
    lab, number = site.machines, failover.rehearse_failover(site)
    restarts = lab.run_on(number, f"systemctl show -P NRestarts raftstorage@{number}")
    require(restarts == "1", f"systemd has restarted the leader {restarts} times")
    lab.run_on(number, f"systemctl reset-failed raftstorage@{number}")


def try_invalid_option(site: PloneSite) -> None:
    """Try an invalid option, which must stop no node."""
    lab = site.machines
    (change,) = read_blocks(OPERATIONS, "Change an option")
    pids = read_pids(lab)
    set_option(lab, "upkeep-time", '"never"')
    require("upkeep-time" in lab.run_as_admin(change), "the invalid option was not reported")
    require(read_pids(lab) == pids, "an invalid option has stopped a node")
    set_option(lab, "upkeep-time", '"03:00"')
    lab.run_as_admin("copy_files 1")
    print(f"  {lab.run_on(1, 'systemd-analyze security raftstorage@1 | tail -1')}")


def allow_directory(site: PloneSite) -> None:
    """Move the backup to a directory that the unit refuses until a drop-in file allows it."""
    lab = site.machines
    (allow,), (change,) = (read_blocks(OPERATIONS, each) for each in ("Allow a directory", "Change an option"))
    lab.run_on(1, allow.splitlines()[0])
    set_option(lab, "backup", '"/mnt/backups/site"')
    with site.editing():
        lab.run_as_admin(change.replace(" && wait_until_healthy", ""))
        lab.wait_for(lambda: "Read-only file system" in json.dumps(lab.read_status()), "the refusal in status")
        for number in ALL_NODES:
            lab.run_on(number, allow)
        lab.run_as_admin(change.replace(" && wait_until_healthy", ""))
        lab.run_as_admin("wait_until_healthy; as_node 1 backup try $(backup_location)")


def save_image(site: PloneSite) -> None:
    """Set `backup-image`, and move the daily jobs to the present. The test restore must upload a base image."""
    lab, started = site.machines, time.time()
    set_option(lab, "backup-image", "true")
    set_option(lab, "upkeep-time", time.strftime('"%H:%M"', time.gmtime(started + 60)))
    with site.editing():
        lab.run_as_admin(*read_blocks(OPERATIONS, "Change an option"))
        # A job can become due while the rolling restart has stopped a node. Its retry must succeed.
        procedures.wait_for_jobs(lab, started, "backup-try", max_failures=1)


def restore(site: PloneSite) -> None:
    """Restore the whole cluster, directly after its last commit. Only a bucket has a base image."""
    procedures.restore(site, from_image=bool(site.machines.store_variables))
    metrics = site.machines.fetch_metrics(1)
    require("\nraftstorage_node_unplanned_starts 0" in metrics, "the restore counts as a crash")


def list_steps(lab: Lab) -> list[Callable[[PloneSite], None]]:
    """Return the steps, in the order of the pages."""
    return [
        start_old_site,
        deploy,
        procedures.create_database,
        PloneSite.install_raftstorage,
        procedures.rehearse_move,
        procedures.move_in,
        replica.add_replica,
        replica.count_reads,
        procedures.turn_on_upkeep,
        renew,
        *(upgrade.STEPS if lab.release == "old" else ()),
        replica.count_reads,
        rehearse_failover,
        try_invalid_option,
        procedures.replace_machine,
        procedures.recover,
        replica.count_reads,
        *[save_image] * lab.has_bucket,
        restore,
        replica.count_reads,
        procedures.pack,
        *[allow_directory] * (not lab.has_bucket),
        replica.remove_replica,
    ]
