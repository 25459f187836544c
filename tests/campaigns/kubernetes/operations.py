"""Checks of connecting, upgrading, scaling and drills. Each check leaves three ready voters."""

from __future__ import annotations

import re
import textwrap
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack

import yaml

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.images import NAME as IMAGE
from tests.campaigns.kubernetes.machine import eventually, resolve
from tests.campaigns.kubernetes.release import NAMESPACE, SMALL, Release, report

#: The longest wait for a commit that the manual promises during planned operations.
MAX_WAIT_SECONDS = 2.5
THREE_VOTERS = ["voter"] * 3


def check_connect(objects: Release) -> None:
    """The commands and the code in the release notes work, and so does every short service name."""
    notes = objects.sh(manual.span("helm get notes"))
    assert "private key" not in notes, "no Job mounts the nodes' key"
    commands, code, mount, laptop = map(textwrap.dedent, re.findall(r"(?:^    .*\n+)+", notes, re.MULTILINE)[:4])
    output = objects.sh(commands)
    assert "committed and read back" in output and "healthy" in output, output
    script = f"""{code}
for suffix in ("", "-write", "-read"):
    storage = ClientStorage(f"objects-raftstorage{{suffix}}:7441", tls="/tls")
    with ZODB.DB(storage).transaction() as connection:
        connection.root()["greeting"] = connection.root()["greeting"]
print(db.open().root()["greeting"])
"""
    (volume,) = yaml.safe_load(mount)["volumes"]
    assert "hello" in objects.run_pod(objects.application_pod(script, volume["secret"]["secretName"]))
    *copy, forward = laptop.strip().splitlines()
    objects.sh("\n".join(["mkdir -p laptop; cd laptop", *copy]))
    with objects.forward_port(forward):
        shell = "raftstorage shell localhost:7441 --tls laptop/certs/app --command 'print(root.greeting)'"
        assert "hello" in objects.sh(shell)


def check_dns_cache(objects: Release) -> None:
    """With a 30 s DNS cache, commits continue during an upgrade, and when pods are deleted in quick succession."""
    objects.machine.tag_image(IMAGE, "next")
    by_pod = ",".join(f"{objects.host(pod)}:7441" for pod in objects.pods())

    def outdated_names() -> list[str]:
        return [
            name for name, pod in objects.pods().items() if resolve(objects.host(name)) != pod["status"]["podIP"]
        ]

    def upgrade() -> None:
        objects.sh(manual.span("image.tag=TAG", TAG="next"))
        objects.wait_ready()

    def delete_followers_then_leader() -> None:
        leader = objects.leader()
        followers = sorted(objects.pods().keys() - {leader})
        # On a slow machine, the cached addresses expire before two pods have restarted. Then try with one pod.
        for pods in (followers, followers[:1], followers[:1]):
            objects.machine.restart_dns(cache_seconds=30)
            assert not outdated_names()  # this also fills the cache
            for pod in pods:
                objects.recreate_pod(pod)
                objects.wait_ready()
            if outdated := outdated_names():
                break
        assert outdated, "the cached addresses expired before the leader was deleted"
        report(f"deleting the leader while DNS is outdated for {', '.join(outdated)}")
        objects.recreate_pod(leader)

    for disturb in (upgrade, delete_followers_then_leader):
        objects.machine.restart_dns(cache_seconds=30)
        with ExitStack() as stack:
            routes = by_pod, objects.service(""), objects.service("-write")
            writers = [stack.enter_context(objects.writer(addresses)) for addresses in routes]
            opens = _time_opens(objects, stack.enter_context(ThreadPoolExecutor(1)).submit(disturb))
            # Verify the commits only when every writer has committed again, so that no wait is cut short.
            for writer in writers:
                count = len(writer.acknowledged)
                eventually(lambda: len(writer.acknowledged) > count + 1, "commits")  # noqa: B023
            report(f"{disturb.__name__}: {len(opens)} opens, the slowest in {max(opens):.2f} s")
        assert all(writer.gap < MAX_WAIT_SECONDS and not writer.errors for writer in writers)
        objects.machine.restart_dns(cache_seconds=0)
        objects.wait_ready()


def _time_opens(objects: Release, disturbance: Future[None]) -> list[float]:
    """Open the database repeatedly until the disturbance has ended, and return the durations."""
    durations: list[float] = []
    while True:
        began = time.monotonic()
        objects.open().close()
        durations.append(time.monotonic() - began)
        try:
            disturbance.result(timeout=0.3)
        except TimeoutError:
            continue
        return durations


def check_scale(objects: Release) -> None:
    """Scale to five voters and back, by rollback and by upgrade. The scale guard refuses `kubectl scale`."""
    scale = "kubectl scale statefulset objects-raftstorage --replicas"
    delete_claims = "kubectl delete pvc data-objects-raftstorage-3 data-objects-raftstorage-4"
    with objects.writer():
        objects.upgrade("--set scaleGuard.enabled=true")
        revision = objects.sh(manual.span("helm history")).strip().splitlines()[-1].split()[0]
        objects.sh(manual.block("replicaCount=5"))
        objects.wait_ready(5)
        assert objects.roles() == ["voter"] * 5
        assert "could lose the quorum" in objects.sh(f"{scale}=2", fails=True)
        objects.sh(manual.span("helm rollback", REVISION=revision))
        objects.wait_ready(3)
        assert objects.roles() == THREE_VOTERS
        objects.sh(f"{delete_claims}; {scale}=5")
        objects.wait_ready(5)
        shrink = "helm upgrade objects helm/raftstorage --reset-then-reuse-values --set replicaCount=3"
        assert 'conflict with "kubectl" with subresource "scale"' in objects.sh(shrink, fails=True)
        objects.sh(f"{shrink} {manual.span('--force-conflicts')}")
        objects.wait_ready(3)
    assert objects.roles() == THREE_VOTERS
    objects.sh(delete_claims)


