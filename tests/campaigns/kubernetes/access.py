"""Checks of the chart's default TLS: strangers, the steps from plaintext, omitted values and renewals."""

from __future__ import annotations

import base64
import json
import ssl
from datetime import UTC, datetime, timedelta

import pytest
from raftstorage.client import AccessDenied
from raftstorage.ops.certificates import x509

from tests.campaigns.kubernetes import images, manual
from tests.campaigns.kubernetes.machine import eventually
from tests.campaigns.kubernetes.release import NAMESPACE, SMALL, Release, report

STRANGER = """
import subprocess
cluster = "objects-raftstorage-write:7441"
for words in (
    ["shell", cluster, "-c", "root['a'] = 1; transaction.commit()"],
    ["export", "/dev/shm/Data.fs", "--cluster", cluster],
    ["pack", "--days=0", "--cluster", cluster],
    ["database", "create", "taken", "--cluster", cluster],
):
    done = subprocess.run(["raftstorage", *words], capture_output=True, text=True)
    assert done.returncode and "TLS" in done.stderr, done
print("refused")
"""
#: Commits until its pod is deleted, and exits if a commit fails.
APPLICATION = """
import time, ZODB
from raftstorage.client import ClientStorage

db = ZODB.DB(ClientStorage("ADDRESS", tls="/tls"))
while True:
    with db.transaction() as connection:
        connection.root()["pod"] = time.time()
    print("committed", flush=True)
    time.sleep(0.5)
"""


def check_stranger(objects: Release) -> None:
    """A pod without a certificate can do nothing, and the Job's account reaches no other Secret."""
    assert "refused" in objects.run_pod(objects.application_pod(STRANGER, "encryption"))
    as_job = f"kubectl --as system:serviceaccount:default:{objects.fullname}-certs"
    objects.sh(f"{as_job} get secret {objects.fullname}-ca")
    for words in ("get secrets", "get secret encryption", "create secret generic other"):
        assert "forbidden" in objects.sh(f"{as_job} {words}", fails=True)


def check_plaintext(objects: Release, voters: int = 3) -> None:
    """A plaintext release of the previous version gets TLS by the printed steps, and no commit fails."""
    release = Release(objects.machine, f"open{voters}")
    chart = images.extract_previous(release.directory / f"previous-{release.name}") / "helm" / "raftstorage"
    values = f"--set image.tag={images.PREVIOUS_TAG},replicaCount={voters}"
    release.sh(f"helm install {release.name} {chart} {SMALL} {values} --set insecure=true,tls.generate=false")
    release.wait_ready(voters)
    with release.writer(tls="") as plain:
        before = list_containers(release)
        for reuse in ("", "--reuse-values", "--reset-then-reuse-values"):
            options = "--set image.tag=,insecure=false,tls.generate=true" if reuse else "--set image.tag="
            assert "1. Upgrade with --set insecure=true" in release.upgrade(options, reuse=reuse, fails=True)
        assert "To enable TLS" in _run_rendered_check(release, voters)
        first_step = "--set insecure=true,tls.generate=true,image.tag="
        # The Job cannot run, because no machine matches.
        release.upgrade(
            f"{first_step} --set nodeSelector.machine=none,spreadVoters=false --timeout 15s", fails=True
        )
        assert list_containers(release) == before, "a refused upgrade has restarted a node"

        release.upgrade(first_step, reuse="--reuse-values")
        release.wait_ready(voters)
        _wait_for_commit(plain.acknowledged)
        assert "still connect" in release.upgrade("--set insecure=false", fails=True)
    with release.writer() as secure:
        assert "without TLS" in release.status()
        release.upgrade("--set insecure=false")
        release.wait_ready(voters)
        _wait_for_commit(secure.acknowledged)
    assert not plain.errors and not secure.errors
    with pytest.raises(AccessDenied):
        release.open(tls="")
    release.delete_with_volumes()


def check_single_plaintext_voter(objects: Release) -> None:
    """Like `plaintext`, with one voter."""
    check_plaintext(objects, voters=1)


def _run_rendered_check(release: Release, voters: int) -> str:
    """Run the hook that a GitOps tool would render without `lookup`. It must fail. Returns its log."""
    render = f"helm template {release.name} helm/raftstorage --set replicaCount={voters}"
    release.sh(f"{render} -s templates/upgrade-checks.yaml | kubectl create -f -")
    job = f"{release.fullname}-check"
    assert release.job_result(job) != "Complete"
    return release.sh(f"kubectl logs job/{job}; kubectl delete job {job}")


def _wait_for_commit(acknowledged: list[int]) -> None:
    count = len(acknowledged)
    eventually(lambda: len(acknowledged) > count + 1, "commits")


def list_containers(release: Release) -> dict[str, str]:
    return {name: pod["status"]["containerStatuses"][0]["containerID"] for name, pod in release.pods().items()}


