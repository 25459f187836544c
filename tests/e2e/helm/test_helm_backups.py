"""Runs the chart's backup Jobs and Deployment, and restores a release from a backup."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy
from pathlib import Path

import pytest
import yaml
from raftstorage.proto import SOFTWARE_VERSION

from tests.support import network
from tests.support.helm.charts import CHART, PLAINTEXT, one, parse, pods_of, template
from tests.support.helm.kubelet import Kubelet
from tests.support.helm.pods import NAME, Pods, command, task_pod
from tests.support.membership import SECONDS
from tests.support.network import Namespaces
from tests.unit.ops.backups.object_store import ObjectStore

ADDRESS = f"{NAME}.db.svc.cluster.local:7441"


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Kubelet]:
    if reason := network.namespaces_skip_reason():
        pytest.skip(reason)
    with Namespaces(4) as namespaces, closing(Kubelet(tmp_path, namespaces)) as pods:
        yield pods


def test_restore_job_gets_a_temporary_volume_of_node_size(helm: str) -> None:
    """The default is a new volume of the nodes' class, because filling the machine's disk could evict nodes."""
    sets = ["backup.to=s3://ours", "persistence.size=50Gi", "persistence.storageClassName=fast"]
    scratch_volumes = []
    for more in ([], ["size=9Gi", "storageClassName=slow"], ["emptyDir=true"]):
        manifests = parse(template(helm, [*sets, *(f"backup.trial.{each}" for each in more)]))
        assert manifests["CronJob", f"{NAME}-backup-try"]["spec"]["jobTemplate"]["spec"]["ttlSecondsAfterFinished"]
        (scratch,) = (
            each for each in task_pod(manifests, "backup-try")["spec"]["volumes"] if each["name"] == "tmp"
        )
        if "ephemeral" in scratch:
            claim = scratch["ephemeral"]["volumeClaimTemplate"]["spec"]
            scratch_volumes.append((claim["storageClassName"], claim["resources"]["requests"]["storage"]))
        else:
            scratch_volumes.append(("", scratch["emptyDir"]["sizeLimit"]))
    assert scratch_volumes == [("fast", "50Gi"), ("slow", "9Gi"), ("", "50Gi")]
    never = parse(template(helm, [*sets, "backup.trial.schedule=", "verify.schedule="]))
    assert [name for kind, name in never if kind == "CronJob"] == [f"{NAME}-backup", f"{NAME}-certs"]


def test_scheduled_jobs_have_a_deadline(helm):
    """A pod that cannot start never fails, and concurrencyPolicy Forbid would skip all later runs."""
    custom = ["backup.activeDeadlineSeconds=60", "backup.trial.activeDeadlineSeconds=2000000"]
    for values, expected in (([], [21600, 86400]), (custom, [60, 2000000])):
        manifests = parse(template(helm, ["backup.to=s3://ours", *values]))
        jobs = [manifests["CronJob", f"{NAME}-{name}"]["spec"]["jobTemplate"] for name in ("backup", "backup-try")]
        assert [job["spec"]["activeDeadlineSeconds"] for job in jobs] == expected


def test_backups_require_the_existing_backup_by_default(helm):
    for value, expected in (("follow=false", True), ("follow=true", True), ("requireExisting=false", False)):
        pod = task_pod(parse(template(helm, ["backup.to=s3://ours", f"backup.{value}"])), "backup")
        assert ("--require-existing" in command(pod["spec"])) == expected


def test_files_secret_is_mounted_in_every_pod_that_uses_the_store(helm):
    values = [
        "backup.to=s3://ours",
        "backup.filesSecretName=ca",
        "follow.site=s3://theirs",
        "follow.filesSecretName=ca",
    ]
    manifests = parse(template(helm, values))
    for name in ("backup", "backup-try", "follower"):
        pod = task_pod(manifests, name)["spec"]
        assert {"name": "store", "secret": {"secretName": "ca"}} in pod["volumes"]
        assert {"name": "store", "mountPath": "/store", "readOnly": True} in pod["containers"][0]["volumeMounts"]


def test_every_pod_that_uses_an_encrypted_backup_gets_its_key(helm):
    values = ["backup.to=s3://ours", "backup.encryptionSecretName=ours"]
    manifests = parse(template(helm, [*values, "follow.site=s3://theirs", "follow.encryptionSecretName=theirs"]))
    for name, secret in (("backup", "ours"), ("backup-try", "ours"), ("follower", "theirs")):
        pod = task_pod(manifests, name)["spec"]
        (container,) = pod["containers"]
        assert {"name": "encryption", "secret": {"secretName": secret}} in pod["volumes"]
        assert {"name": "encryption", "mountPath": "/encryption", "readOnly": True} in container["volumeMounts"]
        assert {"name": "RAFTSTORAGE_BACKUP_KEY_FILE", "value": "/encryption/backup.key"} in container["env"]
        assert "--key-file=/encryption/backup.key" in command(pod)


def test_network_policy_lets_backups_reach_their_store(helm: str) -> None:
    """Without this policy, a namespace that denies egress by default would block backups."""
    sets = ["networkPolicy.enabled=true", "ports.grpc=7000"]
    peer = "networkPolicy.stores[0].ipBlock.cidr=10.0.0.0/8"
    volume = ["backup.to=/backup", "backup.volume.persistentVolumeClaim.claimName=a", "backup.follow=true"]
    beyond = []
    for more in (["backup.to=s3://ours"], ["backup.to=s3://ours", peer], volume):
        manifests = parse(template(helm, [*sets, *more]))
        policy = manifests["NetworkPolicy", f"{NAME}-backup"]["spec"]
        (name,) = policy["podSelector"]["matchExpressions"]
        pods = {owner: pod["metadata"]["labels"] for owner, pod in pods_of(manifests).items()}
        chosen = {owner for owner, labels in pods.items() if labels.get(name["key"]) in name["values"]}
        assert len(chosen) == 2 and all("backup" in str(owner) for owner in chosen)
        nodes, names, *others = policy["egress"]
        assert nodes["ports"] == [{"port": 7000}, {"port": 4143}, {"port": 15008}]
        (to,) = nodes["to"]
        selector = to["podSelector"]["matchLabels"].items()
        assert any(selector <= labels.items() for owner, labels in pods.items() if owner not in chosen)
        assert {each["port"] for each in names["ports"]} == {53}
        beyond.append(others)
    assert beyond == [[{}], [{"to": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}], []]
    assert ("NetworkPolicy", f"{NAME}-backup") not in parse(template(helm, sets))


def test_each_cluster_of_a_release_has_its_own_continuous_backup(helm: str, tmp_path: Path) -> None:
    """A parent chart can create several clusters. A CronJob's name is limited to 52 characters."""
    names = ["orders", "stock" * 8]
    chart = tmp_path / "site"
    shutil.copytree(CHART, chart / "charts" / "raftstorage")
    needed = [{"name": "raftstorage", "version": SOFTWARE_VERSION, "alias": name} for name in names]
    about = {"apiVersion": "v2", "name": "site", "version": "1.0.0", "dependencies": needed}
    (chart / "Chart.yaml").write_text(yaml.safe_dump(about))
    sets = [f"{name}.backup.{each}" for name in names for each in ("to=s3://ours", "follow=true")]
    manifests = parse(template(helm, sets, chart=chart))
    followers = [value["spec"] for (kind, _), value in manifests.items() if kind == "Deployment"]
    assert len(followers) == 2
    for each in followers:
        selector = each["selector"]["matchLabels"].items()
        chosen = [
            owner for owner, pod in pods_of(manifests).items() if selector <= pod["metadata"]["labels"].items()
        ]
        assert len(chosen) == 1
    assert max(len(name) for kind, name in manifests if kind == "CronJob") <= 52


