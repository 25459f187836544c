"""A release is lost, and its secondary takes over by the steps for the chart.

The real helm renders the manual's values, and `Kubelet` runs the pods. A ZODB program replaces Plone.
"""

from __future__ import annotations

import copy
import re
import shlex
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

from tests.campaigns.fast_recovery.systemd import SECTION
from tests.campaigns.kubernetes import manual
from tests.campaigns.systemd.machines import require
from tests.support.helm.charts import ROOT, Manifests, parse, pinned_helm, stateful_set, template
from tests.support.helm.kubelet import Kubelet
from tests.support.helm.pods import NAME, command, task_pod
from tests.support.manual import read_blocks
from tests.support.network import Namespaces

MAX_PODS = 12
#: Stores its second argument as a blob, and prints all stored blobs.
APPLICATION = """
import sys, ZODB, ZODB.blob
from raftstorage.client import ClientStorage
db = ZODB.DB(ClientStorage(sys.argv[1], blob_dir="/tmp/blobs", consistency="latest"))
with db.transaction() as connection:
    connection.root()[sys.argv[2]] = ZODB.blob.Blob(sys.argv[2].encode())
with db.transaction() as connection:
    print(*(blob.open().read().decode() for blob in connection.root().values()))
db.close()
"""


def _localize(text: str) -> str:
    """Give the manual's release the name that `Kubelet` expects."""
    return re.sub(r"\bobjects\b", "demo", text).replace("BUCKET", manual.PLACEHOLDERS["BUCKET"])


class MockKubernetes(ExitStack):
    """A mock of one Kubernetes cluster with one release. The values and keys are in the parent of `directory`."""

    def __init__(self, directory: Path, network: Namespaces, slots: range, store: dict[str, str]) -> None:
        super().__init__()
        directory.mkdir()
        self._home = directory.parent
        self._pods = self.enter_context(closing(Kubelet(directory, network, slots)))
        self.deployments = self.enter_context(ExitStack())
        self._manifests: Manifests = {}
        self._create_secrets(store)

    def _create_secrets(self, store: dict[str, str]) -> None:
        secrets: dict[str, dict[str, bytes]] = {}
        secrets["encryption"] = {"backup.key": (self._home / "backup.key").read_bytes()}
        secrets["backup-keys"] = {key: value.encode() for key, value in store.items()}
        for name, files in secrets.items():
            (directory := self._pods.certificates.path / name).mkdir(parents=True)
            for key, value in files.items():
                (directory / key).write_bytes(value)

    def run(self, commands: str) -> str:
        """Carry out the manual's `helm` and `kubectl` commands, and return the last command's output."""
        output = ""
        for line in _localize(commands).splitlines():
            print(f"$ {line}", flush=True)
            match shlex.split(line.removesuffix("&&")):
                case ["helm", "install" | "upgrade", "demo", "helm/raftstorage", *options]:
                    self._deploy([str(self._home / each) if ".yaml" in each else each for each in options])
                case ["kubectl", "exec", target, "--", *args]:
                    output = self._pods.ask(
                        args, task_pod(self._manifests, target.removeprefix(f"deploy/{NAME}-"))
                    )
                case ["kubectl", "apply", "-f", "helm/examples/plone/plone.yaml"]:
                    output = self.commit("started")
                case _:
                    raise ValueError(f"the mock does not support this command: {line}")
        return output

    def _deploy(self, options: list[str]) -> None:
        """Start the new pods, then restart the old pods, and then run the hook, as Kubernetes and Helm do."""
        old = list(self._pods.running)
        lookup = [f"foundingReplicaCount={len(old)}"] if old else []  # `helm template` cannot query Kubernetes
        self._manifests = manifests = parse(template(pinned_helm(), lookup, more=options))
        if not old:
            self._pods.generate_certificates(manifests)
        new = range(len(old), stateful_set(manifests)["spec"]["replicas"])
        for ordinal in new:
            self._pods.start(manifests, ordinal)
        self.restart_deployments()
        for ordinal in new:
            self._pods.ready(ordinal)
        for ordinal in reversed(old):
            self._pods.end(ordinal)
            self._pods.start_all(manifests, [ordinal])
        if ("Job", f"{NAME}-databases") in manifests:
            self._pods.do(manifests, "databases")

    def restart_deployments(self) -> None:
        self.deployments.close()
        for (kind, _), manifest in self._manifests.items():
            if kind == "Deployment":
                pod = manifest["spec"]["template"]
                self.deployments.enter_context(self._pods.client(command(pod["spec"]), pod))

    def commit(self, word: str) -> str:
        """Run the application with the address and the certificate of the Plone example."""
        example = _localize((ROOT / "helm/examples/plone/plone.yaml").read_text())
        pod = copy.deepcopy(task_pod(self._manifests, "test"))
        (secret,) = (each["secret"] for each in pod["spec"]["volumes"] if "secret" in each)
        (secret["secretName"],) = re.findall(r"secretName: ([\w-]+)", example)
        address = re.findall(r'raftstorage://([^"?]+)', example)[0]
        return self._pods.ask(["python", "-c", APPLICATION, address, word], pod).strip()

    def wait_for(self, task: str, condition: str) -> str:
        """Repeat a shell command in the pod of `task` until it succeeds, and return the last output."""
        loop = f'until output=$({condition}); do echo "$output" >&2; sleep 2; done; echo "$output"'
        return self._pods.ask(["sh", "-c", _localize(loop)], task_pod(self._manifests, task))

    def wait_until_healthy(self) -> str:
        return self.wait_for("test", f"raftstorage status --cluster {NAME}:7441 --strict")

    def wait_for_backup(self, word: str) -> None:
        uri = "backup:s3://BUCKET/objects?storage=shop"
        self.wait_for("backup", f"raftstorage shell '{uri}' -c 'print(list(root))' | grep {word}")


def recover(directory: Path, network: Namespaces, store: dict[str, str]) -> None:
    *_, install, promote, grow = read_blocks(*SECTION)
    (directory / "values.yaml").write_text(_localize(manual.block("separateMachines: true")))
    (directory / "secondary.yaml").write_text(_localize(*read_blocks(*SECTION, "yaml")))
    subprocess.run(shlex.split(manual.span("backup keygen")), cwd=directory, check=True)
    with MockKubernetes(directory / "south", network, range(0, MAX_PODS, 2), store) as south:
        with MockKubernetes(directory / "north", network, range(1, MAX_PODS, 2), store) as north:
            # `Kubelet` has only one namespace. A release in another namespace would get another cluster id.
            north.run(f"helm install objects helm/raftstorage -f values.yaml --set clusterId={'a' * 32}")
            north.commit("replicated")
            north.wait_for_backup("replicated")
            south.run(install)
            south.wait_until_healthy()
            south.deployments.close()
            north.commit("saved")
            north.wait_for_backup("saved")
        south.restart_deployments()
        print(south.run(promote))
        south.run(grow)
        found = south.commit("grown")
        require(found == "replicated saved started grown", f"commits are missing: {found}")
        south.wait_for_backup("grown")
        print(status := south.wait_until_healthy())
        require(len(re.findall(r" follower ", status)) == 2, "the release lacks three voters")
