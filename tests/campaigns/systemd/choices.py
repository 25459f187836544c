"""An operator's own choices: volumes at the data directories, the printed bucket policy, and single quotes."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

from tests.campaigns.stores.servers import MinIO
from tests.campaigns.systemd import procedures
from tests.campaigns.systemd.lab import ADMIN, Lab
from tests.campaigns.systemd.machines import NODES, require
from tests.campaigns.systemd.manual import OPERATIONS
from tests.support.manual import read_blocks

BUCKET, DATA_DIRECTORY = "backups", "/var/lib/raftstorage/node"
#: A mock of a cloud volume: a bind mount that waits until /run/volume says whether its disk has arrived.
ADD_VOLUME = f"""
install -d -o raftstorage -m 0700 /volume /var/lib/raftstorage {DATA_DIRECTORY}
mkdir -m 0700 /volume/lost+found
echo '/volume {DATA_DIRECTORY} none bind,nofail,x-systemd.requires=disk.service' >> /etc/fstab
cat > /etc/systemd/system/disk.service <<'UNIT'
[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'until [ -s /run/volume ]; do sleep 0.2; done; grep -q attached /run/volume'
UNIT
systemctl daemon-reload
echo attached > /run/volume
systemctl start {DATA_DIRECTORY}
"""


class Choices:
    """The steps. The bucket is on MinIO, because SeaweedFS refuses the printed policy."""

    def __init__(self, lab: Lab, cache: Path) -> None:
        self._lab = lab
        self._server = lab.enter_context(MinIO(cache / "minio", lab.directory / "bucket", lab.hosts.ip[ADMIN]))
        self._server.create_bucket(BUCKET)

    def list_steps(self) -> list[Callable[[], None]]:
        return [self.deploy, self.reboot, self.try_restore, self.restore]

    def deploy(self) -> None:
        """Start the cluster on volumes, with a key that has only the printed policy, and commit."""
        lab = self._lab
        lab.install_nodes("new", *NODES)
        for number in NODES:
            lab.run_on(number, ADD_VOLUME)
        self._allow_prefixes("site")
        procedures.deploy(lab, with_upkeep=True)
        lab.run_as_admin("""raftstorage shell $nodes -c '
with db.transaction() as writer:
    writer.root()["greeting"] = "hello"'""")

    def reboot(self) -> None:
        """Reboot all machines. Two volumes arrive late, and the third only after its mount has failed."""
        lab = self._lab
        lab.reboot_nodes(*NODES)
        for number in NODES:
            lab.run_on(number, "systemctl start basic.target network-online.target")  # all else that it waits for
            require(
                self._show(number, "ActiveState") == "inactive", f"node {number} has not waited for its volume"
            )
        for number, state in zip(NODES, ("attached", "attached", "lost"), strict=True):
            lab.run_on(number, f"echo {state} > /run/volume")
        lab.wait_for(lambda: not any(self._show(number, "Job") for number in NODES), "the units' jobs")
        self._require_greeting()
        require(self._show(3, "ActiveState") == "inactive", "node 3 has started without its volume")
        require(not lab.run_on(3, f"ls {DATA_DIRECTORY}"), "node 3 has written below its volume")
        lab.run_on(3, "echo attached > /run/volume")
        lab.run_as_admin("start_node 3 && wait_until_healthy")
        require([each["node_id"] for each in lab.read_status()["nodes"]] == list(NODES), "a node was replaced")

    def try_restore(self) -> None:
        """Try to restore onto the mount points. No node may stop."""
        _, restore, *_ = read_blocks(OPERATIONS, "Restore the cluster")
        pids = [self._show(number, "MainPID") for number in NODES]
        self._require_refusal(restore, "it is a mount point")
        require(
            [self._show(number, "MainPID") for number in NODES] == pids, "a refused restore has stopped a node"
        )

    def restore(self) -> None:
        """Extend the policy, move the volumes' files away, and restore the cluster."""
        lab = self._lab
        save, restore, start, _ = read_blocks(OPERATIONS, "Restore the cluster")
        (move_files,) = read_blocks(OPERATIONS, "If a check stops a procedure")
        old = procedures.require_three_voters(lab)
        self._require_refusal(save.replace("$(backup_location)", "$(backup_location)-2"), f"{BUCKET}/site-2/*")
        self._allow_prefixes("site", "site-2")
        lab.save_store_variables()
        lab.run_as_admin(save)
        for number in NODES:
            lab.run_as_admin(move_files.replace("-3", f"-{number}").replace("@3", f"@{number}"))
        lab.run_as_admin(restore)
        lab.run_as_admin(start)
        require(procedures.require_three_voters(lab) != old, "the old database is still running")
        self._require_greeting()
        for number in NODES:
            lab.run_on(number, f"ls /volume/node.json {DATA_DIRECTORY}.*/node.json")  # the new data, and the old
        lab.run_as_admin(f"as_node 1 backup try s3://{BUCKET}/site-2 --all")

    def _allow_prefixes(self, *prefixes: str) -> None:
        (printed,) = read_blocks("operations/object-stores.md", "Permissions", "json")
        policy = json.loads(printed.replace("BUCKET", BUCKET))
        statement = policy["Statement"][-1]
        (resource,) = statement["Resource"]
        statement["Resource"] = [resource.replace("PREFIX", prefix) for prefix in prefixes]
        key = self._server.create_limited_key(BUCKET, json.dumps(policy))
        self._lab.store_variables = self._server.variables | key

    def _show(self, number: int, name: str) -> str:
        return self._lab.run_on(number, f"systemctl show -P {name} raftstorage@{number}")

    def _require_greeting(self) -> None:
        output = self._lab.run_as_admin("raftstorage shell $nodes -c 'print(list(root))'")
        require(output.endswith("['greeting']"), f"the commit is missing: {output}")

    def _require_refusal(self, commands: str, reason: str) -> None:
        output = self._lab.run_as_admin(f"if {commands}then exit 1; fi")
        require(reason in output, f"the refusal does not say {reason!r}: {output}")
