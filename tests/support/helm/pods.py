"""Runs the chart's pods as local processes, with the commands from the rendered StatefulSet.

Loopback ports replace pod names, and directories replace volumes. The container's script runs with a fake `python`
that prints its arguments, and the node is then forked with those arguments.
"""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Any

from raftstorage.ops.admin import members
from raftstorage.ops.certificates.authority import Authority
from raftstorage.ops.certificates.kubernetes import list_node_hosts
from raftstorage.ops.local import free_ports
from raftstorage.proto.auth import roles_from_uris

from tests.support.commands import ForkedProcess, install_forking_command
from tests.support.helm.charts import (
    PLAINTEXT,
    Manifests,
    environment,
    mounted,
    parse,
    pods_of,
    stateful_set,
    task_environment,
    template,
)
from tests.support.membership import SECONDS, eventually

NAME = "demo-raftstorage"
MAX_VOTERS = 7
#: The ordinal of the first read replica, which follows all possible voter ordinals.
REPLICA = MAX_VOTERS
MEMBER = re.compile(rf"{NAME}(-replica)?-(\d+)\.{NAME}-(?:peers|replicas)\.db\.svc\.cluster\.local:7441")
SERVICE = re.compile(rf"{NAME}-(write|read)\.db\.svc\.cluster\.local:7441")
PRINT_ARGUMENTS = """#!/bin/sh
printf '%s\\0' "$@"
"""