def check_read_replicas(objects: Release) -> None:
    """Read replicas join without a vote, serve reads, and are removed from the cluster again."""
    objects.upgrade(f"--set {manual.span('readReplicas.count=')}")
    objects.wait_ready(5)
    assert objects.roles() == ["learner"] * 2 + THREE_VOTERS
    replicas = [pod for pod in objects.pods() if "replica" in pod]

    def all_serve_reads() -> bool:
        with objects.root(addresses=objects.service("-read"), read_only=True) as root:
            assert root["greeting"] == "hello"
        return all(objects.metric(pod, "raftstorage_node_loads_total") for pod in replicas)

    eventually(all_serve_reads, "reads from both replicas")
    objects.upgrade("--set readReplicas.count=0")
    objects.wait_ready(3)
    assert objects.roles() == THREE_VOTERS


def check_replace_volume(objects: Release) -> None:
    """A pod that lost its volume joins again, and the disruption budget refuses a second eviction meanwhile."""
    claim = f"{NAMESPACE}/persistentvolumeclaims/data-objects-raftstorage-1"
    uid = objects.api.call("GET", claim)["metadata"]["uid"]
    with objects.writer():
        objects.sh(manual.block("--wait=false", POD="objects-raftstorage-1"))
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "objects-raftstorage-0"}}
        assert objects.api.status("POST", f"{NAMESPACE}/pods/objects-raftstorage-0/eviction", eviction) == 429
        objects.wait_ready()
    assert objects.api.call("GET", claim)["metadata"]["uid"] != uid
    assert objects.roles() == THREE_VOTERS


def check_resize(objects: Release) -> None:
    """The manual's steps are accepted and keep the pods running. The local volumes themselves cannot grow."""
    uids = {pod["metadata"]["uid"] for pod in objects.pods().values()}
    objects.sh(manual.block("kubectl patch pvc"))
    objects.wait_ready()
    assert {pod["metadata"]["uid"] for pod in objects.pods().values()} == uids


def check_drill(objects: Release) -> None:
    """`kill-leader` really crashes every voter, and `lose-disk` replaces a volume."""
    objects.upgrade(f"--set {manual.span('drill.enabled')}")
    # The kubelet delays every restart but a pod's first, and the drill then replaces the pod with its `lastState`.
    for name, pod in objects.pods().items():
        if restarts := pod["status"]["containerStatuses"][0]["restartCount"]:
            report(f"replacing {name}, which an earlier check has left with {restarts} restarts")
            objects.recreate_pod(name)
            objects.wait_ready()
    objects.sh(manual.block("kubectl create job drill"))
    log = objects.job_log("drill")
    for line in re.findall(r"^kill-leader \d.*", log, re.MULTILINE):
        report(line)
    kills = Counter(re.findall(r"^kill-leader \d: (\S+) killed \(SIGKILL\)", log, re.MULTILINE))
    assert sorted(kills.values()) == [1, 2, 2], "with three kills, a new pod would be reported as crash looping"
    # The drill replaces a pod whose restart is delayed, but it kills one of the three pods only once.
    restarted = {name: pod["status"]["containerStatuses"][0]["lastState"] for name, pod in objects.pods().items()}
    restarted = {name: state["terminated"] for name, state in restarted.items() if state}
    assert {state["exitCode"] for state in restarted.values()} == {137}, restarted
    for name in restarted:
        last_log = objects.sh(f"kubectl logs --previous {name}")
        assert '"serving"' in last_log and '"stopping"' not in last_log, last_log

    objects.upgrade("--set drill.name=lose-disk")
    assert "killed (SIGKILL), its disk lost" in objects.run_drill_once("--times=1")
    objects.upgrade("--set drill.enabled=false")
    assert objects.roles() == THREE_VOTERS


def check_certificate(objects: Release) -> None:
    """Nodes name the host that their certificate lacks, and start once the manual's command has renewed it."""
    release = Release(objects.machine, "misfit")
    release.issue_certificate("--fullname another")
    release.sh(f"helm install misfit helm/raftstorage {SMALL} --set tls.secretName=misfit-tls")
    expected = f"certificate is not valid for its host name {release.host('misfit-raftstorage-0')}"
    eventually(lambda: expected in release.status(), "status to report the certificate")
    report(release.status())
    assert expected in release.sh("kubectl logs misfit-raftstorage-0")
    release.renew_certificates()
    release.wait_ready()
    assert release.status().startswith("healthy")
    release.uninstall()


def check_reinstall(objects: Release) -> None:
    """Install as the manual does, with Helm 3. The data and the certificates survive an uninstall."""
    plain = Release(objects.machine, "plain")

    def sh(commands: str) -> str:
        return plain.sh(commands.replace("objects", "plain").replace("helm ", "helm3 "))

    install, test = manual.block("helm test objects").splitlines()[1:]
    assert "the database is still empty" in sh(f"{install} {SMALL}; {test}")
    shell = "kubectl exec objects-raftstorage-0 -- raftstorage shell localhost:7441 --command"
    sh(f"{shell} 'root.answer = 42; transaction.commit()'")
    certificate = plain.fetch_tls()
    sh(f"{manual.span('helm uninstall')}; {manual.span('kubectl delete pod objects')}")
    eventually(lambda: not plain.pods(), "all pods to terminate")
    assert not plain.sh("kubectl get all -l app.kubernetes.io/instance=plain -o name")
    sh(f"{install} {SMALL}")
    with plain.root(tls=certificate) as root:
        assert root["answer"] == 42
    plain.uninstall()
