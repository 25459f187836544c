"""The procedures for a read replica, which run in containers and in CI."""

from __future__ import annotations

import re

from tests.campaigns.systemd.machines import REPLICA, Machines, require
from tests.campaigns.systemd.manual import OPERATIONS
from tests.campaigns.systemd.procedures import require_three_voters
from tests.campaigns.systemd.site import Site
from tests.support.manual import read_blocks

SECTION = OPERATIONS, "Add a read replica"
LOADS = 1000
#: A client without a cache, which is given only the voters' addresses.
READER = f"""
import sys
from raftstorage.client import ClientStorage
storage = ClientStorage(sys.argv[1], tls="certs/alice", read_only=True, cache_size=0)
for _ in range({LOADS}):
    storage.load(bytes(8))
storage.close()
"""


def list_learners(machines: Machines) -> list[int]:
    return [each["node_id"] for each in machines.read_status()["nodes"] if each.get("role") == "learner"]


def add_replica(site: Site) -> None:
    """Add a read replica."""
    commands, _ = site.machines.read_blocks(*SECTION)
    with site.editing():
        site.machines.run_as_admin(commands)
    require(len(list_learners(site.machines)) == 1, "the recipe has ended before the replica joined")
    require_three_voters(site.machines)


def count_reads(site: Site) -> None:
    """Count the reads on the replica, which must be a learner of the present cluster."""
    machines = site.machines

    def count_loads() -> int:
        values = re.findall(r"(?m)^raftstorage_node_loads_total\S* (.*)", machines.fetch_metrics(REPLICA))
        return int(sum(map(float, values)))

    def has_served_its_share() -> bool:
        before = count_loads()
        machines.run_as_admin(f"python -c '{READER}' $nodes/shop")
        served = count_loads() - before
        print(f"  the replica has served {served} of {LOADS} loads, and {before} earlier loads", flush=True)
        return served >= LOADS // 10

    machines.wait_for(lambda: list_learners(machines), "the replica to join")
    # Clients avoid a node that responds late, as any node may on an overloaded machine.
    machines.wait_for(has_served_its_share, "reads on the replica")


def remove_replica(site: Site) -> None:
    """Remove the read replica."""
    machines = site.machines
    _, commands = read_blocks(*SECTION)
    with site.editing():
        machines.run_as_admin(commands)
    require(not machines.has_replica and not list_learners(machines), "the replica is still a member")
    require_three_voters(machines)