class Pods:
    """The pods of a release, by ordinal.

    The pods listen on `ports`. `names` are the ports that replace their DNS names, and differ only behind a proxy.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ports = free_ports(MAX_VOTERS + 16)
        self.names = self.ports
        self.probed = free_ports(MAX_VOTERS + 16)
        self.certificates = Authority(directory / "certificates")
        self.running: dict[int, ForkedProcess | subprocess.Popen[str]] = {}
        self.grace = SECONDS
        self._programs = directory / "bin"
        self._programs.mkdir()
        python = self._programs / "python"
        python.write_text(PRINT_ARGUMENTS)
        python.chmod(0o755)

    def addresses(self, count: int) -> list[str]:
        return [self.address(ordinal) for ordinal in range(count)]

    def volume(self, ordinal: int) -> Path:
        return self.directory / f"volume-{ordinal}"

    def log(self, ordinal: int) -> Path:
        return self.directory / f"log-{ordinal}"

    def certify(self, manifests: Manifests) -> dict[str, Path]:
        """Issue the certificates that the chart requests from cert-manager. Return their directories by role."""
        self.certificates.create_authority(1)
        made = {}
        for spec in [value["spec"] for (kind, _), value in manifests.items() if kind == "Certificate"]:
            (role,) = roles_from_uris(spec["uris"])
            hosts = [*spec.get("dnsNames", []), *spec.get("ipAddresses", [])]
            self.certificates.issue(spec["secretName"], roles=[role], hosts=hosts)
            made[role] = self.certificates.path / spec["secretName"]
        return made

    def generate_certificates(self, manifests: Manifests) -> None:
        """Issue the certificates that the chart's Job asks for. This is a mock of that Job."""
        self.certificates.create_authority(1)
        for word in command(task_pod(manifests, "certs")["spec"]):
            if word.startswith(f"{NAME}-"):
                secret, _, role = word.partition("=")
                hosts = list_node_hosts("demo", "db", "cluster.local") if role == "peer" else []
                self.certificates.issue(secret, roles=[role], hosts=hosts)

    def localize(self, args: list[str], pod: dict[str, Any]) -> list[str]:
        """Replace pod names in `args` with local addresses, and Secret mount paths with local directories."""
        secrets = mounted(pod)

        def ours(word: str) -> str:
            for at, name in secrets.items():
                word = word.replace(f"={at}", f"={self.certificates.path / name}")
            word = MEMBER.sub(lambda found: self.address(int(found[2]) + REPLICA * bool(found[1])), word)
            # A service resolves to the last running pod, or to the last voter for the write service.
            return SERVICE.sub(
                lambda found: self.address(max(i for i in self.running if found[1] == "read" or i < REPLICA)), word
            )

        return [ours(word) for word in args]

    def address(self, ordinal: int) -> str:
        return f"127.0.0.1:{self.names[ordinal]}"

    def start(self, manifests: Manifests, ordinal: int) -> None:
        """Start the pod's container. Call `serves` to wait until it is ready."""
        stateful = stateful_set(manifests, replicas=ordinal >= REPLICA)
        pod = stateful["spec"]["template"]["spec"]
        variables = {"PATH": f"{self._programs}:/usr/bin:/bin"}
        variables |= environment(manifests, stateful, ordinal % REPLICA)
        result = subprocess.run(command(pod), env=variables, capture_output=True, check=True)
        option, program, *args = result.stdout.decode().split("\0")[:-1]
        assert option == "-m"
        paths = {
            "0.0.0.0:7441": f"127.0.0.1:{self.ports[ordinal]}",
            "0.0.0.0:9441": "127.0.0.1:0",
            "0.0.0.0:8441": f"127.0.0.1:{self.probed[ordinal]}",
            "/data/": f"{self.volume(ordinal)}/",
        }
        for pod_path, ours in paths.items():
            args = [word.replace(pod_path, ours) for word in args]
        self.volume(ordinal).mkdir(exist_ok=True)
        self.running[ordinal] = ForkedProcess(program, self.localize(args, pod), self.log(ordinal))

    def install(self, helm: str, three: Manifests | None = None) -> Manifests:
        """Bootstrap a cluster of three voters, and return its manifests."""
        three = three or parse(template(helm, PLAINTEXT))
        for ordinal in range(3):
            self.start(three, ordinal)
        assert [self.serves(ordinal) for ordinal in range(3)] == [1, 2, 3]
        self.voters(3)
        return three

    def do(self, manifests: Manifests, task: str) -> str:
        """Run the pod of a Job or of `helm test` to completion, and return its output."""
        pod = task_pod(manifests, task)["spec"]
        assignments = [f"{name}={value}" for name, value in task_environment(pod, self.certificates.path).items()]
        variables = dict(each.split("=", 1) for each in self.localize(assignments, pod))
        variables["PATH"] = install_forking_command(self.directory / "commands")
        args = self.localize(command(pod), pod)
        done = subprocess.run(
            args, env=variables, cwd=self.directory, capture_output=True, text=True, timeout=5 * SECONDS
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def serves(self, ordinal: int) -> int:
        """Wait until the pod's node is ready, and return its node id."""
        pod = self.running[ordinal]
        line = pod.stdout.readline() if pod.stdout else ""
        assert line, self.log(ordinal).read_text()
        return int(json.loads(line)["node_id"])

    def end(self, ordinal: int) -> None:
        """Terminate the pod gracefully, as Kubernetes does."""
        pod = self.running.pop(ordinal)
        pod.terminate()
        pod.communicate(timeout=self.grace)
        assert pod.returncode == 0, self.log(ordinal).read_text()

    def kill(self, ordinal: int) -> None:
        pod = self.running.pop(ordinal)
        pod.kill()
        pod.communicate()

    def close(self) -> None:
        for ordinal in list(self.running):
            self.kill(ordinal)

    def voters(self, count: int, learners: int = 0) -> dict[int, str]:
        """Wait for exactly `count` voters and `learners` learners. Return the voters' addresses by node id."""

        def all_vote() -> dict[int, str]:
            reply = members.list_members(self.addresses(3), SECONDS)
            by_role = {
                role: [each for each in reply.members if each.role == role] for role in ("voter", "learner")
            }
            is_complete = all(each.instance for each in reply.members) and not reply.joint
            is_complete = is_complete and (len(by_role["voter"]), len(by_role["learner"])) == (count, learners)
            return {each.node_id: each.address for each in by_role["voter"]} if is_complete else {}

        found: dict[int, str] = eventually(all_vote, f"{count} voters and {learners} learners")
        return found


def task_pod(manifests: Manifests, task: str) -> dict[str, Any]:
    (found,) = (pod for (_, name), pod in pods_of(manifests).items() if name == f"{NAME}-{task}")
    return found


def command(pod: dict[str, Any]) -> list[str]:
    """Return a pod's command. A task's namespace check is left out: `test_helm_copies` runs it."""
    (container,) = pod["containers"]
    args: list[str] = container["command"] + container["args"]
    return args[4:] if args[2].endswith('exec "$@"\n') else args


def values(**given: int) -> list[str]:
    return [f"{name}={value}" for name, value in given.items()]
