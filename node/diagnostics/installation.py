"""Words advice for the way in which a cluster was installed, and is addressed. Does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftstorage.node.diagnostics.status import NodeStatus, find_current_reply, leader_of
from raftstorage.proto.addresses import is_embedded, join_database
from raftstorage.proto.commands import ANY_ADDRESS, format_command
from raftstorage.proto.databases import is_default_name
from raftstorage.proto.settings.upkeep import FOLLOW, OFFLOAD, TEST_RESTORE

#: The chart's component of each job whose pods have another name.
_COMPONENTS = {OFFLOAD: "offloader", FOLLOW: "follower"}
#: The command of each job that has another name.
_COMMANDS = {OFFLOAD: "blobs offload", TEST_RESTORE: "backup try", "restore": "restore --initial"}


@dataclass(frozen=True, slots=True)
class Adviser:
    """Chooses between advice for the Helm chart and for other installations.

    `helm_release` is NAMESPACE/NAME, or empty if the chart did not start the nodes. `addresses` name the
    cluster in commands.
    """

    helm_release: str = ""
    addresses: str = ANY_ADDRESS

    @classmethod
    def from_statuses(cls, statuses: Sequence[NodeStatus]) -> Adviser:
        leader = leader_of(statuses)
        known = [*(each.given for each in statuses), leader.address if leader else ""]
        return cls(find_current_reply(statuses).installation.helm_release, next(filter(None, known), ANY_ADDRESS))

    def locate(self, database: str) -> str:
        """Return the value of --cluster for a database. Only a node can serve a directory's named databases."""
        is_unreachable = is_embedded(self.addresses) and not is_default_name(database)
        return join_database(ANY_ADDRESS if is_unreachable else self.addresses, database)

    def format_command(self, command: str, *arguments: str, database: str = "") -> str:
        return format_command(command, *arguments, cluster=self.locate(database))

    def choose(self, plain: str, *, chart: str) -> str:
        return chart if self.helm_release else plain

    def check_job_log(self, job: str) -> str:
        """Return the advice to read the log of a job that the nodes do not run."""
        selector = f"{self._selector},app.kubernetes.io/component={_COMPONENTS.get(job, job)}"
        return self.choose(
            f"check that raftstorage {_COMMANDS.get(job, job)} runs, and read its log",
            chart=f"check that its pod starts, and read its log: kubectl logs {selector} --all-containers "
            "--ignore-errors --tail=30",
        )

    def start_node(self) -> str:
        return self.choose("start it, or check its log", chart=f"check its pod ({self.list_pods()})")

    def list_pods(self) -> str:
        return f"kubectl get pods {self._selector} -o wide"

    @property
    def _selector(self) -> str:
        namespace, _, name = self.helm_release.partition("/")
        return f"-n {namespace} -l app.kubernetes.io/instance={name}"
