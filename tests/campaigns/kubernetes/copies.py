"""Restores a running release into a second namespace. This is a mock of Velero's `--namespace-mappings`."""

from __future__ import annotations

import json

from tests.campaigns.kubernetes.api import Object
from tests.campaigns.kubernetes.machine import eventually
from tests.campaigns.kubernetes.release import Release, report

KINDS = "serviceaccount,secret,configmap,service,statefulset,deployment,cronjob"


def check_copied_namespace(objects: Release) -> None:
    """Every copied pod refuses to run. Without that check, the copied nodes still find their originals."""
    staging = Release(objects.machine, objects.name, "staging")
    staging.prepare_namespace()
    before = _list_containers(objects)
    with objects.writer() as writer:
        for pod in objects.pods():
            _copy_volume(objects, staging, f"data-{pod}")
        for manifest in json.loads(objects.sh(f"kubectl get {KINDS} -o json"))["items"]:
            if manifest["kind"] == "Secret" or manifest["metadata"]["name"].startswith(objects.name):
                _create_copy(staging, manifest)
        staging.sh(f"kubectl create job verify --from=cronjob/{objects.fullname}-verify")
        staging.sh(f"kubectl create job certs --from=cronjob/{objects.fullname}-certs")
        for name in (*before, "job/verify", "job/certs"):
            _await_log(staging, name, "restore.from")
        staging.sh(f"kubectl set env statefulset/{objects.fullname} CHART_POD_NAMESPACE={objects.namespace}")
        staging.sh(f"kubectl delete pod {' '.join(before)}")
        for name in before:
            _await_log(staging, name, "is a copy of node")
        objects.sh("kubectl delete namespace staging")
    assert not writer.errors
    assert _list_containers(objects) == before, "a pod of the original has restarted"


def _list_containers(release: Release) -> dict[str, str]:
    return {name: pod["status"]["containerStatuses"][0]["containerID"] for name, pod in release.pods().items()}


def _copy_volume(objects: Release, staging: Release, claim_name: str) -> None:
    claim = json.loads(objects.sh(f"kubectl get pvc {claim_name} -o json"))
    volume = json.loads(objects.sh(f"kubectl get pv {claim['spec']['volumeName']} -o json"))
    path = volume["spec"]["local"]["path"]
    objects.sh(f"until cp -aT {path} {path}-copy; do :; done")  # the node may delete a file meanwhile
    volume["spec"] |= {"local": {"path": f"{path}-copy"}, "claimRef": {"namespace": "staging", "name": claim_name}}
    claim["spec"]["volumeName"] = volume["metadata"]["name"] = f"{volume['metadata']['name']}-copy"
    _create_copy(staging, volume)
    _create_copy(staging, claim)


def _create_copy(staging: Release, manifest: Object) -> None:
    metadata = {key: manifest["metadata"].get(key) for key in ("name", "labels")}
    if manifest["kind"] == "Service" and manifest["spec"]["clusterIP"] != "None":
        del manifest["spec"]["clusterIP"], manifest["spec"]["clusterIPs"]
    manifest.pop("status", None)
    staging.sh("kubectl create -f -", stdin=json.dumps(manifest | {"metadata": metadata}))


def _await_log(staging: Release, name: str, text: str) -> None:
    def find_lines() -> list[str]:
        return [line for line in staging.sh(f"kubectl logs {name} || true").splitlines() if text in line]

    report(eventually(find_lines, f"{name} to log {text!r}")[0])
