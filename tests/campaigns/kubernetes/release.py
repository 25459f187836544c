"""A Helm release in the test cluster, managed from a shell as an operator would."""

from __future__ import annotations

import base64
import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
import threading
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ZODB
from raftstorage.client import ClientStorage

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.api import Object
from tests.campaigns.kubernetes.images import NAME as IMAGE
from tests.campaigns.kubernetes.machine import DOMAIN, SECONDS, Machine, eventually
from tests.campaigns.kubernetes.writer import Writer

NAMESPACE = "/api/v1/namespaces/default"
#: Lets all pods fit on a machine with two cores.
SMALL = "--set resources.requests.cpu=50m"
REUSE = "--reset-then-reuse-values"
_CERTIFICATES_LOCK = threading.Lock()


class Release:
    """The release `name`. The commands of each namespace run in a directory with a copy of the chart."""

    def __init__(self, machine: Machine, name: str, namespace: str = "default") -> None:
        self.machine, self.api = machine, machine.api
        self.name, self.fullname = name, f"{name}-raftstorage"
        self.namespace = namespace
        self.directory = machine.directory / f"home-{namespace}"

    def prepare_namespace(self) -> None:
        """Create the namespace with Pod Security `restricted`, and a directory for its commands."""
        shutil.copytree(manual.ROOT / "helm", self.directory / "helm")
        (self.directory / ".kube").mkdir()
        self.api.kubeconfig(self.directory / ".kube" / "config")
        self.api.status("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace}})
        account = f"{self._path}/serviceaccounts/default"
        eventually(lambda: self.api.status("GET", account) == 200, "the default service account")
        self.sh(f"kubectl config set-context --current --namespace {self.namespace}")
        self.sh(f"kubectl label namespace {self.namespace} pod-security.kubernetes.io/enforce=restricted")

    @property
    def _path(self) -> str:
        return f"/api/v1/namespaces/{self.namespace}"

    @property
    def _environment(self) -> dict[str, str]:
        return {"PATH": os.environ["PATH"], "HOME": str(self.directory)}

    # ---- commands --------------------------------------------------------------------------------------

    def sh(self, script: str, *, stdin: str | int = "", fails: bool = False) -> str:
        """Run a shell script, and return its output. It must succeed or, with `fails`, fail.

        `stdin` is the input, or a file descriptor.
        """
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=self.directory,
            env=self._environment,
            input=stdin if isinstance(stdin, str) else None,
            stdin=None if isinstance(stdin, str) else stdin,
            capture_output=True,
            text=True,
            timeout=2 * SECONDS,
        )
        assert bool(done.returncode) == fails, (
            f"{script}\nexit status {done.returncode}\n{done.stdout}{done.stderr}"
        )
        return done.stderr if fails else done.stdout

    @contextmanager
    def forward_port(self, command: str) -> Iterator[None]:
        """Run a `kubectl port-forward` command during the `with` block, as in a second terminal."""
        log = self.directory / f"forward-{secrets.token_hex(4)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                shlex.split(command), env=self._environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        try:
            eventually(lambda: "Forwarding" in log.read_text() or process.poll() is not None, command)
            yield
            assert process.poll() is None, f"{command} has exited: {log.read_text()[-2000:]}"
        finally:
            process.terminate()
            process.wait()

    def install(self, options: str = "", *, values: Object | None = None, voters: int = 3) -> None:
        """Install the release with the chart's default certificates."""
        options = f"{SMALL} --set replicaCount={voters} {options}"
        self.sh(f"helm install {self.name} helm/raftstorage {options} -f -", stdin=json.dumps(values or {}))
        self.wait_ready(voters)

    def copy_secrets(self) -> Path:
        """Run the manual's commands in a directory of this release, and return the new directory `certs`."""
        commands = manual.block("go-template").replace("objects", self.name)
        self.sh(f"mkdir -p laptop-{self.name}; cd laptop-{self.name}; {commands}")
        return self.directory / f"laptop-{self.name}" / "certs"

    def fetch_tls(self, name: str = "app") -> str:
        """Return a TLS directory with the certificate `app` or `admin`, or else with the user's own."""
        if self.api.status("GET", f"{self._path}/secrets/{self.name}-tls") == 200:
            return str(self.directory / "certs" / "operator")
        directory = self.directory / f"tls-{secrets.token_hex(4)}"
        directory.mkdir()
        secret = self.api.call("GET", f"{self._path}/secrets/{self.fullname}-{name}-tls")
        for file, text in secret["data"].items():
            (directory / file).write_bytes(base64.b64decode(text))
        return str(directory)

    def issue_certificate(self, options: str = "") -> None:
        """Create the nodes' secret for `tls.secretName`, unless an earlier release of this name has left it."""
        if self.api.status("GET", f"{self._path}/secrets/{self.name}-tls") == 404:
            self.renew_certificates(options)

    def renew_certificates(self, options: str = "") -> None:
        """Run the manual's command. Releases take turns, because they share some of the secrets."""
        command = manual.block("--databases shop,blog", NAMESPACE=self.namespace).replace("objects", self.name)
        with _CERTIFICATES_LOCK:
            self.sh(command.replace(" | ", f" {options} | "))

    def upgrade(
        self, options: str = "", *, values: Object | None = None, reuse: str = REUSE, fails: bool = False
    ) -> str:
        command = f"helm upgrade {self.name} helm/raftstorage {reuse} {options} -f -"
        return self.sh(command, stdin=json.dumps(values or {}), fails=fails)

    def uninstall(self) -> None:
        self.sh(f"helm uninstall {self.name} --ignore-not-found")

    def delete_with_volumes(self) -> None:
        self.uninstall()
        self.sh(f"kubectl delete pod,pvc -l app.kubernetes.io/instance={self.name}")

    def test(self) -> str:
        return self.sh(f"helm test {self.name} --logs")

    def raftstorage(self, arguments: str) -> str:
        """Run a command in the first pod."""
        return self.sh(f"kubectl exec {self.fullname}-0 -- raftstorage {arguments} --cluster localhost:7441")

    def status(self) -> str:
        """Return the output of `status` in the first pod, whatever its exit code is."""
        return self.sh(f"kubectl exec {self.fullname}-0 -- raftstorage status localhost:7441 2>&1 || true")

    def toolbox(self, command: str) -> str:
        """Type a command into the manual's shell, and return the output. The command must succeed."""
        shell = manual.block("kubectl run toolbox").replace("run toolbox", f"run toolbox-{self.name}")
        keyboard, terminal = os.openpty()
        try:
            os.write(keyboard, f"{command}; exit\n".replace("objects", self.name).encode())
            return self.sh(shell.replace("objects", self.name), stdin=terminal)
        finally:
            os.close(keyboard)
            os.close(terminal)

    def run_pod(self, manifest: Object) -> str:
        """Create a pod, and return its log. See `pod_log`."""
        self.sh("kubectl apply -f -", stdin=json.dumps(manifest))
        return self.pod_log(manifest["metadata"]["name"])

    def pod_log(self, name: str) -> str:
        """Wait for a pod to end, and return its log. The pod must succeed, and is then deleted."""

        def final_phase() -> str:
            phase = self.api.call("GET", f"{self._path}/pods/{name}")["status"]["phase"]
            return phase if phase in ("Succeeded", "Failed") else ""

        phase = eventually(final_phase, f"pod {name} to finish")
        state = self.sh(f"kubectl get pod {name} -o jsonpath='{{.status.containerStatuses[0].state}}'")
        log = self.sh(f"kubectl logs {name}; kubectl delete pod {name}")
        assert phase == "Succeeded", f"{log}{state}"
        return log

    def job_result(self, name: str) -> str:
        """Wait for a Job to end, and return "Complete" or the reason of its failure."""

        def result() -> str:
            status = self.api.call("GET", f"/apis/batch/v1/namespaces/{self.namespace}/jobs/{name}")["status"]
            conditions = {each["type"]: each for each in status.get("conditions", [])}
            return "Complete" if "Complete" in conditions else conditions.get("Failed", {}).get("reason", "")

        return str(eventually(result, f"job {name} to finish"))

    def job_log(self, name: str) -> str:
        """Return the log of a Job, which must succeed. The Job is then deleted."""
        result = self.job_result(name)
        log = self.sh(f"kubectl logs job/{name}; kubectl delete job {name}")
        assert result == "Complete", log
        return log

    def run_drill_once(self, option: str) -> str:
        """Run the drill's Job with an option that limits it to one fault, and return its log."""
        create = (
            f"kubectl create job drill-{self.name} --from=cronjob/{self.fullname}-drill --dry-run=client -o json"
        )
        job = json.loads(self.sh(create))
        job["spec"]["template"]["spec"]["containers"][0]["args"] += [option, "--writers=1"]
        self.api.call("POST", f"/apis/batch/v1/namespaces/{self.namespace}/jobs", job)
        return self.job_log(f"drill-{self.name}")

    # ---- state -----------------------------------------------------------------------------------------

    def pods(self) -> dict[str, Object]:
        """Return the pods of the voters and read replicas by name."""
        found = self.api.items(f"{self._path}/pods?labelSelector=raftstorage/cluster%3D{self.fullname}")
        return {each["metadata"]["name"]: each for each in found}

    def machines(self, selector: str) -> dict[str, str]:
        """Return the machine of each pod that the label selector matches, or "" if it has none yet."""
        found = self.api.items(f"{self._path}/pods?labelSelector={urllib.parse.quote(selector)}")
        return {each["metadata"]["name"]: each["spec"].get("nodeName", "") for each in found}

    def wait_ready(self, count: int = 3) -> None:
        """Wait until the rollout has ended, and the release has exactly `count` nodes, all of them ready."""
        selector = f"labelSelector=app.kubernetes.io/instance%3D{self.name}"
        sets = f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets?{selector}"

        def is_rolled_out() -> bool:
            pods = self.pods().values()
            return (
                len(pods) == count
                and all(map(is_ready, pods))
                and all(
                    each["status"].get("observedGeneration") == each["metadata"]["generation"]
                    and each["status"].get("updatedReplicas") == each["spec"]["replicas"]
                    for each in self.api.items(sets)
                )
            )

        eventually(is_rolled_out, f"{count} ready pods of {self.name}")

    def recreate_pod(self, name: str) -> None:
        """Delete a pod, and wait until its replacement exists."""
        uid = self.pods()[name]["metadata"]["uid"]
        self.api.call("DELETE", f"{self._path}/pods/{name}")
        eventually(lambda: name in (pods := self.pods()) and pods[name]["metadata"]["uid"] != uid, f"a new {name}")

    def roles(self) -> list[str]:
        """Return the sorted roles of the members."""
        return sorted(each["role"] for each in json.loads(self.raftstorage("member list --json"))["members"])

    def metrics(self, pod: str) -> str:
        """Return a pod's metrics page."""
        return fetch(f"http://{self.pods()[pod]['status']['podIP']}:9441/metrics")

    def metric(self, pod: str, series: str) -> float:
        """Return the sum of a pod's samples that start with `series`."""
        return sum(map(float, re.findall(rf"^{re.escape(series)}\S* (\S+)$", self.metrics(pod), re.MULTILINE)))

    def leader(self) -> str:
        """Return the name of the leader's pod."""
        series = 'raftstorage_node_role{role="leader"}'
        return str(eventually(lambda: [pod for pod in self.pods() if self.metric(pod, series)], "a leader")[0])

    # ---- applications ----------------------------------------------------------------------------------

    def service(self, suffix: str = "-write") -> str:
        return f"{self.fullname}{suffix}.{self.namespace}.svc.{DOMAIN}:7441"

    def host(self, pod: str) -> str:
        return f"{pod}.{self.fullname}-peers.{self.namespace}.svc.{DOMAIN}"

    def open(self, addresses: str = "", **options: Any) -> ZODB.DB:
        """Open the database from this process, with a writer's certificate for all databases."""
        if "tls" not in options:
            options["tls"] = self.fetch_tls()
        return ZODB.DB(ClientStorage(addresses or self.service(), **options))

    @contextmanager
    def root(self, **options: Any) -> Iterator[Any]:
        """Yield the database's root object in a transaction."""
        db = self.open(**options)
        try:
            with db.transaction() as connection:
                yield connection.root()
        finally:
            db.close()

    @contextmanager
    def writer(self, addresses: str = "", **options: Any) -> Iterator[Writer]:
        """Keep committing during the `with` block, and print the result."""
        with Writer(lambda: self.open(addresses, **options), f"numbers {addresses}") as writer:
            yield writer
        report(writer)

    def application_pod(self, script: str, secret: str) -> Object:
        """Return a pod that runs a Python script, with the certificate in `secret` at /tls."""
        container = {
            "name": "application",
            "image": IMAGE,
            "command": ["python", "-c", script],
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": "tls", "mountPath": "/tls"}],
        }
        spec = {
            "restartPolicy": "Never",
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [container],
            "volumes": [{"name": "tls", "secret": {"secretName": secret}}],
        }
        return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"application-{self.name}"}, "spec": spec}


def fetch(request: str | urllib.request.Request, seconds: float = SECONDS) -> str:
    """Return the body of an HTTP response. Proxy variables are ignored."""
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=seconds) as response:
        return str(response.read().decode())


def report(text: object) -> None:
    """Print a result of the current check. Each check runs in a thread that has the check's name."""
    print(f"{threading.current_thread().name}: {text}\n", end="", flush=True)


def is_ready(pod: Object) -> bool:
    conditions = pod["status"].get("conditions", [])
    ready = any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)
    return ready and "deletionTimestamp" not in pod["metadata"]
