"""The admin machine's steps of the growth to three nodes."""

from __future__ import annotations

import re
from pathlib import Path

from tests.campaigns.kubernetes import manual
from tests.campaigns.systemd import procedures
from tests.campaigns.systemd.machines import Machines
from tests.campaigns.systemd.manual import PRODUCTION
from tests.support.manual import read_blocks


def configure_nodes(machines: Machines, settings: Path, new_backup: str) -> None:
    """Follow "Going to production" in a copy of the host's directory `settings`, with the page's differences."""
    machines.run(f"cp -r '{settings}'/. .")
    (options,) = read_blocks(PRODUCTION, "Configure the cluster", "toml")
    machines.save("node.toml", options + machines.timing_options)
    procedures.set_option(machines, "backup", f'"{new_backup}"')
    machines.run(
        re.sub(".*(certs init|backup keygen).*", "", read_blocks(PRODUCTION, "Configure the cluster")[-1])
    )
    procedures.save_admin_files(machines)
    machines.run(manual.span(". ./admin.sh && check_machines 1 2 3", "one-host.md"))


def restore_on_nodes(machines: Machines, host_backup: str) -> None:
    machines.run(manual.block("HOST_BACKUP", "one-host.md", HOST_BACKUP=host_backup))


def wait_for_nodes(machines: Machines) -> None:
    machines.run_as_admin(manual.span("wait_until_healthy", "one-host.md"))
    procedures.require_three_voters(machines)