@pytest.mark.timeout(600)
def test_release_is_backed_up_and_restored(helm: str, pods: Kubelet) -> None:
    """The Jobs have a read-only certificate and root file system. The test restore also mounts the backup
    read-only.
    """
    volume = "backup.volume.persistentVolumeClaim.claimName=backups"
    values = ["replicaCount=1", "tls.issuer.name=ours", "backup.to=/backup/objects", volume]
    manifests = parse(template(helm, values))
    pods.certify(manifests)
    pods.start_all(manifests, [0])
    assert "the database is empty" in pods.do(manifests, "backup")
    assert "restored in" in pods.do(manifests, "backup-try")
    (node,) = json.loads(pods.ask(["raftstorage", "status", "--json", f"--cluster={ADDRESS}"]))["nodes"]
    (copy,) = node["copies"]
    assert (copy["name"][:-9], copy["problem"]) == ("/backup/objects", "")
    assert copy["seconds"] > 0

    follower = task_pod(parse(template(helm, [*values, "backup.follow=true"])), "backup")
    with pods.client(command(follower["spec"]), follower) as process:
        assert process.stdout
        assert "the database is empty" in process.stdout.readline()
        assert "restored together" in process.stdout.readline()
        assert "/backup/objects" in process.stdout.readline()
        pods.ask(["raftstorage", "shell", ADDRESS, "--command=root.answer = 42; transaction.commit()"])
        assert "written: complete up to" in process.stdout.readline()
        process.terminate()
        assert process.wait(SECONDS) == 128 + signal.SIGTERM
    pods.do(manifests, "backup")  # back up the second write, if there was one

    pods.end(0)
    shutil.rmtree(pods.volume(0))
    pods.start_all(manifests, [0])
    writer = deepcopy(task_pod(manifests, "backup-try"))
    for each in writer["spec"]["volumes"]:
        if each["name"] == "tls":
            each["secret"]["secretName"] = f"{NAME}-operator-tls"
    pods.ask(["raftstorage", "import", "backup:/backup/objects", f"--cluster={ADDRESS}"], writer)
    assert "42" in pods.ask(["raftstorage", "shell", ADDRESS, "--command=print(root.answer)"])


@pytest.mark.timeout(600)
def test_backup_to_a_bucket_uses_the_keys_from_a_secret(helm: str, tmp_path: Path) -> None:
    with closing(ObjectStore()) as store, closing(Pods(tmp_path)) as pods:
        store.make_bucket("ours")
        keys = pods.certificates.path / "keys"
        keys.mkdir(parents=True)
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            (keys / name).write_text("word")
        values = [*PLAINTEXT, "replicaCount=1", "backup.to=s3://ours/objects", "backup.secretName=keys"]
        values += [f"backup.env.AWS_ENDPOINT_URL={store.url}", "backup.serviceAccount.annotations.role=writes"]
        manifests = parse(template(helm, values))
        account = one(manifests, "ServiceAccount")["metadata"]
        assert account["annotations"] == {"role": "writes"}
        assert task_pod(manifests, "backup")["spec"]["serviceAccountName"] == account["name"]
        pods.start(manifests, 0)
        pods.serves(0)
        pods.do(manifests, "backup")
        assert "restored in" in pods.do(manifests, "backup-try")
        assert any(request.path.startswith("/ours/objects/") for request in store.requests)
