"""A pack meets a damaged table under the real unit: `python -m tests.campaigns.systemd CACHE --repair`."""

from __future__ import annotations

from tests.campaigns.systemd import procedures
from tests.campaigns.systemd.lab import Lab
from tests.campaigns.systemd.machines import NODES, require

WRITE_PAGES = """raftstorage shell $nodes -c '
import os
from persistent.mapping import PersistentMapping
with db.transaction() as writer:
    writer.root()["pages"] = [PersistentMapping(text=os.urandom(2000)) for _ in range(500)]'"""
FLIP_BIT = """python3 -c '
import glob, os
path = max(glob.glob("/var/lib/raftstorage/node/db*/*.sst"), key=os.path.getsize)
file, offset = os.open(path, os.O_RDWR), os.path.getsize(path) // 2
os.pwrite(file, bytes([os.pread(file, 1, offset)[0] ^ 1]), offset)'"""


def repair_after_pack(lab: Lab) -> None:
    """systemd must restart the node once, and the node must then repair itself."""

    def show(name: str) -> str:
        return lab.run_on(2, f"systemctl show -P {name} raftstorage@2")

    def is_repaired() -> bool:
        require(show("ActiveState") != "failed", "systemd has left the node down")
        return "repaired the database" in lab.run_on(2, "journalctl --no-pager -u raftstorage@2")

    lab.install_nodes("new", *NODES)
    procedures.deploy(lab, with_upkeep=False)
    lab.run_as_admin(f"{WRITE_PAGES}\nwait_until_healthy; start_node 2; wait_until_healthy")  # writes the table
    lab.run_on(2, FLIP_BIT)
    lab.run_as_admin("raftstorage pack $nodes --days 0")
    lab.wait_for(is_repaired, "the repair")
    lab.run_as_admin("wait_until_healthy; raftstorage verify --all --cluster $nodes")
    require((restarts := show("NRestarts")) == "1", f"systemd has restarted the node {restarts} times")