def check_omitted_values(objects: Release) -> None:
    """An upgrade without the old values neither replaces the certificates, nor drops the backup."""
    release = Release(objects.machine, "forgetful")
    release.issue_certificate()
    backup = "--set backup.to=s3://unused,backup.schedule=@yearly"
    release.install(f"--set tls.secretName=forgetful-tls {backup}", voters=1)
    same = f"{SMALL} --set replicaCount=1"
    assert "neither tls.secretName" in release.upgrade(same, reuse="", fails=True)
    same += ",tls.secretName=forgetful-tls"
    assert "backup.expected=false" in release.upgrade(same, reuse="", fails=True)
    release.upgrade(f"{same},backup.expected=false", reuse="")
    release.delete_with_volumes()


def check_renewal(objects: Release) -> None:
    """Old certificates are renewed, one is revoked and the CA is replaced, while nothing restarts."""
    release = Release(objects.machine, "renewed")
    release.install(voters=1)
    before = list_containers(release)
    application = release.application_pod(
        APPLICATION.replace("ADDRESS", release.service()), f"{release.fullname}-app-tls"
    )
    release.sh("kubectl apply -f -", stdin=json.dumps(application))
    pod = application["metadata"]["name"]

    def wait_for_pods() -> None:
        """Make the kubelet update the volumes now, instead of waiting two minutes, and wait for a commit."""
        for name, secret in ((pod, "app"), (f"{release.fullname}-0", "node")):
            files = _read_secret(release, f"{secret}-tls")
            expected = (files["ca.crt"] + files["tls.crt"]).decode()
            poke = f"kubectl annotate pod {name} --overwrite poked=$RANDOM >/dev/null"
            read = f"{poke}; kubectl exec {name} -- cat /tls/ca.crt /tls/tls.crt || true"
            eventually(lambda: release.sh(read) == expected, f"{name} to see its Secret", interval=2)  # noqa: B023
        eventually(lambda: _fetch_served(release) == files["tls.crt"].decode(), "the node to load its certificate")
        count = release.sh(f"kubectl logs {pod}").count("committed")
        eventually(lambda: release.sh(f"kubectl logs {pod}").count("committed") > count + 8, "commits", interval=2)

    aged = _age_node_certificate(release)
    wait_for_pods()
    release.sh(f"kubectl create job renew --from=cronjob/{release.fullname}-certs")
    report(release.job_log("renew").strip())
    assert _read_secret(release, "node-tls")["tls.crt"] != aged
    wait_for_pods()

    stolen = release.open(tls=release.fetch_tls("admin"), wait_timeout=5)
    for step in ("add", "switch", "withdraw"):
        release.sh(manual.block("raftstorage/replace", STEP=step).replace("objects", release.name))
        wait_for_pods()
    with pytest.raises(Exception, match=r"CA|certificate"), stolen.transaction() as connection:
        connection.root()["stolen"] = True
    stolen.close()
    report(f"{release.sh(f'kubectl logs {pod}').count('committed')} commits, none failed")
    release.sh(f"kubectl delete pod {pod} --grace-period=1")

    copy = release.fetch_tls()
    release.sh(manual.block("raftstorage/revoke").replace("objects", release.name))
    node = f"{release.fullname}-0"
    has_list = f"kubectl annotate pod {node} --overwrite poked=$RANDOM; kubectl exec {node} -- ls /tls"
    eventually(lambda: "ca.crl" in release.sh(has_list), "the revocation list", interval=2)
    with pytest.raises(AccessDenied, match="revoked"):
        release.open(tls=copy)
    release.open().close()
    assert list_containers(release) == before
    release.delete_with_volumes()


def _read_secret(release: Release, suffix: str) -> dict[str, bytes]:
    data = release.api.call("GET", f"{NAMESPACE}/secrets/{release.fullname}-{suffix}")["data"]
    return {file: base64.b64decode(text) for file, text in data.items()}


def _age_node_certificate(release: Release) -> bytes:
    """Replace the nodes' certificate with one that was issued three years ago, and return it."""
    authority = _read_secret(release, "ca")
    signer = x509.CertificateAndKey(authority["ca.crt"], authority["ca.key"])
    old = x509.parse_certificate(_read_secret(release, "node-tls")["tls.crt"])
    issued_at = datetime.now(UTC) - timedelta(days=3 * 365)
    aged = x509.new_certificate(signer, old.name, old.roles, old.hosts, old.days, issued_at)
    patch = {"stringData": {"tls.crt": aged.certificate.decode(), "tls.key": aged.key.decode()}}
    release.sh(
        f"kubectl patch secret {release.fullname}-node-tls --patch-file /dev/stdin", stdin=json.dumps(patch)
    )
    return aged.certificate


def _fetch_served(release: Release) -> str:
    """Return the certificate that the node presents to a new connection."""
    (pod,) = release.pods().values()
    return ssl.get_server_certificate((pod["status"]["podIP"], 7441))
