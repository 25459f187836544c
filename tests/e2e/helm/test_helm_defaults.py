"""The values that keep a release safe: backups that are watched, restores, least privilege and warnings."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.e2e.charts import mounted, notes, one, parse, pods_of, stateful_set, template
from tests.e2e.helm.value_matrix import MATRIX
from tests.e2e.pods import NAME, command, task_pod

HOUR, DAY = 3600, 86_400
BACKUP = ["backup.to=s3://bucket/new", "metrics.alerts.enabled=true"]


@pytest.mark.parametrize(
    ("schedule", "seconds"),
    [
        ("* * * * *", 60),
        ("*/10 * * * *", 600),
        ("17 * * * *", HOUR),
        ("0 */6 * * *", 6 * HOUR),
        ("*/5 8-18 * * *", DAY),
        ("@daily", DAY),
        ("0 3 * * 1-5", 7 * DAY),
        ("0 3 31 * *", 62 * DAY),
        ("@yearly", 372 * DAY),
    ],
)
def test_a_scheduled_backup_declares_its_longest_interval(helm: str, schedule: str, seconds: int) -> None:
    manifests = parse(template(helm, [*BACKUP, f"backup.schedule={schedule}"]))
    (container,) = task_pod(manifests, "backup")["spec"]["containers"]
    assert {"name": "RAFTSTORAGE_EXPECT_EVERY", "value": f"{seconds}s"} in container["env"]
    (group,) = one(manifests, "PrometheusRule")["spec"]["groups"]
    (rule,) = (each for each in group["rules"] if each["alert"] == "RaftStorageNoBackup")
    assert rule["for"] == f"{seconds + HOUR}s"


@pytest.mark.parametrize(("tag", "has_option"), [("", True), ("0.3.0", True), ("0.2.0", False)])
def test_backups_and_verifications_cover_all_databases(helm: str, tag: str, has_option: bool) -> None:
    manifests = parse(template(helm, [*BACKUP, f"image.tag={tag}"]))
    for task in ("backup", "verify"):
        assert ("--all" in command(task_pod(manifests, task)["spec"])) == has_option


def test_everything_waits_for_a_restore(helm: str) -> None:
    manifests = parse(template(helm, MATRIX["restored"]))
    jobs = {name: job for (kind, name), job in manifests.items() if kind == "Job" and "rollback" not in name}
    ((name, job),) = jobs.items()
    assert "annotations" not in job["metadata"] and "activeDeadlineSeconds" not in job["spec"]
    pod = job["spec"]["template"]["spec"]
    restore, *others = pod["initContainers"] + pod["containers"]
    assert [each["name"] for each in others] == ["create", "quota"] and "--initial" in restore["args"]
    assert mounted(pod | {"containers": [restore]})["/encryption"] == "old-key"
    assert "--await-restore" in command(stateful_set(manifests)["spec"]["template"]["spec"])
    for task in ("backup", "backup-try", "verify"):
        assert [each["name"] for each in task_pod(manifests, task)["spec"]["initContainers"]] == [
            "wait-for-restore"
        ]
    # Kubernetes refuses to change the pod of a Job.
    assert ("Job", name) not in parse(template(helm, [*MATRIX["restored"], "quotas.shop=2Gi"]))


@pytest.mark.parametrize(
    ("values", "error"),
    [
        (["restore.from=s3://bucket/new/", *BACKUP], "set backup.to to a new location"),
        (["restore.from=/backup"], "restore.volume must be set"),
        (["restore.from=s3://bucket/old", "follow.site=there:7441"], "cannot both be set"),
        (["tls.secretName=nodes", "tls.extraHosts={db.example.com}"], "certs issue --host"),
    ],
)
def test_contradictory_values_are_refused(helm: str, values: list[str], error: str) -> None:
    with pytest.raises(AssertionError, match=error):
        template(helm, values)


def test_the_toolbox_has_the_operators_certificate_and_both_stores(helm: str) -> None:
    backup = ["backup.secretName=saves", "backup.encryptionSecretName=key", "backup.filesSecretName=ca"]
    values = [*MATRIX["tiered"], *backup, "backup.env.A=/store/a", "tls.operatorSecretName=boss"]
    pod = json.loads(parse(template(helm, values))["ConfigMap", f"{NAME}-toolbox"]["data"]["pod"])["spec"]
    assert mounted(pod) == {"/tls": "boss", "/store": "files", "/backup-store": "ca", "/encryption": "key"}
    (container,) = pod["containers"]
    secrets = {each.get("prefix", ""): each["secretRef"]["name"] for each in container["envFrom"]}
    assert secrets == {"": "writes", "RAFTSTORAGE_BACKUP_": "saves"}
    assert {"name": "RAFTSTORAGE_BACKUP_A", "value": "/backup-store/a"} in container["env"]


def test_extra_values_reach_the_nodes_and_labels_reach_everything(helm: str) -> None:
    manifests = parse(template(helm, [*MATRIX["extended"], *BACKUP, "drill.enabled=true", "readReplicas.count=1"]))
    for each in (*manifests.values(), *pods_of(manifests).values()):
        assert each["metadata"]["labels"]["team"] == "a"
    for replicas in (False, True):
        spec = stateful_set(manifests, replicas=replicas)["spec"]
        assert "team" not in json.dumps([spec["selector"], spec["volumeClaimTemplates"]]), "these are immutable"
        (container,) = spec["template"]["spec"]["containers"]
        assert {"--max-blob-bytes=1Gi", "--max-record-bytes=64M", "--without-backup"} <= set(container["args"])
        assert container["env"][-1]["name"] == "OTEL_SERVICE_NAME"
        assert container["volumeMounts"][-1]["name"] == spec["template"]["spec"]["volumes"][-1]["name"] == "more"
    certificate = manifests["Certificate", f"{NAME}-peer"]["spec"]
    assert "db.example.com" in certificate["dnsNames"] and "192.0.2.7" in certificate["ipAddresses"]


def test_the_notes_warn_of_likely_mistakes(helm: str, tmp_path: Path) -> None:
    def warnings(*values: str) -> str:
        text = notes(
            helm, ["image.repository=ours", "tls.secretName=nodes", "databases={shop}", *values], tmp_path, []
        )
        assert "raftstorage:writer/shop" in text
        return "\n".join(re.findall("WARNING.*", text))

    found = warnings("quotas.typo=1Gi", "pack.collect={shopp}")
    assert all(words in found for words in ("nodes' private key", '"typo"', '"shopp"', "makes no backup")), found
    assert not warnings(
        "tls.operatorSecretName=boss", "quotas.shop=1Gi", "pack.collect={*}", "backup.expected=false"
    )
