"""Runs the chart's pods from unmodified manifests, each in its own network namespace.

As in Kubernetes, a restarted pod gets a new address, and is found through the DNS names of the services.
"""

from __future__ import annotations

import subprocess
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from tests.support.dns_server import names
from tests.support.helm.charts import Manifests, environment, stateful_set, task_environment
from tests.support.helm.containers import Machine
from tests.support.helm.pods import NAME, REPLICA, Pods, command, task_pod
from tests.support.membership import SECONDS, eventually
from tests.support.network import Namespaces
from tests.support.node_process import serving


@dataclass
class ScheduledPod:
    """A pod that has a network namespace. `template` is its metadata and spec, and `subdomain` its headless
    service.
    """

    namespace: int
    template: dict[str, Any]
    subdomain: str = ""
    ready: bool = False


class Kubelet(Pods):
    """A minimal kubelet. `network` must have more namespaces than pods run at one time.

    Kubelets that share a network each use only the namespaces numbered in their `slots`.
    """

    def __init__(self, directory: Path, network: Namespaces, slots: Sequence[int] = ()) -> None:
        super().__init__(directory)
        self._network = network
        self._machine = Machine(directory, self.certificates.path)
        self._free = deque(slots or range(len(network)))
        self._scheduled: dict[str, ScheduledPod] = {}
        self._manifests: Manifests = {}

    # ---- pod lifecycle ---------------------------------------------------------------------------------

    def start(self, manifests: Manifests, ordinal: int) -> None:
        self._manifests = manifests
        stateful = stateful_set(manifests, replicas=ordinal >= REPLICA)
        template, (claim,) = stateful["spec"]["template"], stateful["spec"]["volumeClaimTemplates"]
        self.grace = template["spec"]["terminationGracePeriodSeconds"]
        network = self._schedule(_name(ordinal), template, stateful["spec"]["serviceName"])
        self.running[ordinal] = self._machine.run(
            network,
            template["spec"],
            command(template["spec"]),
            environment(manifests, stateful, ordinal % REPLICA, self._ip(ordinal)),
            self.log(ordinal),
            {claim["metadata"]["name"]: self.volume(ordinal)},
        )

    def start_all(self, manifests: Manifests, ordinals: Sequence[int]) -> None:
        """Start the pods concurrently, and wait until all are ready."""
        for ordinal in ordinals:
            self.start(manifests, ordinal)
        for ordinal in ordinals:
            self.ready(ordinal)

    def ready(self, ordinal: int) -> None:
        """Wait until the pod passes its probes, for as long as its startup probe allows."""
        (container,) = self._scheduled[_name(ordinal)].template["spec"]["containers"]
        timeout = container["startupProbe"]["failureThreshold"] * container["startupProbe"]["periodSeconds"]
        for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
            run_probe = partial(self._probe, ordinal, container[kind])
            eventually(run_probe, f"the {kind} of {_name(ordinal)}", timeout, interval=0.5)
        self._scheduled[_name(ordinal)].ready = True
        self._update_hosts_file()

    def _probe(self, ordinal: int, probe: dict[str, Any]) -> bool:
        """Run a probe once, from outside the pod."""
        assert self.running[ordinal].poll() is None, self.log(ordinal).read_text()
        host = self._ip(ordinal)
        grpc_probe = probe["grpc"]
        try:
            return serving(f"{host}:{grpc_probe['port']}", grpc_probe.get("service", ""), probe["timeoutSeconds"])
        except grpc.RpcError:
            return False

    def _ip(self, ordinal: int) -> str:
        return self._network.hosts[self._scheduled[_name(ordinal)].namespace]

    def end(self, ordinal: int) -> None:
        self._scheduled[_name(ordinal)].ready = False
        self._update_hosts_file()
        super().end(ordinal)
        self._remove(_name(ordinal))

    def kill(self, ordinal: int) -> None:
        super().kill(ordinal)
        self._remove(_name(ordinal))

    def do(self, manifests: Manifests, task: str) -> str:
        """Run the pod of a Job or of `helm test` to completion, and return its output."""
        pod = task_pod(manifests, task)
        return self.ask(command(pod["spec"]), pod)

    def ask(self, args: list[str], pod: dict[str, Any] | None = None) -> str:
        """Run a command in a client pod, and return its output."""
        with self.client(args, pod) as process:
            out, _ = process.communicate(timeout=5 * SECONDS)
        assert process.returncode == 0, self.client_errors()
        return out

    @contextmanager
    def client(self, args: list[str], pod: dict[str, Any] | None = None) -> Iterator[subprocess.Popen[str]]:
        """Run `args` in a pod until the block exits. The default is the pod of `helm test`."""
        pod = pod or task_pod(self._manifests, "test")
        name = f"client-{self._free[0]}"
        network = self._schedule(name, pod)
        variables = task_environment(pod["spec"], self.certificates.path)
        with self._machine.run(network, pod["spec"], args, variables, self.directory / "clients", {}) as process:
            try:
                yield process
            finally:
                process.kill()
                self._remove(name)

    def client_errors(self) -> str:
        """Return the standard error output of all client pods."""
        return (self.directory / "clients").read_text()

    # ---- names -----------------------------------------------------------------------------------------

    def _schedule(self, name: str, template: dict[str, Any], subdomain: str = "") -> list[str]:
        """Assign an address to a pod, and return the command prefix that enters its network namespace."""
        scheduled = self._scheduled[name] = ScheduledPod(self._free.popleft(), template, subdomain)
        self._update_hosts_file()
        return self._network.prefix(scheduled.namespace)

    def _remove(self, name: str) -> None:
        """Release the pod's address. It will be reused, but not by the next pod."""
        self._free.append(self._scheduled.pop(name).namespace)
        self._update_hosts_file()

    def _update_hosts_file(self) -> None:
        """Write the current endpoints of all services to the pods' /etc/hosts."""
        services = [value for (kind, _), value in self._manifests.items() if kind == "Service"]
        endpoints = []
        for service in services:
            spec, about = service["spec"], service["metadata"]
            addresses = [
                {"ip": self._network.hosts[pod.namespace]}
                | ({"hostname": name} if pod.subdomain == about["name"] else {})
                for name, pod in self._scheduled.items()
                if spec["selector"].items() <= pod.template["metadata"]["labels"].items()
                and (pod.ready or spec.get("publishNotReadyAddresses"))
            ]
            endpoints.append({"metadata": about, "subsets": [{"addresses": addresses}]})
        found = names(services, endpoints)
        # A pod's search path resolves the short name of a service.
        found |= {name.partition(".")[0]: hosts for name, hosts in found.items() if name.split(".")[2] == "svc"}
        lines = ["127.0.0.1 localhost", *(f"{host} {name}" for name, hosts in found.items() for host in hosts)]
        with self._machine.hosts.open("r+") as file:  # rewrite in place, because the file is bind-mounted
            file.write("\n".join([*lines, ""]))
            file.truncate()


def _name(ordinal: int) -> str:
    return f"{NAME}-replica-{ordinal - REPLICA}" if ordinal >= REPLICA else f"{NAME}-{ordinal}"
